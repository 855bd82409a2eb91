/** `agent forward`, `agent connections` and `agent trace`: open, list and diagnose tunnels to services. */

import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { CommandLine, Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { readCount, showMs, showShortDuration, showSize } from '../../../tools/cli/measures.ts'
import { table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type {
  ConnectionList,
  ConnectionView,
  ForwardEvent,
  ForwardRequest,
  PortForward,
  ServiceDetail,
  TraceResult,
} from '../schemas.ts'
import { endpointIn } from '../service-values.ts'

/** For the commands that take the network in a service's name. */
export const NETWORK_IN_NAME = [/^--network/, 'Put the network after the name, as in web.home.'] as const

const EXIT_FAILED = 1
const LOOPBACK = /^(localhost|127\.\d+\.\d+\.\d+|::1)$/

type Listening = Extract<ForwardEvent, { type: 'listening' }>

export function addForward(line: CommandLine): void {
  const command = line
    .command({
      usage: 'forward <name> [local]',
      summary: 'forward a local port to a service or an app until Ctrl-C',
      details:
        'The name is web, web.NETWORK or web.NODE.NETWORK, with or without .internal. APP:PORT or APP.NETWORK:PORT is any TCP port of an app, offered or not, and needs the grant `run:exec APP`. Local is [HOST:]PORT and defaults to the service’s port on 127.0.0.1, or a free port if that one is in use. Anyone who can connect to it uses the service as this node. For a permanent forward, see `forwards` in the configuration.',
      flagHints: [NETWORK_IN_NAME],
      examples: [
        ['forward web 8000', 'then: curl http://127.0.0.1:8000'],
        [
          'forward web 8000 --host wiki.example.org',
          'for a reverse proxy on this machine that serves wiki.example.org',
        ],
        ['forward db.home --sticky', 'send all connections to the same instance while it is available'],
      ],
    })
    .option('--sticky', 'send all connections to the same instance while it is available')
    .option(
      '--host <name>',
      'also accept this host name and its web pages, such as a reverse proxy or a LAN name; repeatable',
      (one: string, all: string[]) => [...all, one],
      [],
    )
  type Options = { sticky?: boolean; host: string[] }
  line.asks<[string, string | undefined], Options>(command, async (session, { sticky, host }, name, local) => {
    const { terminal, isJson } = session
    const listen = { ...(local !== undefined && localIn(local)), ...(host.length > 0 && { webHosts: host }) }
    const onListening = (event: Listening) => (isJson ? terminal.json(event) : tell(event, terminal))
    if (name.includes(':')) {
      const { ref, ...port } = appPortIn(name)
      return await runForward(session, { ...port, ...listen }, onListening, `instances/${ref}/forward`)
    }
    await usableService(session, name).catch((error: unknown) => {
      if (local === undefined || !(error instanceof AgentError) || error.code !== 'not-found') throw error
      if (isJson) return
      warn(`${error.message}; the forward will work once it is available, unless it uses UDP`, terminal)
      if (error.elsewhere !== undefined) terminal.note(`  ${printable(error.next ?? '')}`)
    })
    await runForward(session, { name, ...listen, ...(sticky === true && { sticky }) }, onListening)
  })
}

/** @throws {AgentError} `not-found`; `not-allowed` if the policy would refuse every connection */
export async function usableService({ client }: Session, name: string): Promise<ServiceDetail> {
  const detail = await client.get<ServiceDetail>(`services/${encodeURIComponent(name)}`)
  if (detail.refusal === undefined) return detail
  throw new AgentError('not-allowed', detail.refusal.message, { next: detail.refusal.next })
}

/** Runs until Ctrl-C, and reports the connections that fail. */
export async function runForward(
  session: Session,
  request: ForwardRequest | Omit<PortForward, 'ref'>,
  onListening: (event: Listening) => void,
  path = 'forward',
): Promise<void> {
  const { client, terminal, isJson } = session
  const signal = session.interrupted()
  try {
    for await (const event of client.events<ForwardEvent>(path, request, signal)) {
      if (event.type === 'listening') onListening(event)
      else if (isJson) terminal.json(event)
      else warn(event.message, terminal)
    }
  } catch (error) {
    if (signal.aborted) throw new Interrupted()
    throw error
  }
}

export function addConnections(line: CommandLine): void {
  const command = line.command({
    usage: 'connections',
    summary: 'list open tunnels, both outgoing and incoming',
    examples: [["connections --json | jq '.connections | length'", 'count them']],
  })
  line.asks(command, async ({ client, terminal, isJson }) => {
    const list = await client.get<ConnectionList>('connections')
    if (isJson) return terminal.json(list)
    if (list.connections.length === 0) return terminal.print('No tunnels are open.')
    terminal.print(...connectionTable(list.connections, terminal))
  })
}

export function addTrace(line: CommandLine): void {
  const command = line.command({
    usage: 'trace <name>',
    summary: 'trace a connection to a service, timing each step and showing where it fails',
    details: 'Opens a connection to the application, and closes it at once.',
    flagHints: [NETWORK_IN_NAME],
    examples: [['trace web.home', 'find out why web does not respond']],
  })
  line.asks<[string]>(command, async ({ client, terminal, isJson }, _options, name) => {
    const traced = await client.post<TraceResult>('trace', { name })
    if (!traced.ok) line.endWith(EXIT_FAILED)
    if (isJson) return terminal.json(traced)
    const rows = traced.steps.map(({ step, ms, ok, text }) => [ok ? 'ok' : 'no', step, showMs(ms), text])
    const columns = [
      { title: '', style: (text: string) => terminal.style(text === 'ok' ? 'green' : 'red', text) },
      { title: 'STEP' },
      { title: 'TOOK', align: 'right' as const },
      { title: 'WHAT' },
    ]
    terminal.print(...table(columns, rows))
    if (traced.next !== undefined) terminal.note(printable(traced.next))
  })
}

function warn(message: string, terminal: Terminal): void {
  terminal.note(`${terminal.styleNote('yellow', '!')} ${printable(message)}`)
}

function tell({ host, port, name, proto }: Listening, terminal: Terminal): void {
  const shown = host.includes(':') ? `[${host}]:${port}` : `${host}:${port}`
  terminal.print(`${printable(name)} is at ${terminal.style('bold', shown)} (${proto}) until Ctrl-C`)
  if (!LOOPBACK.test(host)) terminal.note('Anyone who can reach that address uses the service as this node.')
}

/** `web:80`, `web.1:80` for one replica, `web.home:80`. @throws {AgentError} `usage` */
function appPortIn(text: string): Pick<PortForward, 'ref' | 'network' | 'target'> {
  const [, ref, network, port = ''] = /^([a-z\d-]+(?:\.\d+)?)(?:\.([a-z\d-]+))?:(\d+)$/.exec(text) ?? []
  if (ref === undefined)
    throw new AgentError('usage', `${JSON.stringify(text)} is not an app and a port`, {
      next: 'Write it like web:8080.',
    })
  return {
    ref,
    target: readCount(port, 'the port', { min: 1, max: 65_535 }),
    ...(network !== undefined && { network }),
  }
}

/** @throws {AgentError} `usage` */
function localIn(local: string): { host: string; port: number } {
  try {
    return endpointIn(local)
  } catch (cause) {
    throw new AgentError('usage', `the command ${reasonOf(cause)}`, { cause, next: 'Local is [HOST:]PORT.' })
  }
}

export function connectionTable(
  connections: readonly ConnectionView[],
  terminal: Pick<Terminal, 'style' | 'columns'>,
): string[] {
  const columns = [
    { title: '' },
    { title: 'SERVICE', cut: 'end' as const, style: (text: string) => terminal.style('bold', text) },
    { title: 'NODE', cut: 'end' as const },
    { title: 'PATH' },
    { title: 'UP', align: 'right' as const },
    { title: 'IDLE', align: 'right' as const },
    { title: 'SENT', align: 'right' as const },
    { title: 'RECEIVED', align: 'right' as const },
  ]
  const rows = connections.map((one) => [
    one.direction === 'in' ? 'from' : 'to',
    `${one.service}.${one.network}${one.port === undefined ? '' : `:${one.port}`}${one.carrier === 'udp' ? ' (udp)' : ''}`,
    one.node,
    one.path,
    showShortDuration(one.seconds),
    showShortDuration(one.idleSeconds),
    showSize(one.sentBytes),
    showSize(one.receivedBytes),
  ])
  return table(columns, rows, terminal.columns)
}
