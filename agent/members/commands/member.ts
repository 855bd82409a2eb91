/** `agent member`: lists, renames, labels and revokes members. */

import type { Command } from 'commander'
import { looksLikeId, reasonFault } from '../../../protocols/membership/words.ts'
import { agreed } from '../../cli/agreement.ts'
import { type CommandLine, IN_NETWORK } from '../../cli/command-line.ts'
import { count } from '../../cli/measures.ts'
import { fields, shorten, table } from '../../cli/table.ts'
import type { Style, Terminal } from '../../cli/terminal.ts'
import { AgentError } from '../../error.ts'
import { printable, shellWord } from '../../printable.ts'
import type { LabelResult, MemberDetail, MemberList, MemberView, RenameResult, SignerView } from '../api.ts'
import { nameOption } from '../name-option.ts'
import type { RevocationPlan, RevokeRequest, RevokeResult } from '../revocation/api.ts'
import { delegationFields, previewLines, returningLines } from './delegation.ts'
import { collect, labelsText, readLabelKey, readLabels, readName, withCommas } from './labels.ts'
import { endingOf, endingText, minuteText, renewalText } from './lifetime.ts'
import {
  defaultAmongSeveral,
  inNetworkText,
  memberPath,
  membersToRead,
  networkOfMember,
  severalNetworks,
} from './network-named.ts'

type InNetwork = { network?: string }

/** Width of a peer id within a sentence. */
const PEER_ID_WIDTH = 16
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
    summary: 'list, rename, label and revoke the members of a network',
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

const THIEF_NOTE = 'If it was stolen, keep only the machines that you know: the thief may have added some.'

type RevokeOptions = InNetwork & {
  reason?: string
  keep?: string
  issuer?: boolean
  issuedAfter?: string
  yes?: boolean
}

function addRevoke(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'revoke <member>',
      summary: 'permanently remove a member from the network',
      details:
        'Each member that learns of the revocation closes its connections to that key and refuses it from then on. The key can never rejoin. This also invalidates what the member signed: any policy it set, and the members it invited, unless you keep them. To revoke a key that is not known here, give its peer id. --issued-after goes by the dates that the member wrote, which a thief can have forged: check who is listed as staying.',
      examples: [
        ['member revoke web1 --reason "stolen"', 'asks for confirmation on a terminal'],
        ["member revoke gate --keep '*'", 'keep the members that gate invited'],
        [
          'member revoke gate --issuer --issued-after 2026-11-01',
          'keep the members and removals known here from before that date',
        ],
      ],
    })
    .option(...IN_NETWORK)
    .option('--reason <text>', 'reason to record, at most 200 bytes')
    .option('--keep <members>', 'comma-separated members it invited that should stay, or * for all', withCommas)
    .option('--issuer', 'also undo its revocations and label removals; needs the root key')
    .option(
      '--issued-after <time>',
      'with --issuer: keep what is known here and dated up to this (2026-11-01, or with a time)',
    )
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string], RevokeOptions>(command, async (session, options, ref) => {
    const { client, terminal, isJson } = session
    const request = revocationOf(options)
    // Resolve the name once, so that the revoked key is the one that was shown.
    const plan = await client.postAndWait<RevocationPlan>(`${memberPath(ref)}/revoke/plan`, {
      ...request,
      network: options.network,
    })
    const { network, lostLabels, policyEffects } = plan
    const others = outWith(plan)
    if (!terminal.canAsk && options.yes !== true && others.length > 0)
      throw new AgentError(
        'usage',
        `revoking ${printable(plan.name ?? ref)} would also remove ${others.join(', ')}, which it invited, labelled or renewed; one that has another valid certificate returns with that`,
        {
          next: [
            keepable(plan).length === 0
              ? 'Add --yes to remove them.'
              : `Add --keep ${keepWord(plan, options)} to keep them, or --yes to remove them. ${THIEF_NOTE}`,
            ...namesakeNotes(plan),
          ].join(' '),
        },
      )
    if (!terminal.canAsk && options.yes !== true && plan.hasRootKey)
      throw new AgentError('usage', rootKeyText(plan), { next: 'Add --yes to revoke it anyway.' })
    const willAsk = terminal.canAsk && options.yes !== true
    if (!isJson) terminal.print(...lossLines(plan), ...stayingLines(plan), ...previewLines(plan, network, willAsk))
    await agreed(
      session,
      options.yes === true,
      (plan.hasRootKey ? `${rootKeyText(plan)}.\n` : '') +
        revokeQuestion(ref, plan, options, await inNetworkText(client, network)),
    )
    const result = await client.postAndWait<RevokeResult>(`${memberPath(plan.peerId)}/revoke`, {
      ...request,
      ...((request.keep ?? request.issuedAfter) !== undefined && {
        keepAsShown: plan.kept.map(({ certificate, labels }) => ({ certificate, labels })),
      }),
      network,
    })
    if (isJson) return terminal.json({ ...result, lostLabels, policyEffects })
    const who = result.name === null ? printable(result.peerId) : nameText(result)
    terminal.print(`Revoked: ${who} is permanently removed from ${printable(result.network)}.`)
    const cut = result.cut > 0 ? `; ${count(result.cut, 'connection')} closed here` : ''
    terminal.print(
      result.announcedTo + result.unconfirmed.length > 0
        ? `  ${count(result.announcedTo, 'member')} notified${cut}.`
        : `  No other member is connected: they will be notified when they connect${cut}.`,
    )
    if (result.unconfirmed.length > 0)
      terminal.print(
        `  No answer yet from ${result.unconfirmed.map(({ name }) => printable(name)).join(', ')}. The agent keeps trying.`,
      )
    // A delegate can go on revoking while the question is open.
    const shown = new Set(plan.stillOut?.map(({ peerId }) => peerId))
    const later = (result.stillOut ?? []).filter(({ peerId }) => !shown.has(peerId))
    terminal.print(...consequences(result), ...stillOutLines(who, result, later))
  })
}

function lossLines({
  network,
  name,
  peerId,
  hasRootKey,
  sharesRootKey,
  revokedItself,
  stillOut = [],
}: RevocationPlan): string[] {
  const who = printable(name ?? peerId)
  return [
    `Images and artifacts that only ${who} published are no longer listed once it is revoked, even where they are cached. To keep one, fetch it first and publish it again.`,
    `Apps and plain volumes on ${who} stay there, out of the network’s reach. Their data can then be copied only on that machine.`,
    ...(revokedItself
      ? [
          `${who} has revoked itself, which removed the members that it admitted. They are not listed here and cannot be kept: invite them again.`,
        ]
      : []),
    ...(hasRootKey || sharesRootKey
      ? [`Revoking ${who} does not disable its copy of the root key. If that was stolen, create a new network.`]
      : []),
    ...stillOutLines(who, { peerId, network }, stillOut),
  ]
}

/** The command has the peer id, since a revoked member can no longer be found by name. */
function stillOutLines(
  who: string,
  { peerId, network }: Pick<RevocationPlan, 'peerId' | 'network'>,
  stillOut: NonNullable<RevocationPlan['stillOut']>,
): string[] {
  if (stillOut.length === 0) return []
  return [
    `Members that ${who} has revoked stay revoked: ${stillOut.map(nameText).join(', ')}.`,
    `To undo those revocations, now or later, run this on a machine that has the root key: agent member revoke ${printable(peerId)} --network ${printable(network)} --issuer`,
  ]
}

function stayingLines({ kept }: RevocationPlan): string[] {
  return kept.map(({ labels, hiddenLabels, grantedNames = [], ...one }) => {
    const grants = grantedNames.map((pattern) => printable(`name:${pattern}`)).join(', ')
    const hidden = hiddenLabels ? `; it can also get back ${labelsText(hiddenLabels)}` : ''
    const nameless = one.name === one.peerId ? '; it needs a new name from `agent member rename`' : ''
    return `${nameText(one)} stays, with ${labelsText(labels, 'no labels')}${grants && ` and the grants for ${grants}`}${hidden}${nameless}`
  })
}

/** A revocation's side effects and limits, and what to do about them. */
function consequences(result: RevokeResult): string[] {
  const { network, peerId, canRevoke, kept, alsoOut, delegates, policyEnded } = result
  const shown = printable(network)
  const who = printable(result.name ?? peerId)
  return [
    ...(result.openInvitations ?? []).map(
      (id) =>
        `  The token that ${who} joined with still works, so it can return with a new key. To prevent that: agent invite rm ${printable(shellWord(id))}`,
    ),
    '  Any apps that it deployed keep running, but cannot resume or fail over: `agent status` on their machines shows what to do. If it had api:admin, check `agent audit` too: what it did with --on stays.',
    ...(alsoOut.length === 0
      ? []
      : [
          `  Also removed, because ${who} had invited, labelled or renewed them: ${alsoOut.map(({ name }) => printable(name)).join(', ')}.`,
          '  One that still has a valid certificate from another issuer returns with it. To prevent that, revoke it too.',
          '  Until you do, the grants and labels that others gave to its key can apply again if it returns.',
          `  ${who} may have chosen any names and labels below, and the policy can give rights by them. Check them first.`,
          '  To bring one back, run its command here, then `agent join TOKEN` on that machine:',
          ...alsoOut.map(
            (one) =>
              `    agent invite --network ${shown}${one.name === one.peerId ? '' : nameOption(one.name, one.invitedAs)}${labelOptions(one.labels)}`,
          ),
        ]),
    ...delegates.flatMap((one) => [
      `  ${nameText(one)} is a delegate itself, and can still use its rights, also to let itself back in.`,
      `  To end that: agent member revoke ${printable(one.peerId)} --network ${shown}`,
    ]),
    ...returningLines(result.returning, network, 'These are members again. To remove one, run its command:').map(
      (line) => `  ${line}`,
    ),
    ...(policyEnded
      ? [
          `  The policy it had set no longer applies. The previous one is in force: agent policy show --network ${shown}`,
        ]
      : []),
    ...(canRevoke
      ? [
          `  ${who} can still revoke members, through any member that helps it or has not heard of this.`,
          `  Only the root key can stop that. On a machine that has it: agent member revoke ${printable(peerId)} --network ${shown}${kept.length === 0 ? '' : ` --keep ${printable(kept.join(','))}`}`,
        ]
      : []),
  ]
}

function labelOptions(labels: Readonly<Record<string, string>>): string {
  return Object.entries(labels)
    .map(([key, value]) => ` --label ${printable(`${key}=${value}`)}`)
    .join('')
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

/** `pear (12D3KooW…iLiFq7q)`. */
export function nameText({ name, peerId }: { name?: string | null | undefined; peerId: string }): string {
  const short = printable(shorten(peerId, PEER_ID_WIDTH, 'middle'))
  return name && name !== peerId ? `${printable(name)} (${short})` : short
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

/** What to call the members that would be removed along with it. A delegate can give its own key the name of another member. */
function outWith(plan: RevocationPlan): string[] {
  return plan.outWith.map(({ name, peerId, sharesName }) => printable(sharesName ? peerId : name))
}

/** Those of `outWith` whose names nobody disputes. Keeping a member confirms its name. */
function keepable(plan: RevocationPlan): string[] {
  return plan.outWith.filter(({ sharesName }) => !sharesName).map(({ name }) => name)
}

/** The value of --keep that adds those. It replaces what an earlier revocation kept, so it repeats that. */
function keepWord(plan: RevocationPlan, { keep, issuedAfter }: RevokeOptions): string {
  const earlier = issuedAfter === undefined ? plan.kept.map(({ peerId }) => peerId) : []
  return printable([...(keep === undefined ? earlier : keptOf(keep)), ...keepable(plan)].join(','))
}

function namesakeNotes(plan: RevocationPlan): string[] {
  return plan.outWith
    .filter(({ sharesName }) => sharesName)
    .map(({ name, peerId }) =>
      printable(
        `${peerId} is called ${name}, as another machine is or was: add it to --keep only if it is the real one.`,
      ),
    )
}

function rootKeyText({ name, peerId }: RevocationPlan): string {
  return `${printable(name ?? peerId)} has the root key: revoking it stops it from inviting machines and renewing certificates, and only the root key can undo that`
}

function revokeQuestion(ref: string, plan: RevocationPlan, options: RevokeOptions, inNetwork: string): string {
  const { name, peerId } = plan
  const { keep = '', network, issuer, issuedAfter, reason } = options
  const who = name === null ? `the machine ${printable(peerId)}` : `${printable(name)} (${peerId})`
  const names = outWith(plan)
  if (names.length === 0) return `Permanently revoke ${who}${inNetwork}?`
  const valued = Object.entries({ 'issued-after': issuedAfter, network, reason }).map(([flag, value]) =>
    value === undefined ? '' : ` --${flag} ${shellWord(value)}`,
  )
  const flags = printable((issuer ? ' --issuer' : '') + valued.join(''))
  const removed = `${printable(name ?? ref)} invited, labelled or renewed ${names.join(', ')}, which will be removed too unless they have another valid certificate.`
  // With *, only those are left for which the revocation has no room.
  const more = keptOf(keep).includes('*') ? [] : keepable(plan)
  return [
    ...(more.length === 0
      ? [removed]
      : [
          `${removed} To keep them, answer n and run:`,
          `  agent member revoke ${printable(ref)}${flags} --keep ${keepWord(plan, options)}`,
          THIEF_NOTE,
        ]),
    ...namesakeNotes(plan),
    `Permanently revoke ${who}${inNetwork}, and remove ${names.join(', ')}?`,
  ].join('\n')
}

function keptOf(text: string): string[] {
  return text.split(',').map((one) => one.trim())
}

function revocationOf({ reason, keep, issuer, issuedAfter }: RevokeOptions): RevokeRequest {
  const fault = reason === undefined ? undefined : reasonFault(reason)
  if (fault !== undefined) throw new AgentError('usage', `--reason: ${fault}`)
  if (issuedAfter !== undefined && !issuer) throw new AgentError('usage', '--issued-after requires --issuer')
  return {
    ...(reason !== undefined && { reason }),
    ...(keep !== undefined && { keep: keptOf(keep) }),
    ...(issuer && { issuer }),
    ...(issuedAfter !== undefined && { issuedAfter: readTime(issuedAfter, '--issued-after') }),
  }
}

function readTime(text: string, what: string): string {
  const ms = /^\d{4}-\d\d-\d\d(T\d\d:\d\d(:\d\d(\.\d{1,3})?)?(Z|[+-]\d\d:\d\d)?)?$/.test(text)
    ? Date.parse(text)
    : Number.NaN
  if (!Number.isNaN(ms)) return new Date(ms).toISOString()
  throw new AgentError('usage', `${what} must be like 2026-11-01 or 2026-11-01T12:00:00Z, not ${JSON.stringify(text)}`)
}
