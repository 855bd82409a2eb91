/** `agent member revoke` and `replace`: remove a member for good, after showing what goes with it. */
import type { Command } from 'commander'
import { reasonFault } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable, shellWord } from '../../../base/printable.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import { type CommandLine, IN_NETWORK, type Session } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import { count } from '../../../tools/cli/measures.ts'
import { nameOption } from '../name-option.ts'
import type { ReplacementPlan, RevocationPlan, RevokeRequest, RevokeResult } from '../revocation/schemas.ts'
import type { InviteResult } from '../schemas.ts'
import { ADOPT_CONTENT, adoptAdvice, adoptableLines, adoptableOf, offerAdoption } from './adopt.ts'
import { delegationText, previewLines, returningLines } from './delegation.ts'
import { EXPIRES, expiresIn, printToken } from './invite.ts'
import { labelsText, withCommas } from './labels.ts'
import { nameText } from './name-text.ts'
import { inNetworkText, memberPath } from './network-named.ts'
import { expectMoved, strandedOn } from './stranded.ts'

const THIEF_NOTE = 'If it was stolen, keep only the machines that you know: the thief may have added some.'

const KEEP = ['--keep <members>', 'comma-separated members it invited that should stay, or * for all'] as const

type RevokeOptions = {
  network?: string
  adopt?: boolean
  reason?: string
  keep?: string
  issuer?: boolean
  issuedAfter?: string
  yes?: boolean
}

export function addRevoke(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'revoke <member>',
      summary: 'permanently remove a member from the network',
      details:
        'Each member that learns of the revocation closes its connections to that key and refuses it from then on. The key can never rejoin. This also invalidates what the member signed: any policy it set, and the members it invited, unless you keep them. It lists the image tags and files that go with the member, and offers to adopt them. To revoke a key that is not known here, give its peer id. --issued-after goes by the dates that the member wrote, which a thief can have forged: check who is listed as staying.',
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
    .option(...KEEP, withCommas)
    .option(...ADOPT_CONTENT)
    .option('--issuer', 'also undo its revocations and label removals; needs the root key')
    .option(
      '--issued-after <time>',
      'with --issuer: keep what is known here and dated up to this (2026-11-01, or with a time)',
    )
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string], RevokeOptions>(command, async (session, options, ref) => {
    const result = await revoke(session, ref, options)
    if (session.isJson) session.terminal.json(result)
  })
}

export function addReplace(line: CommandLine, parent: Command): void {
  const command = line
    .command({
      parent,
      usage: 'replace <member>',
      summary: 'revoke a machine, and invite another in its place',
      details:
        'The machine that joins with the token gets the old one’s name, labels, denials, grants and delegation as it joins. This also works for a member that is revoked already. If the output is piped, only the token is printed.',
      examples: [['member replace old-laptop', 'then run `agent join` on the new machine']],
    })
    .option(...IN_NETWORK)
    .option(...KEEP, withCommas)
    .option(...ADOPT_CONTENT)
    .option(...EXPIRES)
    .option('--force', 'even if it is online and still has apps or volumes')
    .option('-y, --yes', 'do not ask for confirmation')
  line.asks<[string], RevokeOptions & { expires: string; force?: boolean }>(command, async (session, options, ref) => {
    const { client, terminal } = session
    const expiresSeconds = expiresIn(options.expires)
    const plan = await client.post<ReplacementPlan>(`${memberPath(ref)}/replace/plan`, { network: options.network })
    const { network, peerId, name, labels, rules, delegation } = plan
    const stranded = await strandedOn(session, peerId, network)
    if (!options.force) expectMoved(name, stranded)
    const inherited = [
      ...rules,
      ...(Object.keys(labels).length > 0 ? [`the labels ${labelsText(labels)}`] : []),
      ...(delegation ? [`the delegation: ${delegationText(delegation, Date.now())}`] : []),
    ]
    const lines = [
      `${plan.revoked ? '' : `${nameText(plan)} will be revoked for good. `}The new machine gets the name ${name}, with the grants for that name${inherited.length > 0 ? ', and:' : '.'}`,
      ...inherited.map((one) => `  ${one}`),
    ].map(printable)
    const isAskedLater = !plan.revoked && terminal.canAsk
    if (options.yes || isAskedLater) terminal.note(...lines)
    else await consented(session, false, [...lines, ...stranded.lines, 'Make its token?'].join('\n'))
    if (!plan.revoked) await revoke(session, peerId, { ...options, network }, 'replace')
    else {
      const adoptable = await adoptableOf(session, peerId, network)
      terminal.note(...adoptableLines(adoptable))
      const how = { isWanted: options.adopt === true, mayAsk: terminal.canAsk && options.yes !== true }
      if ((await offerAdoption(session, adoptable, how)).length > 0) terminal.note(adoptAdvice(adoptable))
    }
    const request = { network, name, labels, delegation, expiresSeconds }
    printToken(session, await client.post<InviteResult>(`${memberPath(peerId)}/replace`, request))
  })
}

/** For `replace`, it reports on standard error, since standard output is for the token. */
async function revoke(session: Session, ref: string, options: RevokeOptions, verb: 'revoke' | 'replace' = 'revoke') {
  const { client, terminal, isJson } = session
  const say = (...lines: string[]) => isJson || (verb === 'revoke' ? terminal.print(...lines) : terminal.note(...lines))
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
  // The policy that takes over lacks the member's denials.
  if (!terminal.canAsk && options.yes !== true && policyEffects !== undefined)
    await consented(session, false, [...previewLines(plan, network, false), 'Revoke it?'].join('\n'))
  const stranded = await strandedOn(session, plan.peerId, network)
  if (!terminal.canAsk && stranded.lines.length > 0)
    await consented(session, options.yes === true, [...stranded.lines, 'Revoke it?'].join('\n'))
  const willAsk = terminal.canAsk && options.yes !== true
  // Nothing may hold up a revocation, least of all what the member has published.
  const adoptable = await adoptableOf(session, plan.peerId, network).catch((error: unknown) => {
    if (options.adopt) throw error
  })
  say(
    ...(adoptable ? adoptableLines(adoptable) : []),
    ...stranded.lines,
    ...lossLines(plan),
    ...stayingLines(plan),
    ...previewLines(plan, network, willAsk),
  )
  await agreed(
    session,
    options.yes === true,
    (plan.hasRootKey ? `${rootKeyText(plan)}.\n` : '') +
      revokeQuestion(`${verb} ${ref}`, plan, options, await inNetworkText(client, network)),
  )
  const left = adoptable
    ? await offerAdoption(session, adoptable, { isWanted: options.adopt === true, mayAsk: willAsk })
    : []
  const result = await client.postAndWait<RevokeResult>(`${memberPath(plan.peerId)}/revoke`, {
    ...request,
    ...((request.keep ?? request.issuedAfter) !== undefined && {
      keepAsShown: plan.kept.map(({ certificate, labels }) => ({ certificate, labels })),
    }),
    network,
  })
  const who = result.name === null ? printable(result.peerId) : nameText(result)
  say(`Revoked: ${who} is permanently removed from ${printable(result.network)}.`)
  const cut = result.cut > 0 ? `; ${count(result.cut, 'connection')} closed here` : ''
  say(
    result.announcedTo + result.unconfirmed.length > 0
      ? `  ${count(result.announcedTo, 'member')} notified${cut}.`
      : `  No other member is connected: they will be notified when they connect${cut}.`,
  )
  if (result.unconfirmed.length > 0)
    say(
      `  No answer yet from ${result.unconfirmed.map(({ name }) => printable(name)).join(', ')}. The agent keeps trying.`,
    )
  // A delegate can go on revoking while the question is open.
  const shown = new Set(plan.stillOut?.map(({ peerId }) => peerId))
  const later = (result.stillOut ?? []).filter(({ peerId }) => !shown.has(peerId))
  say(...consequences(result), ...stillOutLines(who, result, later))
  if (adoptable && left.length > 0) say(`  ${adoptAdvice(adoptable)}`)
  return { ...result, lostLabels, policyEffects, ...(left.length > 0 && { notAdopted: left }) }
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

/** `typed` is the subcommand and its argument. */
function revokeQuestion(typed: string, plan: RevocationPlan, options: RevokeOptions, inNetwork: string): string {
  const { name, peerId } = plan
  const { keep = '', network, issuer, issuedAfter, reason } = options
  const who = name === null ? `the machine ${printable(peerId)}` : `${printable(name)} (${peerId})`
  const names = outWith(plan)
  if (names.length === 0) return `Permanently revoke ${who}${inNetwork}?`
  const valued = Object.entries({ 'issued-after': issuedAfter, network, reason }).map(([flag, value]) =>
    value === undefined ? '' : ` --${flag} ${shellWord(value)}`,
  )
  const flags = printable((issuer ? ' --issuer' : '') + valued.join(''))
  const removed = `${printable(name ?? peerId)} invited, labelled or renewed ${names.join(', ')}, which will be removed too unless they have another valid certificate.`
  // With *, only those are left for which the revocation has no room.
  const more = keptOf(keep).includes('*') ? [] : keepable(plan)
  return [
    ...(more.length === 0
      ? [removed]
      : [
          `${removed} To keep them, answer n and run:`,
          `  agent member ${printable(typed)}${flags} --keep ${keepWord(plan, options)}`,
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
