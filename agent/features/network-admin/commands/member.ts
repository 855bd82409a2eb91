/** `agent member`: lists, renames and labels members. Removing and replacing them is in revoke.ts. */

import type { Command } from 'commander'
import { looksLikeId } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { type CommandLine, IN_NETWORK } from '../../../tools/cli/command-line.ts'
import { fields, table } from '../../../tools/cli/table.ts'
import type { Style, Terminal } from '../../../tools/cli/terminal.ts'
import type { LabelResult, MemberDetail, MemberList, MemberView, RenameResult, SignerView } from '../schemas.ts'
import { addAdopt } from './adopt.ts'
import { delegationFields } from './delegation.ts'
import { collect, labelsText, readLabelKey, readLabels, readName } from './labels.ts'
import { endingOf, endingText, minuteText, renewalText } from './lifetime.ts'
import { nameText } from './name-text.ts'
import {
  defaultAmongSeveral,
  inNetworkText,
  memberPath,
  membersToRead,
  networkOfMember,
  severalNetworks,
} from './network-named.ts'
import { addReplace, addRevoke } from './revoke.ts'

type InNetwork = { network?: string }

const STATE_STYLES: Record<MemberView['state'], Style | undefined> = {
  here: 'green',
  away: 'dim',
  left: 'dim',
  'not-yet-valid': 'yellow',
  expired: 'red',
  revoked: 'red',
  'issuer-revoked': 'red',
}

export function addMember(line: CommandLine): void {
  const parent = line.command({
    usage: 'member',
    summary: 'list, rename, label, revoke and replace the members of a network',
    examples: [
      ['member ls', 'all of them'],
      ['member revoke web1', 'remove web1 permanently'],
    ],
  })
  addList(line, parent)
  addShowMember(line, parent)
  addRename(line, parent)
  addConfirm(line, parent)
  addRevoke(line, parent)
  addReplace(line, parent)
  addAdopt(line, parent)
  addLabel(line, parent)
}

function addList(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'ls',
      summary: 'list the members of a network',
      examples: [
        ['member ls', 'in all of this machine’s networks'],
        ['member ls --network home', 'in one of them'],
      ],
    })
    .option(...IN_NETWORK)
  line.asks<[], InNetwork>(command, async ({ client, terminal, isJson }, { network }) => {
    const several = network === undefined && !isJson ? await severalNetworks(client) : []
    for (const [at, name] of several.entries()) {
      const list = await client.get<MemberList>('members', { network: name })
      terminal.print(`${at === 0 ? '' : '\n'}Network ${printable(name)}`, ...membersScreen(list, terminal, Date.now()))
    }
    if (several.length > 0) return
    const reply = await client.get<MemberList>('members', { network: network ?? (await defaultAmongSeveral(client)) })
    if (isJson) return terminal.json(reply)
    terminal.print(...membersScreen(reply, terminal, Date.now()))
  })
}

function addShowMember(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'show <member>',
      summary: 'show the details of a member',
      examples: [['member show web1', 'by name or peer id; web1.work is in the network work']],
    })
    .option(...IN_NETWORK)
  line.asks<[string], InNetwork>(command, async ({ client, terminal, isJson }, { network }, ref) => {
    const meant = await membersToRead(client, network, ref)
    const [name = ref] = meant.names
    const member = await client
      .get<MemberDetail>(memberPath(name), { network: meant.network })
      .catch(async (error: unknown) => {
        const isBare = network === undefined && name === ref
        if (!isBare || !(error instanceof AgentError) || error.code !== 'not-found') throw error
        const other = await networkOfMember(client, ref).catch(() => undefined)
        throw other === undefined ? error : new AgentError('not-found', error.message, { elsewhere: [other] })
      })
    if (isJson) return terminal.json(member)
    terminal.print(...memberScreen(member, await inNetworkText(client, member.network), terminal, Date.now()))
  })
}

function addRename(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'rename <member> <name>',
      summary: 'change the name of a member',
      details:
        'Run this on the machine that has the root key. Addresses with the old name stop working, and a service can take that name only with a grant that spells it out. The member keeps its labels and permissions; a name that would change its permissions is refused. So is any rename if a delegate chose the old name and the policy uses it.',
      examples: [['member rename db1 postgres', 'db1 is called postgres from now on']],
    })
    .option(...IN_NETWORK)
  line.asks<[string, string], InNetwork>(command, async ({ client, terminal, isJson }, { network }, ref, word) => {
    const name = readName(word, 'a member’s name')
    network ??= await networkOfMember(client, ref)
    const result = await client.post<RenameResult>(`${memberPath(ref)}/name`, { name, network })
    if (isJson) return terminal.json(result)
    const where = await inNetworkText(client, network)
    terminal.print(`${nameText({ name: ref, peerId: result.member.peerId })} is now called ${name}${where}.`)
    if (result.oldName !== undefined && result.oldName !== ref)
      terminal.print(
        `  It was called ${printable(result.oldName)}. A service now needs a grant that spells out that name.`,
      )
    if (result.policyChanged) terminal.print('  The policy now uses its peer id instead of the old name.')
    for (const id of result.openInvitations ?? [])
      terminal.print(
        `  Its token can still give the old name to another key. To prevent that: agent invite rm ${printable(shellWord(id))}`,
      )
    if (!result.delivered) terminal.print('  It will take the name when it is next online.')
  })
}

function addConfirm(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'confirm <member> [name]',
      summary: 'give a member the grants for its name',
      details:
        'A policy’s name: selectors skip a name that the member chose, or that a delegate passed on from another machine. Once you confirm the name, they apply. Run this on the machine that has the root key. After a peer id, also give the name that you mean.',
      examples: [['member confirm db1', 'name:db1 and name:db* select db1 from now on']],
    })
    .option(...IN_NETWORK)
  line.asks<[string, string | undefined], InNetwork>(command, async (context, { network }, ref, word) => {
    const { client, terminal, isJson } = context
    if (word === undefined && looksLikeId(ref))
      throw new AgentError('usage', 'the name to confirm is missing', {
        next: `Add it after the peer id: \`agent member confirm ${printable(shellWord(ref))} NAME\`.`,
      })
    const name = readName(word ?? ref, 'a member’s name')
    network ??= await networkOfMember(client, ref)
    const result = await client.post<RenameResult>(`${memberPath(ref)}/name`, { name, network, confirm: true })
    if (isJson) return terminal.json(result)
    const where = await inNetworkText(client, network)
    terminal.print(`The name ${name} is confirmed for ${printable(result.member.peerId)}${where}.`)
    if (!result.delivered) terminal.print('  It will get its new certificate when it is next online.')
  })
}

type LabelOptions = InNetwork & { remove?: string[] }

function addLabel(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'label <member> [labels...]',
      summary: 'change the labels of a member',
      details:
        'The member gets a new certificate immediately if it is connected, otherwise when it reconnects. --remove alone needs no new certificate, and also takes the peer id of a member that is not listed.',
      examples: [
        ['member label web1 zone=a role=web', 'set two labels and keep the others'],
        ['member label web1 --remove role', 'remove a label'],
      ],
    })
    .option(...IN_NETWORK)
    .option('--remove <key>', 'a label to remove; repeatable', collect)
  line.asks<[string, string[]], LabelOptions>(command, async (session, { network, remove = [] }, ref, words) => {
    const { client, terminal, isJson } = session
    const labels: Record<string, string | null> = readLabels(words)
    for (const key of remove.map(readLabelKey)) {
      if (Object.hasOwn(labels, key)) throw new AgentError('usage', `the label ${key} cannot be both set and removed`)
      labels[key] = null
    }
    if (Object.keys(labels).length === 0)
      throw new AgentError('usage', 'no label to set or to remove', { next: 'Give KEY=VALUE, or --remove KEY.' })
    network ??= await networkOfMember(client, ref)
    const result = await client.post<LabelResult>(`${memberPath(ref)}/labels`, { labels, network })
    if (isJson) return terminal.json(result)
    terminal.print(
      result.member === null
        ? `Removed ${remove.join(', ')} from ${ref}, although no certificate for it is known here.`
        : `${nameText(result.member)} now has ${labelsText(result.member.labels, 'no labels')}${await inNetworkText(client, network)}.`,
      ...(result.absent ?? []).map((key) => `  It had no label ${printable(key)}.`),
      ...(result.openInvitations ?? []).map(
        (id) =>
          `  The token that it joined with still works, so it can get its old labels with a new key. To prevent that: agent invite rm ${printable(shellWord(id))}`,
      ),
    )
    if (result.certified && !result.delivered)
      terminal.print('  It does not have its new certificate yet, and will get it when it next connects.')
  })
}

export function membersScreen(
  { network, members }: MemberList,
  terminal: Pick<Terminal, 'style' | 'columns'>,
  nowMs: number,
): string[] {
  const invite = `agent invite --network ${printable(network)}`
  if (members.length === 0) return [`No member of ${printable(network)} is known yet: ${invite}`]
  const endings = members.map((member) => endingOf(member, nowMs))
  const paint = (style: Style | undefined, text: string) => (style === undefined ? text : terminal.style(style, text))
  const columns = [
    { title: 'NAME', style: (text: string) => terminal.style('bold', text) },
    { title: 'STATE', style: (text: string, row: number) => paint(styleOf(members[row]), text) },
    { title: 'LABELS', cut: 'end' as const },
    { title: 'CERTIFICATE', style: (text: string, row: number) => paint(endings[row]?.style, text) },
    { title: 'ISSUED BY', cut: 'middle' as const },
    { title: 'PEER ID', cut: 'middle' as const },
  ]
  const names = new Map(members.map(({ peerId, name }) => [peerId, name]))
  const rows = members.map((member) => [
    listedName(member),
    stateText(member),
    listedLabels(member, '-'),
    member.state === 'left' ? '-' : renewalText(endingOf(member, nowMs)),
    signerText(member.issuer) +
      (member.renews ? `, first ${printable(member.renews.map((one) => names.get(one) ?? one).join(', '))}` : ''),
    member.peerId,
  ])
  const [only] = members
  const isAlone = members.length === 1 && only?.own === true
  const isOverdue = members.some(({ state }, at) => state !== 'left' && endings[at]?.style === 'yellow')
  const issuer = printable(members.find(({ issues }) => issues)?.name ?? 'a machine that can invite')
  const advice = isOverdue ? ['', `To renew a certificate, have its machine online at the same time as ${issuer}.`] : []
  return [
    ...table(columns, rows, terminal.columns),
    ...advice,
    ...(isAlone ? ['', `No other members yet: ${invite}`] : []),
  ]
}

function memberScreen(member: MemberView, where: string, terminal: Terminal, nowMs: number): string[] {
  const ending = endingOf(member, nowMs)
  const end = endingText(ending)
  const style = styleOf(member)
  const entries: [string, string][] = [
    ['Peer id', printable(member.peerId)],
    ['State', style === undefined ? stateText(member) : terminal.style(style, stateText(member))],
    ['Connected', member.own ? '' : member.connected ? 'to this machine' : 'not to this machine'],
    ['Labels', listedLabels(member, 'none')],
    [
      'Certificate',
      `${ending.style === undefined ? end : terminal.style(ending.style, end)} (${minuteText(member.expires)}), issued ${minuteText(member.issued)}`,
    ],
    ['Renewal', ending.isOver ? '' : 'automatic, when it is online together with a machine that can invite'],
    ['Issued by', signerText(member.issuer)],
    ['First issued by', printable(member.renews?.join(', ') ?? '')],
    ['Can invite', member.issues ? 'yes, and it renews certificates' : 'no'],
    ...delegationFields(member.delegation, nowMs),
  ]
  return [
    terminal.style('bold', printable(listedName(member))) + where,
    '',
    ...fields(entries.filter(([, value]) => value !== '')),
  ]
}

/** `root key`, or a delegate's name. */
export function signerText({ root, name, peerId, revoked }: SignerView): string {
  return root ? 'root key' : printable(name ?? peerId ?? '-') + (revoked ? ' (revoked)' : '')
}

/** For screens that show the peer id as well. */
function listedName({ name, contestedName, alsoCalled }: MemberView): string {
  // A delegate can sign any name by hand.
  const shown = (text: string) => (looksLikeId(text) ? 'an invalid name' : text)
  const also = alsoCalled === undefined ? '' : ` (also ${shown(alsoCalled)})`
  return (contestedName === undefined ? name : `${shown(contestedName)} (contested)`) + also
}

/** Includes the values that only its other certificates have. */
function listedLabels({ labels, variants = [] }: MemberView, none: string): string {
  const others = variants
    .flatMap((one) => Object.entries(one.labels))
    .filter(([label, value]) => labels[label] !== value)
    .map(([label, value]) => printable(`${label}=${value}`))
  return labelsText(labels, none) + (others.length === 0 ? '' : ` (also ${[...new Set(others)].join(', ')})`)
}

/** A thief can connect without announcing that the machine is online. */
function shownState({ state, connected }: MemberView): MemberView['state'] {
  return state === 'away' && connected ? 'here' : state
}

function stateText(member: MemberView): string {
  const state = shownState(member)
  if (state === 'here') return member.own ? 'this machine' : 'online'
  return state === 'away' ? 'offline' : printable(state.replaceAll('-', ' '))
}

/** Unknown states from a newer agent are printed unchanged. */
function styleOf(member: MemberView | undefined): Style | undefined {
  return member && STATE_STYLES[shownState(member)]
}
