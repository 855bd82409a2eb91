/**
 * Decides what remains of a delegate's statements when the root key voids them. What the delegate took away should stay away, but whatever the
 * root signs is permanent. So the root signs only one thing in its place: a statement of labels that leaves a member no more than it has
 * without any delegate. It never signs a revocation of a member, which would also void what that member signed.
 *
 * A revocation can exempt only a limited number of statements, while a delegate can revoke any number of invented keys. Known members therefore
 * come first, in order of arrival: a thief cannot crowd out what the delegate did before the theft.
 *
 * Known gap: only what this node knows is kept, so a member that has since renewed elsewhere may need a new invitation.
 */

import { hash } from 'node:crypto'
import { isDeepStrictEqual } from 'node:util'
import { hexOf } from '../../../../protocols/hex.ts'
import {
  areNamesWithin,
  type Chain,
  type Delegation,
  excessIn,
  isJoint,
  isLetInBy,
} from '../../../../protocols/membership/certificate.ts'
import { isKept, keptMark } from '../../../../protocols/membership/endings.ts'
import {
  ENDS_MAX,
  type LabelChanges,
  type Labels,
  mergeLabels,
  namedIn,
} from '../../../../protocols/membership/labels.ts'
import { DELEGATE_KEEPS_MAX, isSelfRevocation, type Revocation } from '../../../../protocols/membership/revocation.ts'
import { SKEW_MS_MAX, sameBytes } from '../../../../protocols/membership/statement.ts'
import { LABELS_MAX } from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import type { Issuing, Membership } from '../membership.ts'
import { POLICY_AHEAD_MS_MAX } from '../policy/early-policy.ts'
import { hasLabels } from './issued-certificates.ts'

/** Fewer than a reader accepts, so that the revocation fits in a hello beside the certificates (`undoings`). */
export const EXEMPTED_MAX = 768
/** A delegate's first revocations count as those of members: this node may never have seen the key. */
export const PRESUMED_MEMBERS = 128
/** Members that a delegate's revocation keeps. Each takes two ids, and the salt one. */
const KEPT_BY_DELEGATE_MAX = DELEGATE_KEEPS_MAX / 2 - 1

export type Ended = {
  /** The delegate. */
  readonly key: Uint8Array
  /** Its narrower delegation, unless it is being revoked. */
  readonly limits?: Delegation
  /** The certificates that are to stay valid. */
  readonly certificates: readonly Chain[]
  /** Its revocations and label removals dated after this are to be undone. By default, none is. */
  readonly undoneAfter?: number
}

/** What the local issuer knows about a key. */
type Known = {
  isMember(key: Uint8Array): boolean
  chainsOf(key: Uint8Array): Chain[]
  /** Whether it has a certificate from this node to return to. */
  hasFallback(key: Uint8Array): boolean
  readonly now: number
}

type Exemptions = {
  /** The revocation's `keeps` field. Omitted when empty, because early versions do not support it. */
  readonly keeps: Uint8Array | undefined
  /** For the root to sign, in place of statements of labels that are not exempted. */
  readonly removals: readonly Removal[]
}

type Removal = {
  readonly key: Uint8Array
  readonly labels: Labels
  readonly ends?: LabelChanges
  readonly issued: number
}
/** A delegate's statements of one scope about one key. */
type Group = [Revocation, ...Revocation[]]

export function exemptionsFor(membership: Membership, ended: Ended, known: Known): Exemptions {
  const { chain, revocations } = membership
  const own = ownIfLetIn(membership, ended.key)
  // While this node is revoked, no member listens to it.
  const isOwnEnd = ({ statement }: Revocation) =>
    statement.scope === 'member' && sameBytes(statement.key, chain.statement.subject)
  const inForce = revocations.by(ended.key)
  const { undoneAfter = Number.POSITIVE_INFINITY } = ended
  const signed = inForce.filter(
    (one) => one.statement.issued <= undoneAfter && !isOwnEnd(one) && !isSelfRevocation(one),
  )
  const groupsOf = (scope: 'member' | 'labels') => {
    const inScope = signed.filter(({ statement }) => statement.scope === scope)
    const groups = [...Map.groupBy(inScope, ({ statement }) => hexOf(statement.key)).values()] as Group[]
    const { members = [], unknown = [] } = Object.groupBy(groups, ([{ statement }], nth) =>
      (scope === 'member' && nth < PRESUMED_MEMBERS) || known.isMember(statement.key) ? 'members' : 'unknown',
    )
    return { members, unknown }
  }
  const endings = Map.groupBy(
    signed.filter(({ statement }) => statement.scope === 'certificates'),
    ({ statement }) => hexOf(statement.key),
  )
  const endingsOf = ([{ statement }]: Group) => endings.get(hexOf(statement.key)) ?? []
  const [out, labelled] = [groupsOf('member'), groupsOf('labels')]
  // A key may be a delegate without this node knowing. If there is no room for all, those that it knows come first.
  const delegates = new Set(membership.delegations().map(({ subject }) => hexOf(subject)))
  const { known: ofDelegates = [], others = [] } = Object.groupBy(
    [...out.members, ...out.unknown],
    ([{ statement }]) => (delegates.has(hexOf(statement.key)) ? 'known' : 'others'),
  )
  // Other members hold the first to arrive, and may have had no room for one that a thief backdated.
  const wanted = [
    ...new Set([
      ...own,
      ...ofDelegates.flatMap((all) => [all[0], earliest(all), ...endingsOf(all)]),
      ...out.members.map(([first]) => first),
      // Another delegate can invent any number that name this one.
      ...ended.certificates.toSorted((a, b) => Number(isJoint(a)) - Number(isJoint(b))),
      ...others.flatMap((all) => [all[0], earliest(all), ...endingsOf(all)]),
    ]),
  ]
  const kept = wanted.slice(0, EXEMPTED_MAX)
  const removals: Removal[] = []
  /** Exempted statements that are to give no labels. */
  const muted: Revocation[] = []
  /** Those that the root replaces, or did when it last ended the delegate. */
  const replaced = revocations.markedOf(ended.key).filter(({ statement }) => statement.issued <= undoneAfter)
  // The delegate can invent any number of its own members. One that stays can also hide from this node, so each sort gets its share.
  const { staying = [], doubtful = [] } = Object.groupBy(labelled.members, ([{ statement }]) =>
    known.hasFallback(statement.key) ||
    known.chainsOf(statement.key).some((one) => !isLetInBy(one, ended.key) || kept.includes(one))
      ? 'staying'
      : 'doubtful',
  )
  const bySubject = Map.groupBy(ended.certificates, ({ statement }) => hexOf(statement.subject))
  for (const all of [...staying, ...[doubtful, labelled.unknown].flatMap((some) => some.slice(0, EXEMPTED_MAX))]) {
    const { key } = all[0].statement
    const chains = [chain, ...known.chainsOf(key)]
    const certificates = bySubject.get(hexOf(key)) ?? []
    const lasting = lastingLabels(membership, { ...ended, certificates }, key, chains, known.now)
    // Each statement must be harmless by itself, so it does not matter which of them a reader applies.
    const isHarmless = all.every(
      (one) => hasLabels(lasting, one.statement.labels ?? {}) || isStillAllowed(membership, one, ended.limits),
    )
    // One that is dated ahead would keep other delegates from changing the labels.
    const isPast = all.every(({ statement }) => statement.issued <= known.now + SKEW_MS_MAX)
    // Giving a label again would undo a removal that this node has not heard of.
    const giving = all.filter(
      (one) => Object.keys(one.statement.labels ?? {}).length > 0 && !isStillAllowed(membership, one, ended.limits),
    )
    if (isHarmless && isPast && kept.length + muted.length + all.length + giving.length <= EXEMPTED_MAX) {
      kept.push(...all)
      muted.push(...giving)
      continue
    }
    const removal = { key, ...removalOf(all, lasting), issued: removalDate(membership, all, known.now) }
    removals.push(...sparing(membership, removal), removal)
    if (isPast && replaced.length < EXEMPTED_MAX) replaced.push(...all)
  }
  const markOf = ({ statement }: Revocation) => keptMark(statement.id)
  const ids = [...kept.map(({ statement }) => statement.id), ...muted.map(markOf)]
  // Tells the delegate that this was no accident, or it would revoke this node again.
  if (ended.limits !== undefined && inForce.some(isOwnEnd)) ids.push(chain.statement.subject)
  // A node that has not seen a kept certificate needs the keys to tell whose names are free: see `endsCertificates`.
  const keys = kept.flatMap(({ statement }) => ('subject' in statement ? [statement.subject] : []))
  const hasUnknownIds = keys.length + muted.length + replaced.length > 0
  if (ended.limits === undefined && hasUnknownIds && ids.length + keys.length < EXEMPTED_MAX)
    ids.push(...[ended.key, ...keys].map(keptMark))
  // A member could pass the revocation on without the root's replacement.
  ids.push(...replaced.slice(0, Math.max(0, EXEMPTED_MAX - ids.length)).map(markOf))
  return { keeps: ids.length === 0 ? undefined : Buffer.concat(ids), removals }
}

/**
 * Anyone can attach the narrower delegation to a policy or revocation that is dated after the narrowing. So it is dated after all that the delegate
 * is known to have signed, up to a day ahead. The delegate must date its next statements later still, and may have inherited a date from a thief.
 */
export function narrowingDate(membership: Membership, delegate: Uint8Array, now: number): number {
  const policies = membership.policies().filter(({ statement }) => sameBytes(statement.issuer, delegate))
  const dates = [...policies, ...membership.revocations.by(delegate)].map(({ statement }) => statement.issued)
  return dates.reduce((at, issued) => (issued > now + POLICY_AHEAD_MS_MAX ? at : Math.max(at, issued + 1)), now)
}

/** `delegated` for a change of labels. An inherited date can be beyond what a narrowing covers, and anyone could then attach the narrower delegation. */
export function boundTo(delegation: Delegation | undefined, issued: number, now: number): number | undefined {
  return issued > now + POLICY_AHEAD_MS_MAX ? delegation?.issued : undefined
}

/** `keeps` for a delegate's revocation of a key's certificates. @throws {AgentError} `limit` */
export function keptByDelegate(
  membership: Membership,
  key: Uint8Array,
  chains: readonly Chain[],
  { signer }: Issuing,
): Uint8Array {
  const all = [...ownIfLetIn(membership, key), ...chains]
  if (all.length > KEPT_BY_DELEGATE_MAX)
    throw new AgentError(
      'limit',
      `a delegate can keep at most ${KEPT_BY_DELEGATE_MAX} members when it revokes their issuer`,
      {
        next: 'Name fewer with --keep, or run this on the machine that has the root key.',
      },
    )
  const ids = Buffer.concat(all.flatMap(({ statement }) => [statement.id, statement.subject]))
  if (all.length === 0) return ids
  // Otherwise a certificate could claim to heed this revocation before it exists. Unlike a random salt, this one adds no mark when it is repeated.
  const secret = signer.sign(Buffer.concat([Buffer.from('undernet/salt/1\0'), key, ids]))
  return Buffer.concat([ids, hash('sha256', secret, 'buffer')])
}

/** A delegate's revocation ends all that is dated after it, even what it keeps. The revoked key may have dated that ahead, to take this node out with it. */
export function keepingDate(
  membership: Membership,
  key: Uint8Array,
  chains: readonly Chain[],
  by: Delegation,
  now: number,
): number {
  const signed = [...ownIfLetIn(membership, key), ...chains].flatMap(({ statement }) => [
    statement,
    ...(statement.renews ?? []),
  ])
  const dates = signed.filter(({ issuer }) => sameBytes(issuer, key)).map(({ issued }) => issued)
  return Math.max(now, Math.min(Math.max(...dates), now + 2 * SKEW_MS_MAX, by.notAfter - 1))
}

/** A certificate's labels that could count, if other delegates' removals were undone and no labels crowded them out. */
export function possibleLabels({ revocations, self }: Membership, { subject, labels }: Chain['statement']): Labels {
  const lasting = revocations
    .effectiveFor(subject)
    .filter(({ statement, delegation }) => delegation === undefined || sameBytes(statement.issuer, self.key))
    .map(({ statement }) => ({ labels: statement.labels ?? {}, ends: statement.ends, isGranting: false }))
  return mergeLabels(lasting)(labels)
}

/** This node stays a member even if the revoked key admitted it. That adopts none of its labels. */
export function ownIfLetIn({ chain }: Membership, key: Uint8Array): Chain[] {
  return isLetInBy(chain, key) ? [chain] : []
}

/**
 * Whether the narrower delegation could grant the same labels for as long. A statement grants them until its attached delegation ends, and an
 * exempted one is valid with any delegation of its issuer attached, even a superseded one.
 */
function isStillAllowed(membership: Membership, { statement, delegation }: Revocation, limits?: Delegation): boolean {
  if (limits === undefined || !limits.may.includes('issue') || !limits.may.includes('revoke')) return false
  const attachable = membership.delegations().filter(({ subject }) => sameBytes(subject, statement.issuer))
  if (attachable.concat(delegation ?? []).some(({ notAfter }) => notAfter > limits.notAfter)) return false
  const { labels = {} } = statement
  // It goes on granting to any name that an attachable delegation allows.
  const isForMore = attachable.concat(delegation ?? []).some((older) => !areNamesWithin(older, limits))
  if (isForMore && Object.keys(labels).length > 0) return false
  return excessIn({ labels }, limits) === undefined
}

/** Of several revocations of one member, the earliest has the effect of them all. */
function earliest(all: Group): Revocation {
  return all.reduce((first, one) => (one.statement.issued < first.statement.issued ? one : first))
}

/** Ends what the delegate's statements ended and gives nothing. If they are about too many labels to name, it lists those that stay instead. */
function removalOf(all: Group, lasting: Labels): Pick<Removal, 'labels' | 'ends'> {
  const named = new Set(all.flatMap(({ statement }) => namedIn(statement) ?? []))
  const spared = new Map(Object.entries(lasting))
  if (named.size > ENDS_MAX || all.some(({ statement }) => statement.ends === undefined))
    return { labels: Object.fromEntries(spared.entries().take(LABELS_MAX)) }
  return { labels: {}, ends: Object.fromEntries(named.values().map((label) => [label, spared.get(label) ?? null])) }
}

/** A statement of all labels gives those that no other names. This one names them, so that they still end with their certificates. */
function sparing({ revocations }: Membership, { key, labels, issued }: Removal): Removal[] {
  const given = revocations.labelsNow(key, {}, Number.POSITIVE_INFINITY)
  const certified = Object.entries(labels).filter(([label, value]) => given[label] !== value)
  return certified.length === 0 ? [] : [{ key, labels: {}, ends: Object.fromEntries(certified), issued: issued - 1 }]
}

/**
 * No later than the delegate's last statement, so that later changes stay in force. No further ahead than it takes to override the other issuers,
 * or the delegate could have the root lock them out.
 */
function removalDate({ revocations }: Membership, all: Group, now: number): number {
  const { key, issuer } = all[0].statement
  const latest = (some: readonly Revocation[]) => some.reduce((at, { statement }) => Math.max(at, statement.issued), 0)
  const others = revocations.effectiveFor(key).filter(({ statement }) => !sameBytes(statement.issuer, issuer))
  return Math.min(latest(all), Math.max(now, latest(others) + 1))
}

/** Those of a key's labels that depend on no delegate, that have not expired, and that no delegate has removed. */
function lastingLabels(
  { revocations }: Membership,
  { key: delegate, limits, certificates }: Ended,
  key: Uint8Array,
  chains: readonly Chain[],
  now: number,
): Labels {
  // Keeping a certificate of a revoked delegate adopts it. Narrowing adopts nothing.
  const isAdopted = (one: Chain) => limits === undefined && certificates.includes(one)
  const vouched = [...chains, ...certificates]
    .filter((one) => sameBytes(one.statement.subject, key) && one.statement.notAfter > now)
    .filter((chain) => !revocations.hasEnded({ key, chain }))
    .filter((one) => revocations.renewedBy(one).every(({ issuer }) => isAdopted(one) && sameBytes(issuer, delegate)))
  const certified = [{}, ...vouched.map(({ statement }) => statement.labels)]
  return Object.assign({}, ...certified.map((labels) => revocations.labelsNow(key, labels, Number.POSITIVE_INFINITY)))
}

/** Members that this signer has exempted in an earlier revocation of the key. Revoking it again does not remove them. */
export function keptBefore<T extends { readonly chain: Chain }>(
  { revocations, rootKey, self }: Membership,
  key: Uint8Array,
  letIn: readonly T[],
): T[] {
  const scope = rootKey === 'absent' ? 'certificates' : 'member'
  // Only the root can keep members with the scope `member`. With the other, the revoked key itself could.
  const before = (rootKey === 'absent' ? revocations.by(self.key) : revocations.list()).filter(
    ({ statement }) => statement.scope === scope && sameBytes(statement.key, key),
  )
  return letIn.filter(({ chain: { statement } }) =>
    before.some((one) => isKept(one, scope === 'member' ? statement.id : statement.subject)),
  )
}

/** Voiding a policy would end its denials, and signing it again would adopt its grants, so the user must decide. */
export function checkPolicySigner(membership: Membership, delegate: Uint8Array): void {
  const { name, policy } = membership
  if (policy === undefined || !sameBytes(policy.statement.issuer, delegate)) return
  const roots = membership.policies().find(({ delegation }) => delegation === undefined)
  if (isDeepStrictEqual(roots?.statement.grants, policy.statement.grants)) return
  throw new AgentError('usage', 'this member set the current policy, which a narrower delegation would end', {
    next: `Adopt or replace it first: run \`agent policy show --network ${name} > policy.toml\`, review the file, then run \`agent policy set policy.toml --network ${name}\`. Or add --end-policy to return to the previous one.`,
  })
}
