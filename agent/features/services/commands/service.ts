/** `agent service`: manages this node's services and lists those of other members. */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { readCount, showMs, showShortDuration } from '../../../tools/cli/measures.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Style, Terminal } from '../../../tools/cli/terminal.ts'
import { showHttp } from '../../../tools/config/values.ts'
import type { AddServiceRequest, ServiceDetail, ServiceList, ServiceView } from '../schemas.ts'
import { endpointIn, labelsIn, PROTOS } from '../service-values.ts'
import { showState } from '../services.ts'

const WEIGHT_MAX = 1_000
/** Members named in one line. */
const NAMES_MAX = 5
const STYLES: Readonly<Record<string, Style>> = {
  healthy: 'green',
  unhealthy: 'red',
  draining: 'yellow',
  unknown: 'dim',
}

const UNPRIVILEGED_PORT_MIN = 1_024
/** Suggests port 10053 for 53. */
const FORWARD_PORT_BASE = 10_000

type InNetwork = { network?: string }
type AddOptions = InNetwork & {
  proto?: string
  check?: string
  label: string[]
  weight?: string
  proxyProtocol?: boolean
}

export function addService(line: CommandLine): void {
  const parent = line.command({
    usage: 'service',
    summary: 'offer, list and inspect services',
    details:
      'A service makes an application’s port available by name to the other members of your network. The policy decides who can use it, and several machines can offer the same name. Reach it with `agent open`, `agent forward`, the proxy or DNS.',
    examples: [
      ['service add web 8080', 'offer port 8080 of this machine'],
      ['service ls', 'list local and remote services'],
    ],
  })
  addAdd(line, parent)
  addList(line, parent)
  addShow(line, parent)
  addDrain(line, parent)
  addRemove(line, parent)
}

type Parent = ReturnType<CommandLine['command']>

function addAdd(line: CommandLine, parent: Parent): void {
  const command = line
    .command({
      parent,
      usage: 'add <name> <endpoint>',
      summary: 'make an application available to the other members',
      details:
        'The endpoint is [HOST:]PORT; the host defaults to 127.0.0.1, which is also what localhost means. For an application that listens only on IPv6, write [::1]:PORT. The agent sends it an HTTP request to see whether it is a web app, unless you pass --proto or --check none. It is checked every few seconds and gets no connections while the check fails. Adding a name again replaces its settings.',
      examples: [
        ['service add web 8080', 'a web app, at http://web.NETWORK.internal/ on every member'],
        ['service add web 8080 --proto http --check http:/health', 'with an HTTP health check'],
        ['service add db 192.0.2.5:5432 --weight 3', 'on another machine, with three times the usual share of traffic'],
      ],
    })
    .option('--proto <name>', `protocol: ${PROTOS.join(', ')} (default: http if detected, otherwise tcp)`)
    .option('--check <how>', 'health check: tcp, http:/path or none')
    .option(
      '--label <key=value>',
      'label for this instance; repeatable',
      (one: string, all: string[]) => [...all, one],
      [],
    )
    .option('--weight <number>', 'share of traffic among equivalent instances (default: 1); 0 for a standby')
    .option('--proxy-protocol', 'identify the caller to the application with the PROXY protocol (version 2)')
    .option(...IN_NETWORK)
  line.asks<[string, string], AddOptions>(command, async ({ client, terminal, isJson }, options, name, endpoint) => {
    const added = await client.post<ServiceDetail>('services', requestOf(name, endpoint, options))
    if (isJson) return terminal.json(added)
    reportAdded(added, terminal)
  })
}

function reportAdded({ name, network, address, proto, offer, access }: ServiceDetail, terminal: Terminal): void {
  const isWeb = proto === 'http'
  const warn = (text: string, next: string) =>
    terminal.note(`${terminal.styleNote('yellow', '!')} ${printable(text)}`, `  ${printable(next)}`)
  const where = isWeb ? `http://${address}/` : `${address}:${offer?.port}`
  terminal.print(`Offered as ${terminal.style('bold', printable(where))}`)
  const { allowed = [], denied: [denied] = [] } = access ?? {}
  if (allowed.length > 0) {
    terminal.note(
      `  Available to ${denied === undefined ? `every member of ${printable(network)}` : showNames(allowed)}.`,
      `  On a machine where that name does not work: agent ${isWeb ? 'open' : 'forward'} ${printable(`${name}.${network}`)}`,
    )
  } else if (denied === undefined)
    warn(`${network} has no other members yet.`, `Add one with \`agent invite --network ${network}\`.`)
  else warn(`No other member is allowed to use ${name} yet.`, allowHint(denied, name, network))
  if (proto === 'udp') {
    terminal.note('  The agent cannot tell whether an application is listening on a UDP port.')
    if (offer !== null && offer.port < UNPRIVILEGED_PORT_MIN)
      warn(
        `Names do not answer on UDP ports below ${UNPRIVILEGED_PORT_MIN}.`,
        `Members can use the SOCKS proxy, or: agent forward ${name}.${network} ${FORWARD_PORT_BASE + offer.port}`,
      )
  }
  if (offer?.why !== undefined)
    warn(`${name} is not responding: ${offer.why}.`, 'It becomes available as soon as the application responds.')
  // Node resolves `localhost` to ::1, so development servers such as Vite listen only there.
  if (offer?.why?.startsWith('nothing is listening on 127.0.0.1:'))
    terminal.note(printable(`  If it is running on IPv6 only, add it again with the endpoint '[::1]:${offer.port}'.`))
}

function showNames(names: readonly string[]): string {
  const more = names.length > NAMES_MAX ? ` and ${names.length - NAMES_MAX} more` : ''
  return printable(names.slice(0, NAMES_MAX).join(', ')) + more
}

function addList(line: CommandLine, parent: Parent): void {
  const command = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list local and remote services',
      examples: [['service ls --network home', 'only the services in home']],
    })
    .option(...IN_NETWORK)
  line.asks<[], InNetwork>(command, async ({ client, terminal, isJson }, { network }) => {
    const list = await client.get<ServiceList>('services', { network })
    if (isJson) return terminal.json(list)
    const { services, offline = [] } = list
    if (services.length + offline.length === 0)
      return terminal.print('No services yet. Offer one: agent service add NAME PORT')
    const columns = [
      { title: 'NAME', style: (text: string) => terminal.style('bold', text) },
      { title: 'KIND' },
      { title: 'HEALTHY', align: 'right' as const },
      { title: 'HERE', cut: 'end' as const },
    ]
    const rows = services.map(({ address, proto, healthyCount, instanceCount, offer }) => [
      address,
      proto,
      `${healthyCount} of ${instanceCount}`,
      offer === null ? '-' : `${showHttp(offer)}, ${showState(offer.state)}`,
    ])
    if (rows.length > 0) terminal.print(...table(columns, rows, terminal.columns))
    for (const { address, refusal } of services)
      if (refusal !== undefined) terminal.print(printable(`${address}: not allowed from this machine. ${refusal.next}`))
    for (const { address, node, seconds } of offline)
      terminal.print(printable(`${address} on ${node}: offline, last seen ${showShortDuration(seconds)} ago`))
  })
}

function addShow(line: CommandLine, parent: Parent): void {
  const command = line
    .command({
      parent,
      usage: 'show <name>',
      summary: 'show a service and its instances',
      examples: [
        ['service show web', 'in the default network'],
        ['service show web.home.internal', 'in a specific network'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork>(command, async ({ client, terminal, isJson }, { network }, name) => {
    const detail = await client.get<ServiceDetail>(`services/${encodeURIComponent(name)}`, { network })
    if (isJson) terminal.json(detail)
    else terminal.print(...serviceScreen(detail, terminal))
  })
}

function addDrain(line: CommandLine, parent: Parent): void {
  const command = line
    .command({
      parent,
      usage: 'drain <name>',
      summary: 'stop new connections to this node’s instance and let open ones finish',
      examples: [
        ['service drain web', 'before the application is stopped'],
        ['service drain web --undo', 'when it is back'],
      ],
    })
    .option('--undo', 'accept new connections again')
    .option(...IN_NETWORK)
  type Options = InNetwork & { undo?: boolean }
  line.asks<[string], Options>(command, async ({ client, terminal, isJson }, { network, undo }, name) => {
    const drained = await client.post<ServiceDetail>('services/drain', { name, undo, network })
    if (isJson) return terminal.json(drained)
    terminal.print(
      undo === true
        ? `Accepting connections again: ${printable(drained.address)}`
        : `Drained: ${printable(drained.address)} on this node. agent connections shows what is still open.`,
    )
  })
}

function addRemove(line: CommandLine, parent: Parent): void {
  const command = line
    .command({
      parent,
      usage: 'rm <name>',
      summary: 'stop offering a service and close its connections',
      details: 'A service of a member that is offline is forgotten on this machine, until that member offers it again.',
      examples: [['service rm web', 'drain it first to avoid interrupting clients']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork>(command, async ({ client, terminal, isJson }, { network }, name) => {
    const removed = await client.delete<ServiceView>(`services/${encodeURIComponent(name)}`, { network })
    if (isJson) terminal.json(removed)
    else if (removed.offer === null)
      terminal.print(`Forgotten until it is offered again: ${printable(removed.address)}`)
    else terminal.print(`No longer offered here: ${printable(removed.address)}`)
  })
}

/** @throws {AgentError} `usage` */
function requestOf(name: string, endpoint: string, options: AddOptions): AddServiceRequest {
  const { proto: said, check, label, weight, proxyProtocol, network } = options
  const proto = PROTOS.find((one) => one === said)
  if (said !== undefined && proto === undefined)
    throw new AgentError('usage', `--proto ${said}: must be one of ${PROTOS.join(', ')}`)
  try {
    return {
      name,
      ...endpointIn(endpoint),
      labels: labelsIn(label),
      ...(proto !== undefined && { proto }),
      ...(check !== undefined && { check }),
      ...(weight !== undefined && { weight: readCount(weight, '--weight', { min: 0, max: WEIGHT_MAX }) }),
      ...(proxyProtocol === true && { proxyProtocol }),
      ...(network !== undefined && { network }),
    }
  } catch (cause) {
    if (cause instanceof AgentError) throw cause
    throw new AgentError('usage', `the service ${name} ${reasonOf(cause)}`, { cause })
  }
}

export function serviceScreen(
  { address, proto, offer, instances, access }: ServiceDetail,
  terminal: Pick<Terminal, 'style' | 'columns'>,
): string[] {
  const own: [string, string][] =
    offer === null
      ? []
      : [
          [
            'Here',
            `${showHttp(offer)}, ${showState(offer.state)}${offer.why === undefined ? '' : `: ${printable(offer.why)}`}`,
          ],
          ['Health check', offer.check],
          ['Available to', showNames(access?.allowed ?? []) || 'no other member'],
          ...(offer.unseen === undefined ? [] : ([['Not visible', printable(offer.unseen)]] as [string, string][])),
        ]
  const columns = [
    { title: 'NODE', style: (text: string) => terminal.style('bold', text) },
    { title: 'STATE', style: (text: string) => terminal.style(STYLES[text] ?? 'dim', text) },
    { title: 'RTT', align: 'right' as const },
    { title: 'ZONE' },
    { title: 'WEIGHT', align: 'right' as const },
    { title: 'LABELS', cut: 'end' as const },
    { title: 'ID', cut: 'middle' as const },
  ]
  const rows = instances.map(({ node, state, rttMs, zone, weight, labels, id, own: isOwn }) => [
    node,
    showState(state),
    isOwn ? 'here' : rttMs === null ? '-' : showMs(rttMs),
    zone ?? '-',
    String(weight),
    Object.entries(labels)
      .map(([key, value]) => `${key}=${value}`)
      .join(', '),
    id,
  ])
  return [
    `${terminal.style('bold', printable(address))}  ${proto}`,
    ...(own.length === 0 ? [] : ['', ...fields(own)]),
    ...(rows.length === 0 ? [] : ['', ...table(columns, rows, terminal.columns)]),
  ]
}
