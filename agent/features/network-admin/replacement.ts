/** What a machine gets when it is invited under another's name, and what it does not. Rights hang on keys, so only denials are carried over unasked. */
import type { Delegation, Member } from '../../../protocols/membership/certificate.ts'
import { covers, namesIn, type Policy, rulesOf, verbFault } from '../../../protocols/membership/policy.ts'
import { fitsName, sameBytes } from '../../../protocols/membership/statement.ts'
import { shellWord } from '../../base/printable.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import { delegateCommand } from '../../engine/credentials/missing-right.ts'
import { rightsView } from './views.ts'

const DAY_MS = 24 * 3_600_000
/** More entries than this are easier to move by editing the policy, and ordering them takes quadratic time. */
const CARRIED_OVER_MAX = 256

/** The key that has or had the name. `labels` is undefined if none of its certificates is known. */
export type Predecessor = Pick<Member, 'key' | 'name'> & {
  readonly labels: Member['labels'] | undefined
  /** An incumbent keeps the name. A contested member, which a delegate put in another's place, does not. `unclear`: several keys had it. */
  readonly standing: 'incumbent' | 'contested' | 'gone' | 'unclear'
  /** The key had another name first, and has this one only from a delegate, which may be itself. */
  readonly isAlias?: boolean
}

/** `carryOver` are the commands that give the new machine the old one's denials, grants, labels and delegation. `invited` are the invitation's labels. */
export function replacementNotice(
  membership: Membership,
  { key, name, labels, standing, isAlias }: Predecessor,
  invited: Member['labels'],
): { text: string; carryOver: string[] } {
  const peerId = peerIdOf(key)
  const old = `peer:${peerId}`
  const network = `--network ${membership.name}`
  const grants = membership.contenders().flatMap(({ statement }) => statement.grants)
  const { entries, hasDoubtful } = entriesToMove(membership, old)
  const typable = (entries.length > CARRIED_OVER_MAX ? [] : entries).filter(
    ({ from, to, verb }) => from === old && to === '*' && verbFault(verb) === undefined,
  )
  // Each command replaces the opposite entries that it includes, so wider ones go first. Of two equal ones, the denial has to stay.
  const rank = ({ verb, effect }: (typeof entries)[number]) =>
    2 * typable.filter((one) => covers(one.verb, verb)).length + Number(effect === 'deny')
  const pairs = Object.entries(labels ?? membership.labelsOf({ key, name: undefined, labels: {} }))
    .filter(([label]) => !Object.hasOwn(invited, label))
    .map((pair) => pair.join('='))
  const delegation = delegationOf(membership, key)
  // The denials are repeated, because a wider grant would lift them.
  const carryOver = typable
    .map((one) => ({ ...one, rank: rank(one) }))
    .sort((a, b) => a.rank - b.rank)
    .map(({ effect, verb }) => `agent ${effect} ${name} ${shellWord(verb)} ${network}`)
    .concat(pairs.length === 0 ? [] : `agent member label ${name} ${pairs.join(' ')} ${network}`)
    .concat(delegation ? delegationAdvice(membership.name, name, delegation) : [])
  const selectors = namesIn(grants).flatMap((pattern) => (fitsName(pattern, name) ? `name:${pattern}` : []))
  const lacks = [
    (hasDoubtful || entries.some(({ effect }) => effect === 'allow')) && 'grants',
    (pairs.length > 0 || labels === undefined) && 'labels',
    delegation !== undefined && 'delegation',
  ].filter(Boolean)
  const revoke = `\`agent member revoke ${peerId} ${network}\``
  const intro = [
    {
      incumbent: `${name} is already a member (${peerId}), so another machine gets that name with a suffix. The same machine can rejoin as it is. To replace it with another, use \`agent member replace ${peerId} ${network}\` instead of this token.`,
      contested: `A delegate gave the name ${name} to ${peerId}, although another machine had it or was invited under it. The new machine gets it too, and commands refuse that name until you run ${revoke}.`,
      gone: `${name} was the name of ${peerId}.`,
      unclear: `${name} was the name of ${peerId}, and later of another key.`,
    }[standing],
    ...(isAlias ? ['That key had another name before a delegate gave it this one.'] : []),
    `A new machine called ${name} gets what the policy grants to ${['everyone', ...new Set(selectors)].join(', ')}${Object.keys(invited).length > 0 ? ' and the labels of this invitation' : ''}.`,
  ]
  if (membership.rootKey === 'absent' && selectors.includes(`name:${name}`))
    intro.push(
      `But if the root key named the old machine, grants for name:${name} follow only an invitation from the machine with the root key.`,
    )
  // A delegate can give any key the name, and would so choose the commands.
  if (isAlias || standing === 'contested' || standing === 'unclear') {
    const rest = `It gets the denials of the keys that had the name, but not their grants or labels: see \`agent policy show ${network}\`.`
    return { text: [...intro, rest].join(' '), carryOver: [] }
  }
  const text = [
    ...intro,
    entries.some(({ effect }) => effect === 'deny') && "It gets the old key's denials as it joins.",
    lacks.length > 0 && `It does not get the old key's ${lacks.join(', ').replace(/, (?=\w+$)/, ' or ')}.`,
    delegation && membership.rootKey === 'absent' && 'Only the machine with the root key can delegate.',
    carryOver.length > 0 &&
      membership.rootKey === 'absent' &&
      'After a replacement by a delegate, commands may need the new peer id in place of the name. To avoid that, make the invitation on the machine with the root key.',
    hasDoubtful &&
      `The grants that a delegate gave it are left out: review them with \`agent policy show ${network}\`.`,
    pairs.length > 0 &&
      membership.delegations().some(({ subject }) => !sameBytes(subject, membership.self.key)) &&
      'Check the labels before you reapply them: a delegate may have added them.',
    labels === undefined && 'Not all of those labels may be known here.',
    typable.length < entries.length &&
      `Some rules for ${old}, such as those towards particular machines, can only be moved by editing the policy: see \`agent policy show ${network}\`.`,
  ]
  return { text: text.filter(Boolean).join(' '), carryOver }
}

/**
 * The policy's entries for a selector. A delegate, or the thief of its key, must not choose them. So a grant counts only if every policy that
 * could return has it too, back to one from this node or the root key, and a denial counts if any of them has it.
 */
function entriesToMove(membership: Membership, selector: string) {
  const entriesIn = (policy: Policy | undefined) =>
    rulesOf(policy?.statement.grants ?? [])
      .filter(({ from, to }) => from === selector || to === selector)
      .flatMap(({ from, to, ...rule }) =>
        (['allow', 'deny'] as const).flatMap((effect) => rule[effect].map((verb) => ({ from, to, effect, verb }))),
      )
      .map((one) => [JSON.stringify(one), one] as const)
  const isTrusted = ({ delegation, statement }: Policy) =>
    !delegation || sameBytes(statement.issuer, membership.self.key)
  const contenders = membership.contenders()
  const last = contenders.findIndex(isTrusted)
  const policies = (last < 0 ? [...contenders, undefined] : contenders.slice(0, last + 1)).map(
    (one) => new Map(entriesIn(one)),
  )
  const counts = ([id, { effect }]: readonly [string, { effect: string }]) =>
    effect === 'deny' || policies.every((one) => one.has(id))
  return {
    entries: [...new Map(policies.flatMap((one) => [...one]))].filter(counts).map(([, one]) => one),
    hasDoubtful: !entriesIn(membership.policy).every(counts),
  }
}

/** With the same limits, and for the days that are left. None for a limit to nothing, which cannot be typed. */
function delegationAdvice(network: string, name: string, delegation: Delegation): string[] {
  const { names, labels, notAfter } = delegation
  if (names?.length === 0 || (labels && Object.values(labels).flat().length === 0)) return []
  return [`${delegateCommand(network, name, delegation)} --days ${Math.ceil((notAfter - Date.now()) / DAY_MS)}`]
}

/** The key's latest delegation, unless that grants nothing or is over. A revocation does not count. */
export function delegationOf(membership: Membership, key: Uint8Array): Delegation | undefined {
  const [latest] = membership
    .delegations()
    .filter(({ subject }) => sameBytes(subject, key))
    .sort((a, b) => b.issued - a.issued)
  return latest && rightsView(latest).may.length > 0 && latest.notAfter > Date.now() ? latest : undefined
}
