/** `agent network`: manages this machine's closed networks. The root key subcommands are in root-key.ts. */
import type { Command } from 'commander'
import { printable } from '../../../base/printable.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import type { CommandLine } from '../../../tools/cli/command-line.ts'
import { defaultNetwork } from '../../../tools/cli/default-network.ts'
import { count } from '../../../tools/cli/measures.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import type { NetworkDetail, NetworkList, NetworkView } from '../schemas.ts'
import { delegationFields, delegationText } from './delegation.ts'
import { invitationTable, inviteFirst } from './invite.ts'
import { labelsText, readName } from './labels.ts'
import { endingOf, endingText, renewalText } from './lifetime.ts'
import { defaultAmongSeveral, furtherNetworkNotice, networkNamed, networkPath } from './network-named.ts'
import { addRootKey } from './root-key.ts'
import { addShare, addShareStoreOptions, offerStore, type ShareStoreOptions } from './share-store.ts'

/** Enough of a network id to refer to it. */
const ID_LENGTH = 12

export function addNetwork(line: CommandLine): void {
  const parent = line.command({
    usage: 'network',
    summary: 'manage closed networks, which only members can see or reach',
    details:
      'Create a network on one machine, then invite the others. A machine can be in several networks, which are isolated from each other. A name without a network means the default one, which it has been in longest.',
    examples: [
      ['network create home', 'create a network with this machine as its first member'],
      ['network ls', 'list this machine’s networks'],
    ],
  })
  addCreate(line, parent)
  addList(line, parent)
  addShowNetwork(line, parent)
  addShare(line, parent)
  addLeave(line, parent)
  addRootKey(line, parent)
}

function addCreate(line: CommandLine, parent: Command): void {
  const create = line
    .command({
      parent,
      usage: 'create <name>',
      summary: 'create a network',
      details:
        'Run this on one machine only; the others use `agent join`. On a terminal, it prints a token for up to 5 machines, valid for one hour. Members can share files and images, offer and use services, and install each other’s Nix builds. The network’s root key, which controls membership, is created on this machine: back it up with `agent network export-root`.',
      examples: [
        ['network create home', 'this machine is its first member'],
        ['network create home --as gate', 'the same, under the name gate'],
      ],
    })
    .option('--as <host>', 'this machine’s name in the network (default: this node’s name)')
    .option('--strict', 'for teams: start with a policy that allows nothing, and print no token')
  addShareStoreOptions(create)
  line.asks<[string], ShareStoreOptions & { as?: string; strict?: boolean }>(create, async (session, options, name) => {
    const { client, terminal, isJson } = session
    const { as, strict, shareStore } = options
    const request = { name: readName(name, 'a network'), strict, ...(as !== undefined && { as: readName(as, '--as') }) }
    const created = await client.post<NetworkDetail>('networks', request)
    if (isJson) return terminal.json(await offerStore(session, created, shareStore))
    const shown = printable(created.name)
    terminal.print(`This machine is ${printable(created.member.name)} in the new network ${shown}.`)
    terminal.note(...(await furtherNetworkNotice(client, created)))
    if (terminal.isInteractive)
      terminal.note(
        strict
          ? 'Nothing is allowed yet: see `agent allow --help`.'
          : 'Its members share files, services and volumes, can run and enter containers, and trust each other’s Nix builds. `agent deny` restricts that.',
      )
    await offerStore(session, created, shareStore)
    if (!terminal.isInteractive) return
    if (!strict) {
      terminal.note('')
      await inviteFirst(session, created.id)
    }
    terminal.note(
      '',
      ...fields([
        [strict ? 'Invite a machine:' : 'Get another token:', `agent invite --network ${shown}`],
        ['Back up the root key:', `agent network export-root ${shown} --to ${shown}-root.age`],
      ]),
    )
  })
}

function addList(line: CommandLine, parent: Command): void {
  const list = line.command({
    parent,
    usage: 'ls',
    summary: 'list the networks that this machine is in',
    examples: [
      ['network ls', 'with its name, the members online and certificate expiry'],
      ["network ls --json | jq -r '.networks[].name'", 'their names'],
    ],
  })
  line.asks(list, async ({ client, terminal, isJson }) => {
    const reply = await client.get<NetworkList>('networks')
    if (isJson) return terminal.json(reply)
    terminal.print(...networksScreen(reply, terminal, Date.now()))
  })
}

function addShowNetwork(line: CommandLine, parent: Command): void {
  const show = line.command({
    parent,
    usage: 'show [network]',
    summary: 'show the details of a network: rights, root key, delegates, invitations',
    examples: [
      ['network show', 'the default network'],
      ['network show home', 'one of several'],
    ],
  })
  line.asks<[string | undefined]>(show, async ({ client, terminal, isJson }, _options, named) => {
    const network = await networkNamed(client, named ?? (await defaultAmongSeveral(client)))
    if (isJson) return terminal.json(network)
    terminal.print(...networkScreen(network, terminal, Date.now()))
  })
}

type LeaveOptions = { force?: boolean; yes?: boolean }

function addLeave(line: CommandLine, parent: Command): void {
  const leave = line
    .command({
      parent,
      usage: 'leave <network>',
      summary: 'leave a network',
      details:
        'Deletes the network’s certificate, records and root key from this machine, and ends what it offers and publishes there. Its plain volumes stay on the disk, but `agent volume` reaches them only once it has rejoined. Rejoining takes an invitation that has not expired, even the one that it has used, and restores only the configured services that name the network. If a member is connected, the others then list this machine as having left. To ban it for good, run `agent member revoke` on the machine that has the root key.',
      examples: [
        ['network leave home', 'asks for confirmation on a terminal'],
        ['network leave test --force', 'even if that deletes the only copy of the root key'],
      ],
    })
    .option('--force', 'leave even if that deletes the only copy of the root key')
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string], LeaveOptions>(leave, async (session, { force = false, yes = false }, name) => {
    const { client, terminal, isJson } = session
    const before = await networkNamed(client, name)
    await agreed(
      session,
      // With the only copy of the root key, the agent refuses and says why.
      yes || force || before.rootKey === 'here',
      `Remove this machine (${printable(before.member.name)}) from the network ${printable(before.name)}${before.rootKey === 'absent' ? '' : ', and delete its copy of the root key'}?`,
    )
    const left = await client.delete<NetworkDetail>(networkPath(before.id), { force: String(force) })
    if (isJson) return terminal.json(left)
    terminal.print(`This machine is no longer in ${printable(left.name)}.`)
    if (before.rootKey !== 'absent') terminal.print('Its copy of the root key was deleted.')
    const status = await client.get<{ warnings: Warning[] }>('status').catch(() => undefined)
    for (const { code, message, next } of status?.warnings ?? [])
      if (code === 'instances.left_behind') terminal.note(`Warning: ${printable(message)}.`, printable(next))
    const next = await defaultNetwork(client)
    if (next)
      terminal.note(`The names of ${printable(left.name)}’s members can now mean machines in your other networks.`)
    if (next && left.isDefault)
      terminal.note(
        `From now on, names without a network mean ${printable(next)}.`,
        'Nix trusts its builders, and --on reaches the whole machine, only if trusted_networks in the configuration lists it.',
        'Upstream registries and caches are shared with it only if their URLs name it.',
      )
  })
}

/** `2 of 3`: members online, out of those known. */
function presentText({ nodes, members = 0 }: Pick<NetworkView, 'nodes' | 'members'>): string {
  return `${nodes} of ${Math.max(nodes, members)}`
}

export function networksScreen(
  { networks, open }: NetworkList,
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const openLine =
    open === null ? 'The open network is off.' : `The open network is on: ${count(open.nodes, 'node')} known.`
  if (networks.length === 0)
    return [
      'You are not in any network yet: agent network create home',
      'Or join one with a token from `agent invite` on one of its members: agent join',
      '',
      openLine,
    ]
  const endings = networks.map(({ member }) => endingOf(member, nowMs))
  const columns = [
    { title: 'NAME', style: (text: string) => terminal.style('bold', text) },
    { title: 'THIS MACHINE' },
    { title: 'ONLINE', align: 'right' as const },
    { title: 'CERTIFICATE', style: (text: string, row: number) => styled(terminal, endings[row]?.style, text) },
    { title: 'RIGHTS', cut: 'end' as const },
    { title: 'ID' },
  ]
  const rows = networks.map((network) => [
    network.isDefault && networks.length > 1 ? `${network.name} (default)` : network.name,
    network.member.name,
    presentText(network),
    network.member.state === 'member' ? renewalText(endingOf(network.member, nowMs)) : stateText(network.member.state),
    network.may.join(', ') || '-',
    network.id.slice(0, ID_LENGTH),
  ])
  return [...table(columns, rows, terminal.columns), '', openLine]
}

function networkScreen(network: NetworkDetail, terminal: Terminal, nowMs: number): string[] {
  const { member, invitations, delegates = [] } = network
  const ending = endingOf(member, nowMs)
  const labels = labelsText(member.labels)
  const shown = printable(network.name)
  const entries: [string, string][] = [
    ['Id', network.id],
    ['This machine', `${printable(member.name)}${labels === '' ? '' : ` (${labels})`}`],
    ['Certificate', styled(terminal, ending.style, endingText(ending))],
    ['Members', `${presentText(network)} online: agent member ls --network ${shown}`],
    ['Rights', network.may.join(', ') || 'cannot invite, revoke or set the policy'],
    ...delegationFields(network.delegation, nowMs),
    ['Shares', network.share === 'store' ? 'the Nix store of this machine' : 'published content only'],
    ['Root key', rootKeyText(network)],
    [
      'Policy',
      network.policyVersion === null ? 'none received yet' : `version ${network.policyVersion}: agent policy show`,
    ],
  ]
  const { state, why = stateText(state), next = '' } = member
  const fault =
    state === 'member'
      ? []
      : [
          '',
          `${terminal.style('red', '!')} This machine is ${state === 'not-yet-valid' ? 'shut out' : 'no longer a member'} of ${shown}: ${printable(why)}`,
          `  ${printable(next)}`,
        ]
  const delegateLines = fields(delegates.map((one) => [printable(one.name ?? one.peerId), delegationText(one, nowMs)]))
  return [
    terminal.style('bold', shown),
    '',
    ...fields(entries),
    ...fault,
    ...(delegates.length > 0 ? ['', network.delegation ? 'Other delegates' : 'Delegates', ...delegateLines] : []),
    ...(invitations.length > 0 ? ['', 'Invitations made here', ...invitationTable(invitations, terminal, nowMs)] : []),
  ]
}

function rootKeyText({ name, rootKey }: NetworkDetail): string {
  const shown = printable(name)
  if (rootKey === 'here') return `only on this machine: agent network export-root ${shown} --to ${shown}-root.age`
  return rootKey === 'exported'
    ? `on this machine, and exported; to take it offline: agent network remove-root ${shown}`
    : 'not on this machine'
}

/** Turns a state such as `issuer-revoked` into words. */
function stateText(state: string): string {
  return printable(state.replaceAll('-', ' '))
}

function styled(
  terminal: Pick<Terminal, 'style'>,
  style: Parameters<Terminal['style']>[0] | undefined,
  text: string,
): string {
  return style === undefined ? text : terminal.style(style, text)
}
