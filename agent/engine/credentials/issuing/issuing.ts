/**
 * Signs certificates, delegations, revocations and policies for a network, using the root key or a delegation from it.
 *
 * The latest certificate issued to each member is stored. This keeps names unique as far as this node knows, delivers new labels to members
 * that were offline, and stops an older certificate from reverting them.
 */

import {
  type Chain,
  type Delegation,
  excessIn,
  fitsInCertificate,
  HEEDED_MAX,
  isOutOfTime,
  issueCertificate,
  issueDelegation,
  isWithin,
  judgeChain,
  type Member,
  RENEWED_MAX,
  type Refusal,
  type Right,
} from '../../../../protocols/membership/certificate.ts'
import { assignedBy, type LabelChanges, type Labels } from '../../../../protocols/membership/labels.ts'
import { delayFor } from '../../../../protocols/membership/name-origin.ts'
import { type Grant, issuePolicy, type Policy } from '../../../../protocols/membership/policy.ts'
import { isCutShort } from '../../../../protocols/membership/renewal.ts'
import type { Revocation } from '../../../../protocols/membership/revocation.ts'
import { SKEW_MS_MAX, sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError } from '../../../base/error.ts'
import type { Database } from '../../state/database.ts'
import { peerIdOf } from '../keys/peer-id.ts'
import type { Issuing, Membership } from '../membership.ts'
import { assignable } from '../missing-right.ts'
import { GivenNames, type Named } from '../names/given-names.ts'
import { HeardNames } from '../names/heard-names.ts'
import { checkLabels } from '../names/member-names.ts'
import { type NameRefusal, Naming } from '../names/naming.ts'
import { Renames } from '../names/renames.ts'
import { POLICY_AHEAD_MS_MAX } from '../policy/early-policy.ts'
import { PolicyHistory } from '../policy/policy-history.ts'
import { cannotChangeLabels, checkNotRevoked, rootFor, valid, way } from './authority.ts'
import { type Held, originOf, remaining, statedByRoot, vouchersFor } from './copied-claims.ts'
import { boundTo, checkPolicySigner, keepingDate, keptByDelegate } from './exemptions.ts'
import { FormerLabels } from './former-labels.ts'
import { HeldCertificates } from './held-certificates.ts'
import { type Given, hasLabels, IssuedCertificates, isSame } from './issued-certificates.ts'
import { dateToFollow } from './label-date.ts'
import { Removals } from './removals.ts'
import { Revoker } from './revoker.ts'

/** Certificates renew at half their lifetime, so a machine can be off for six weeks and still rejoin unattended. */
export const LIFETIME_MS = 90 * 24 * 3_600_000
/** A repeated request within this time gets the same certificate: the reply was lost, or the requester is abusive. */
const SAME_AGAIN_MS = 10 * 60_000
/** A certificate must last this long to keep its name. If it expired before `issue`, a delegate's name would count as this node's choice. */
const NAMING_MS_MAX = 10_000
/** Members of one delegate that this node renews. It can invent them, and each adds to the time that its revocation takes. */
export const INTRODUCED_MAX = 2_000
const TOO_MANY = {
  fault: 'too-many',
  why: `this node renews at most ${INTRODUCED_MAX} members of one delegate`,
} as const

/** What members announce about themselves, as opposed to what this node issued. */
export type Roll = {
  /** The keys of the members with this name. */
  holdersOf(name: string): Uint8Array[]
  memberOf(key: Uint8Array): Pick<Member, 'chain'> | undefined
}

export type Wanted = {
  readonly subject: Uint8Array
  readonly name: string
  /** The invitation's name or pattern, or `*` if it had none. Without it, a new member's name is assigned. Ignored if the key has the name already. */
  readonly invitedAs?: string | undefined
  readonly labels: Readonly<Record<string, string>>
  /** LIFETIME_MS, or as long as the delegation allows. */
  readonly lifetimeMs?: number | undefined
}

export type DelegationWish = {
  readonly may: readonly Right[]
  readonly names?: readonly string[]
  readonly labels?: Readonly<Record<string, readonly string[]>>
  /** The maximum lifetime of the certificates it issues. */
  readonly lifetimeMsMax?: number
  readonly notAfter: number
  /** Certificates signed under broader delegations that should remain valid. */
  readonly keeps?: readonly Chain[]
  /** Go ahead even if that ends the policy in force. */
  readonly endsPolicy?: boolean
}

export type RevocationWish = {
  readonly key: Uint8Array
  readonly scope: 'member' | 'issuer'
  /** Fail unless everything the key signed can be voided, which requires the root key. */
  readonly endsSigned?: boolean
  /** Exempts its known removals up to this time, by id. The date itself is never signed, since the key could go on backdating. */
  readonly issuedAfter?: number | undefined
  readonly reason?: string | undefined
  /** Certificates signed by the key that should remain valid. */
  readonly keeps?: readonly Chain[]
  /** The labels that the user saw and agreed to keep, by the certificate's id in hexadecimal. By default, those that count now. */
  readonly shown?: ReadonlyMap<string, Labels> | undefined
}

type Claims = Wanted & { readonly isRename?: boolean }

type Stated = { readonly changes: LabelChanges; readonly by: Issuing }

export type IssuerOptions = {
  readonly db: Database
  readonly now?: () => number
  /** Looks up a network's members by network id. */
  readonly roll?: (id: string) => Roll | undefined
}

export class Issuer {
  readonly names: GivenNames
  readonly renames: Renames
  readonly formerLabels: FormerLabels
  readonly heardNames: HeardNames
  readonly removals: Removals
  readonly history: PolicyHistory
  readonly naming: Naming
  readonly #certificates: IssuedCertificates
  readonly #held: HeldCertificates
  readonly #now: () => number
  readonly #revoker: Revoker

  constructor({ db, now = Date.now, roll = () => undefined }: IssuerOptions) {
    this.#certificates = new IssuedCertificates(db, now)
    this.names = new GivenNames(db, now)
    this.formerLabels = new FormerLabels(db)
    this.heardNames = new HeardNames(db)
    this.removals = new Removals(db, now)
    this.history = new PolicyHistory(db)
    const { names, history } = this
    const holdersOf = (id: string, name: string) => roll(id)?.holdersOf(name) ?? []
    const certifiedAs = (membership: Membership, name: string) =>
      this.subjects(membership, name).filter((key) => this.certified(membership, key))
    const certifiedName = (membership: Membership, key: Uint8Array) => this.certified(membership, key)?.name
    const certificates = this.#certificates
    this.naming = new Naming({ names, history, certificates, certifiedAs, certifiedName, holdersOf })
    const announced = (id: string, key: Uint8Array) => roll(id)?.memberOf(key)?.chain
    this.#held = new HeldCertificates({ certificates, naming: this.naming, announced, now })
    this.#now = now
    this.#revoker = new Revoker({
      names: this.names,
      removals: this.removals,
      chainsOf: (membership, key) => this.#held.of(membership, key).map(({ chain }) => chain),
      fallback: (membership, key) => this.fallback(membership, key),
      gave: (membership, key, what) => this.gave(membership, key, what),
      now,
    })
    this.renames = new Renames({ names, heard: this.heardNames, certificates, revoker: this.#revoker, now })
  }

  /**
   * Issues a certificate to a new or existing member. Its earlier certificates stay valid, so replacing their labels takes a statement. If
   * this node may not make one, the member keeps its labels.
   *
   * @throws {AgentError} `not-allowed` if this node lacks the right, `usage` if the request is invalid
   */
  issue(membership: Membership, wanted: Wanted): Chain {
    const { subject, name, labels } = wanted
    const held = this.#held.of(membership, subject).filter(({ chain }) => chain.statement.notAfter > this.#now())
    if (held.length === 0 && membership.revocations.labelsOf(subject) === undefined)
      return this.#issue(membership, wanted, held)
    const had = [...held.map((one) => one.labels), membership.labelsOf({ key: subject, name, labels: {} })]
    const ended = [
      ...had,
      statedByRoot(membership, subject),
      this.fallback(membership, subject)?.statement.labels ?? {},
    ]
    const changes = { ...Object.fromEntries(ended.flatMap(Object.keys).map((label) => [label, null])), ...labels }
    const by = membership.labeller(labels)
    // Whoever has a token decides how often this happens, and must leave room for the user's revocations.
    if (by?.delegation && membership.revocations.isHalfFull(by.signer.publicKey))
      throw new AgentError('not-allowed', 'this delegate has signed too many changes to admit a known key again')
    if (by !== undefined) return this.#issue(membership, wanted, held, { stated: { changes, by } })
    this.check(membership, wanted)
    if (held.length === 0 && !had.every((stated) => hasLabels(labels, stated)))
      throw new AgentError('not-allowed', 'this former member would regain labels that this node cannot remove')
    const kept = remaining(
      membership,
      subject,
      { ...labels, ...this.#held.labelsFor(membership, subject, held, name) },
      name,
    )
    return this.#issue(membership, { ...wanted, labels: kept }, held)
  }

  /**
   * Issues a certificate to a key that reuses its token. Like a renewal, this changes nothing: `first` supplies the claims only if no
   * valid certificate is known.
   *
   * @throws {AgentError} as `issue` does
   */
  reissue(membership: Membership, subject: Uint8Array, first: () => Omit<Wanted, 'subject'>): Chain {
    const held = this.#held.sources(membership, subject)
    const last = this.#certificates.get(membership.id, subject)?.chain
    if (held.length === 0 && last && membership.revocations.faultOf({ key: subject, chain: last }) !== undefined)
      throw new AgentError('not-allowed', 'the member went out with its issuer, and needs a new invitation')
    const claims = held[0] ? { name: held[0].name, labels: this.#held.labelsFor(membership, subject, held) } : first()
    if (!held[0] && membership.revocations.names.isFormer({ key: subject, name: claims.name }))
      throw new AgentError('not-allowed', 'the member was renamed, and needs a new invitation')
    const labels = remaining(membership, subject, claims.labels, claims.name)
    return this.#issue(membership, { ...claims, subject, labels }, held)
  }

  /** A dry run of `issue`. @throws {AgentError} as `issue` does */
  check(membership: Membership, wanted: Wanted): void {
    way(membership, 'issue')
    checkNotRevoked(membership)
    const chain = this.#certify(membership, wanted)
    if ('fault' in chain) throw new AgentError('not-allowed', chain.why)
  }

  /**
   * Renews a current member's certificate, or returns why it cannot. `shown` proves membership and defaults to the latest certificate
   * issued here. This node may renew its own even if it has expired or is dated ahead, or with the root key after its issuer's revocation, since it may certify anyone else.
   */
  renew(membership: Membership, subject: Uint8Array, shown?: Chain): Chain | Refusal | NameRefusal | typeof TOO_MANY {
    const isOwn = sameBytes(subject, membership.self.key)
    const chain = shown ?? (isOwn ? membership.chain : this.#certificates.get(membership.id, subject)?.chain)
    if (chain === undefined) return { fault: 'foreign', why: 'no certificate of this key is known here' }
    const fault = this.#faultOf(membership, chain, subject)
    const isEnded = membership.revocations.faultOf({ key: subject, chain }) === 'issuer-revoked'
    const isExcused = isOwn && (isOutOfTime(fault) || (isEnded && membership.rootKey !== 'absent'))
    if (fault !== undefined && !isExcused) return fault
    const present = isEnded ? { ...chain.statement, labels: {} } : chain.statement
    const issued = this.#certificates.seen(membership.id, chain)
    const introducer = issued === undefined && !isOwn && chain.delegation ? chain.statement.issuer : undefined
    if (introducer && this.#certificates.introducedBy(membership.id, introducer) >= INTRODUCED_MAX) return TOO_MANY
    const held = this.#held.sources(membership, subject, chain)
    const { name } = held[0] ?? present
    const labels = held[0]
      ? this.#held.labelsFor(membership, subject, held)
      : remaining(membership, subject, present.labels, name)
    if (
      issued !== undefined &&
      isSame(issued.chain.statement, { name, labels }) &&
      this.#isFresh(membership, issued.chain, present.issued)
    )
      return issued.chain
    const lifetimeMs = issued?.lifetimeMs
    let later = this.#certify(membership, { subject, name, labels, lifetimeMs }, held)
    // A delegate can fill a certificate so that a renewal has no room to list it. The root then falls back on what it assigned itself.
    const given = this.certified(membership, subject)
    if ('fault' in later && membership.rootKey !== 'absent') {
      const bare = { subject, name, labels: {}, lifetimeMs }
      if (given?.name === name)
        later = this.#certify(membership, { ...bare, labels: remaining(membership, subject, given.labels, name) }, held)
      // Its own node needs nobody to vouch for it.
      if ('fault' in later && isOwn) later = this.#certify(membership, bare)
    }
    if (!('fault' in later))
      this.#certificates.put(membership.id, later, {
        lifetimeMs,
        isOwed: issued?.isOwed ?? false,
        replaces: shown,
        introducer,
      })
    return later
  }

  /** The certificate to push to a connected member whose labels changed while it was offline, or whose rename was undone. */
  owed(membership: Membership, shown: Chain): Chain | undefined {
    const isOwed = this.#certificates.seen(membership.id, shown)?.isOwed || this.naming.isReverted(membership, shown)
    if (!isOwed || membership.can('issue') === undefined) return undefined
    const chain = this.renew(membership, shown.statement.subject, shown)
    return 'fault' in chain ? undefined : chain
  }

  /**
   * Assigns or removes (null) the labels that are named, and no others. A statement tells all members, whatever this node believes the
   * member has, since it may hold a certificate that is unknown here. The new certificate is owed until the member is seen using it.
   *
   * @throws {AgentError} as `issue` does; `not-allowed` if this node may only add labels
   */
  relabel(
    membership: Membership,
    member: Pick<Member, 'key' | 'name'> & { readonly chain?: Chain },
    changes: LabelChanges,
  ): Chain {
    const { key } = member
    const lifetimeMs = this.#certificates.get(membership.id, key)?.lifetimeMs
    const held = this.#held.sources(membership, key, member.chain)
    const source = held.find(({ chain }) => chain.statement.name === member.name)
    const name = source?.name ?? this.naming.next(membership, member)
    const certified = this.#held.labelsFor(membership, key, held, name)
    checkLabels(assignedBy({ ...membership.labelsOf({ key, name, labels: certified }), ...changes }))
    const labels = assignedBy({ ...certified, ...changes })
    const by = membership.labeller(assignedBy(changes))
    const isAddition = () =>
      !Object.values(changes).includes(null) &&
      hasLabels(remaining(membership, key, labels, name), labels) &&
      held.every((one) => hasLabels(labels, remaining(membership, key, one.labels, one.chain.statement.name)))
    if (by === undefined && !isAddition()) throw cannotChangeLabels(membership)
    // Even if no certificate is left to say who chose the name, a label must not confirm it.
    return this.#issue(membership, { subject: key, name, labels, lifetimeMs, invitedAs: '*' }, held, {
      stated: by && { changes, by },
      replaces: member.chain,
      isOwed: true,
    })
  }

  /**
   * Removes labels, with a new certificate if possible. The statement suffices, so a member cannot keep a label by hiding, or by
   * announcing a certificate that cannot be renewed.
   *
   * @throws {AgentError} `not-allowed`
   */
  removeLabels(membership: Membership, key: Uint8Array, labels: readonly string[], member?: Member): Chain | undefined {
    const changes = Object.fromEntries(labels.map((label) => [label, null]))
    const by = membership.labeller({})
    if (by === undefined) throw cannotChangeLabels(membership)
    try {
      if (member !== undefined) return this.relabel(membership, member, changes)
    } catch (error) {
      if (!(error instanceof AgentError)) throw error
    }
    this.#state(membership, key, { changes, by })
    return undefined
  }

  /**
   * Issues a certificate under another name, in a statement that ends the old one everywhere. It is owed until the member is seen using it.
   *
   * @throws {AgentError} `not-allowed`, `taken`, `usage`
   */
  rename(membership: Membership, { key, chain: shown }: Pick<Member, 'key' | 'chain'>, name: string): Chain {
    const { id } = membership
    rootFor(membership, 'can rename a member')
    this.naming.checkFree(membership, key, name)
    const held = this.#held.sources(membership, key, shown)
    const lifetimeMs = this.#certificates.get(id, key)?.lifetimeMs
    const labels = this.#held.labelsFor(membership, key, held)
    const chain = this.#certify(membership, { subject: key, name, labels, lifetimeMs, isRename: true }, held)
    if ('fault' in chain) throw new AgentError('not-allowed', chain.why)
    this.renames.announce(
      membership,
      chain,
      [shown.statement.name, this.naming.firstNameOf(membership, key) ?? []].flat(),
    )
    this.#certificates.put(id, chain, { lifetimeMs, isOwed: !sameBytes(key, membership.self.key), replaces: shown })
    this.names.assign(id, { key, name }, { isRename: true })
    return chain
  }

  /**
   * Picks a name as `Naming.pick` does, but a key with a valid certificate keeps its name: that certificate would go on proving the old
   * one, so only `rename` may change it. A name that the invitation specifies is not lost to a key that another delegate gave it to, other
   * than the `incumbent`.
   *
   * @throws {AgentError} `not-allowed` when this node may give none
   */
  nameFor(
    membership: Membership,
    key: Uint8Array,
    wished?: string,
    pattern?: string,
    { promised = [], incumbent }: { promised?: readonly string[]; incumbent?: Uint8Array | undefined } = {},
  ): string {
    const untilMs = this.#now() + NAMING_MS_MAX
    const present = this.#held.of(membership, key).find(({ chain }) => chain.statement.notAfter > untilMs)
    const yields = (holder: Named) =>
      holder.name === pattern &&
      !(incumbent && sameBytes(holder.key, incumbent)) &&
      (this.naming.isMerelyKept(membership, holder) ||
        this.#held.of(membership, holder.key).some(({ chain }) => this.naming.isDoubtful(membership, holder, chain)))
    return present?.name ?? this.naming.pick(membership, key, wished, pattern, { promised, yields })
  }

  /** A member's current or pending name and labels; undefined for an unknown key. */
  known(membership: Membership, key: Uint8Array): Pick<Member, 'name' | 'labels'> | undefined {
    const held = this.#held.of(membership, key)
    return (
      held[0] && {
        name: held[0].name,
        labels: membership.labelsOf({ key, name: held[0].name, labels: this.#held.labelsFor(membership, key, held) }),
      }
    )
  }

  /** The name that `known` gives, without the cost of merging the key's labels. */
  nameOf(membership: Membership, key: Uint8Array): string | undefined {
    return this.#held.of(membership, key)[0]?.name
  }

  /** The keys that this node has certified, or only those on record under `name`. */
  subjects({ id, revocations }: Membership, name?: string): Uint8Array[] {
    if (name === undefined) return this.#certificates.subjects(id)
    return this.#certificates.holdersOf(id, name).filter((key) => !revocations.names.isFormer({ key, name }))
  }

  /** The member that this node's latest valid certificate for the key describes. If that predates a rename, it has the new name all the same. */
  certified(membership: Membership, key: Uint8Array): Member | undefined {
    const { id, revocations } = membership
    const latest = this.#certificates.get(id, key)?.chain
    if (latest === undefined) return undefined
    const isValid = latest.statement.notAfter > this.#now() && revocations.faultOf({ key, chain: latest }) === undefined
    if (isValid) return { ...latest.statement, key, chain: latest }
    const chain = this.fallback(membership, key)
    const name = chain && this.naming.current(membership, { key, name: chain.statement.name })
    return chain && { ...chain.statement, name: name ?? chain.statement.name, key, chain }
  }

  /** A member that is owed a certificate, by the valid one that it last had. Keeping the member means keeping that one. */
  lastSeen({ id, revocations }: Membership, key: Uint8Array): Member | undefined {
    const chain = this.#certificates.replaced(id, key)
    return chain && revocations.faultOf({ key, chain }) === undefined ? { ...chain.statement, key, chain } : undefined
  }

  /** See `HeldCertificates.fallback`. */
  fallback(membership: Membership, key: Uint8Array): Chain | undefined {
    return this.#held.fallback(membership, key)
  }

  /** Whether this node assigned the name and labels itself, so that they depend on no other issuer. */
  gave({ id, revocations }: Membership, key: Uint8Array, what: Given): boolean {
    return this.#certificates.gave(id, key, what, (chain) => revocations.hasEnded({ key, chain }))
  }

  /**
   * Lets another key sign for the network, within limits and for a fixed time. Voids the key's broader delegations and what it signed under
   * them, except for exempted statements.
   *
   * @throws {AgentError} `not-allowed` when the root key is not here or the key was revoked, `usage`
   */
  delegate(membership: Membership, subject: Uint8Array, wish: DelegationWish): Delegation {
    const { signer } = rootFor(membership, 'can delegate')
    const { network, revocations } = membership
    const now = this.#now()
    const others = membership.delegationsOf(subject)
    // Backdated in case the delegate's clock is behind: its signatures are valid only from this time.
    const issued = Math.max(now - SKEW_MS_MAX, ...others.map((one) => one.issued + 1))
    const { may, names, labels, lifetimeMsMax = LIFETIME_MS, notAfter, keeps = [] } = wish
    const delegation = valid('delegation', () =>
      issueDelegation(
        {
          network,
          subject,
          // A delegation lists at least one word, and an unknown one grants nothing.
          may: may.length > 0 ? [...may] : ['none'],
          ...(names && { names: [...names] }),
          ...(labels && { labels: Object.fromEntries(Object.entries(labels).map(([key, list]) => [key, [...list]])) }),
          lifetimeMsMax,
          issued,
          notBefore: issued,
          // An earlier one may be dated past the end of this one, which must still replace it.
          notAfter: notAfter > now ? Math.max(notAfter, issued + 1) : notAfter,
        },
        signer,
      ),
    )
    if (revocations.isRevoked(subject) || revocations.endsDelegation(delegation, now))
      throw new AgentError('not-allowed', 'the key was revoked permanently', {
        next: `If a delegate revoked it, end its remaining rights with \`agent member revoke ${peerIdOf(subject)} --network ${membership.name}\`.`,
      })
    // Ending all rights must not depend on which delegations this node knows.
    if (may.length === 0 || !others.every((one) => isWithin(one, delegation))) {
      if (!wish.endsPolicy) checkPolicySigner(membership, subject)
      membership.together(() => {
        this.#revoker.endUnassignable(membership, delegation, keeps)
        this.#revoker.end(
          membership,
          { key: subject, scope: 'issuer', delegatedBefore: issued, reason: 'it has a narrower delegation now' },
          { certificates: keeps, limits: delegation },
        )
      })
    }
    membership.takeDelegation(delegation.bytes)
    return delegation
  }

  /**
   * Permanently revokes a key as a member or an issuer. This also ends the certificates and labels that it gave, except for those that are
   * kept. The root key voids its revocations too, except for exempted ones.
   *
   * @throws {AgentError} `not-allowed`, `usage`, `limit`
   */
  revoke(
    membership: Membership,
    { key, scope, endsSigned = false, issuedAfter, reason, keeps = [], shown }: RevocationWish,
  ): Revocation {
    if (scope === 'member' && sameBytes(key, membership.self.key))
      throw new AgentError('usage', 'this key belongs to this node itself, and revocation is permanent', {
        next: 'Leave the network with `agent network leave`; or revoke it from another node.',
      })
    const isRoots = scope === 'issuer' || endsSigned || issuedAfter !== undefined
    const by = isRoots ? rootFor(membership, 'can void what a member signed') : way(membership, 'revoke')
    return membership.together(() => {
      this.#revoker.endHidden(membership, keeps, shown)
      const ended = { certificates: keeps, ...(isRoots && { undoneAfter: issuedAfter ?? -1 }) }
      const isDependent = membership.revocations.renewedBy(membership.chain).some((one) => sameBytes(one.issuer, key))
      // Always, since this node cannot know that the key has no delegation. It goes first because it has no effect by itself.
      if (by.delegation !== undefined)
        this.#revoker.sign(
          membership,
          { key, scope: 'certificates', keeps: keptByDelegate(membership, key, keeps, by) },
          by,
        )
      const issued = by.delegation && keepingDate(membership, key, keeps, by.delegation, this.#now())
      const revocation =
        issued === undefined
          ? this.#revoker.end(membership, { key, scope, reason }, ended)
          : this.#revoker.sign(membership, { key, scope, reason, issued }, by)
      if (isDependent) this.#revoker.endOwnLabels(membership, key)
      return revocation
    })
  }

  /**
   * Replaces the policy.
   *
   * @throws {AgentError} `not-allowed`, `usage`
   */
  setPolicy(membership: Membership, grants: readonly Grant[]): Policy {
    const { signer, delegation } = way(membership, 'policy')
    const { version: last, issued: before } = membership.policy?.statement ?? { version: 0, issued: 0 }
    // The previous signer may have used the highest possible version.
    const version = last < Number.MAX_SAFE_INTEGER ? last + 1 : 1
    const issued = this.#dateAfter(
      Math.max(before, membership.revocations.narrowedAt(signer.publicKey)),
      delegation && Math.min(delegation.notAfter, this.#now() + POLICY_AHEAD_MS_MAX),
    )
    const fields = { network: membership.network, version, grants: [...grants], issued }
    const policy = valid('policy', () => issuePolicy(fields, signer, delegation))
    membership.takePolicy(policy.bytes, { isOwn: true })
    return policy
  }

  /** The date for a policy or label statement that replaces another, since the newest wins. A delegate must stay below `limit`. */
  #dateAfter(previous: number, limit = Number.POSITIVE_INFINITY): number {
    const issued = Math.max(this.#now(), previous + 1)
    if (issued < limit) return issued
    throw new AgentError('not-allowed', 'the previous change is dated too far ahead for this node to replace it', {
      next: "Check this machine's clock, or make the change on a node that has the root key.",
    })
  }

  /** `stated` is also signed as a statement. Without one, the labels apply only if the member gives up `replaces` for the result. */
  #issue(
    membership: Membership,
    wanted: Wanted,
    held: readonly Held[],
    {
      stated,
      replaces,
      isOwed = false,
    }: { stated?: Stated | undefined; replaces?: Chain | undefined; isOwed?: boolean } = {},
  ): Chain {
    way(membership, 'issue')
    const { subject: key, name, lifetimeMs } = wanted
    const chain = this.#certify(membership, wanted, held)
    if ('fault' in chain) throw new AgentError('not-allowed', chain.why)
    if (stated !== undefined && Object.keys(stated.changes).length > 0) this.#state(membership, key, stated)
    else if (replaces !== undefined && isCutShort(chain, replaces, this.#now()))
      throw new AgentError(
        'not-allowed',
        `a certificate from this node would expire too soon for "${name}" to accept it`,
        {
          next: 'Do this on a node that has the root key, or extend the delegation from there: `agent network delegate`.',
        },
      )
    const isNewName = !held.some((one) => one.name === name)
    if (isNewName && chain.delegation === undefined) this.renames.handOn(membership, chain)
    this.#certificates.put(membership.id, chain, { lifetimeMs, isOwed, replaces })
    if (isNewName) this.names.assign(membership.id, { key, name, chain })
    this.names.note(membership.id, [{ key, name, ...(isNewName && { chain }) }])
    return chain
  }

  #state(membership: Membership, key: Uint8Array, { changes, by }: Stated): void {
    const previous = dateToFollow(membership, key, changes, { isByRoot: !by.delegation, now: this.#now() })
    const issued = this.#dateAfter(previous, by.delegation?.notAfter)
    const ends = Object.fromEntries(Object.entries(changes).filter(([, value]) => value === null))
    const delegated = boundTo(by.delegation, issued, this.#now())
    this.#revoker.sign(membership, { key, scope: 'labels', labels: assignedBy(changes), ends, issued, delegated }, by)
  }

  /**
   * Signs with the first authority that permits it. The result stays dependent on the delegates behind the certificates that its claims come
   * from, unless this node had already assigned them all.
   */
  #certify(membership: Membership, wanted: Claims, held: readonly Held[] = []): Chain | Refusal | NameRefusal {
    const { subject, name, labels, lifetimeMs = LIFETIME_MS, isRename = false } = wanted
    const isAssigned = isRename || this.naming.isStillRenamed(membership, { key: subject, name })
    const invited = isAssigned ? undefined : originOf(wanted, held, (one) => this.naming.originOf(membership, one))
    const isGiven = this.gave(membership, subject, isRename ? { labels } : { name, invitedAs: invited, labels })
    const vouchers = isGiven ? [] : vouchersFor(membership, wanted, held)
    const isChosen = isAssigned || this.names.assignedTo(membership.id, subject) === name
    checkLabels(labels)
    if (membership.revocations.isRevoked(subject)) return { fault: 'revoked', why: `the key of "${name}" was revoked` }
    const taken = this.naming.refusal(membership, wanted, held, (key) => this.#held.sources(membership, key).length > 0)
    if (taken !== undefined) return taken
    const issued = this.#timeAfter(
      Math.max(
        ...held.map((one) => one.issued),
        this.#certificates.get(membership.id, subject)?.chain.statement.issued ?? 0,
      ),
    )
    let refusal: Refusal = { fault: 'exceeds', why: 'this node is not allowed to issue certificates' }
    for (const { signer, delegation } of membership.ways('issue')) {
      const notAfter = Math.min(
        issued + Math.min(lifetimeMs, delegation?.lifetimeMsMax ?? Number.POSITIVE_INFINITY),
        delegation?.notAfter ?? Number.POSITIVE_INFINITY,
      )
      const renews = vouchers.filter(({ issuer }) => !sameBytes(issuer, signer.publicKey))
      const isByRoot = isChosen && delegation === undefined && renews.length > 0
      const notBefore = issued + delayFor(name, { isByRoot, invitedAs: invited })
      if (notAfter <= notBefore) continue
      if (delegation !== undefined && excessIn(wanted, delegation) !== undefined) {
        refusal = { fault: 'exceeds', why: `this machine may only assign ${assignable(name, delegation)}` }
        continue
      }
      const heeds = membership.revocations.heedsFor(renews)
      if (renews.length > RENEWED_MAX || heeds.length > HEEDED_MAX) {
        refusal = {
          fault: 'exceeds',
          why: `the certificate of "${name}" depends on too many issuers or revocations: the member needs a new invitation`,
        }
        continue
      }
      const claims = {
        subject,
        name,
        labels: { ...labels },
        ...(renews.length > 0 && { renews }),
        ...(heeds.length > 0 && { heeds }),
      }
      const fields = { network: membership.network, ...claims, issued, notBefore, notAfter }
      if (held.length > 0 && !fitsInCertificate(fields)) {
        refusal = { fault: 'exceeds', why: `the labels of "${name}" are too long for a certificate: remove some` }
        continue
      }
      const chain = valid('certificate', () => issueCertificate(fields, signer, delegation))
      const fault = this.#faultOf(membership, chain, subject)
      if (fault === undefined) {
        if (delegation === undefined && held[0])
          this.#revoker.endReplaced(membership, held[0].chain, { signer, delegation })
        return chain
      }
      refusal = fault
    }
    return refusal
  }

  /** The current time, bumped past `issued` to preserve ordering. Ignores times from a clock that was far ahead. */
  #timeAfter(issued: number): number {
    const now = this.#now()
    return issued >= now && issued < now + SKEW_MS_MAX ? issued + 1 : now
  }

  #faultOf({ network, revocations }: Membership, chain: Chain, subject: Uint8Array): Refusal | undefined {
    const verdict = judgeChain(chain, { network, subject, now: this.#now(), revocations })
    return 'fault' in verdict ? verdict : undefined
  }

  /** Whether it was issued recently, and after the certificate that the member presents. */
  #isFresh(membership: Membership, chain: Chain, shownIssued: number): boolean {
    const { issued, notAfter, subject } = chain.statement
    const isRecent = Math.abs(this.#now() - issued) < Math.min(SAME_AGAIN_MS, (notAfter - issued) / 4)
    return isRecent && issued > shownIssued && this.#faultOf(membership, chain, subject) === undefined
  }
}
