/**
 * This node's membership in one closed network: the secret, its certificate, revocations, the policy and its signing rights.
 *
 * Statements are verified and stored before they are acknowledged. They are reloaded at startup, where unreadable ones are logged and
 * skipped. The secret is exposed only by its getter, never in JSON, logs or debugger output.
 */
import { inspect } from 'node:util'
import { WireError } from '../../../protocols/error.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import {
  type Chain,
  type Delegation,
  decodeChain,
  endorse,
  excessIn,
  isWithin,
  judgeChain,
  type Member,
  type Refusal,
  type Right,
  type Signed,
  verifyDelegation,
} from '../../../protocols/membership/certificate.ts'
import { carriedOver } from '../../../protocols/membership/name-changes.ts'
import { invitedAs } from '../../../protocols/membership/name-origin.ts'
import {
  comparePolicies,
  type Decision,
  decide,
  decodePolicy,
  isPolicyVoid,
  narrowestCover,
  type Policy,
  type Subject,
} from '../../../protocols/membership/policy.ts'
import {
  decodeRevocation,
  delegatedAt,
  type Revocation,
  Revocations,
} from '../../../protocols/membership/revocation.ts'
import { SKEW_MS_MAX, type StatementSigner, sameBytes } from '../../../protocols/membership/statement.ts'
import { reasonOf } from '../../base/error.ts'
import { Listeners } from '../../base/listeners.ts'
import type { Log } from '../../base/log.ts'
import { peerIdOf } from './keys/peer-id.ts'
import type { NetworkRows, StatementKind, StatementRow } from './network-rows.ts'
import { EarlyPolicyError, POLICY_AHEAD_MS_MAX } from './policy/early-policy.ts'
import { slotOf, surplusPolicies } from './policy/policy-room.ts'

/** Across all subjects. Delegations are created manually. */
const DELEGATIONS_KEPT_MAX = 1_024
/** How long `allows` remembers a decision. Only labels that expire change one without notice. */
const DECIDED_MS_MAX = 1_000

/** A signing authority: the root key, or this node's key with a delegation. */
export type Issuing = { readonly signer: StatementSigner; readonly delegation: Delegation | undefined }

/** The attributes of a member, or of one of this node's VPN guests, that the policy evaluates. */
export type Judged = Pick<Member, 'key' | 'name' | 'labels'> &
  Pick<Subject, 'hadLabel'> & { readonly isGuest?: boolean } & (
    | Pick<Member, 'chain'>
    | { readonly invitedAs: string | undefined }
  )

/**
 * The last certificate that was held this long, or since the start, is saved apart. It may be the one that was kept when its issuer was revoked, and that
 * issuer could otherwise push it out with new ones.
 */
const SETTLED_MS = 3_600_000

/** See networks/name-contests.ts. */
type Contests = {
  has(member: Judged): boolean
  nameOf(member: Judged): string
  note(member: Pick<Judged, 'name'>): void
  refresh(): boolean
}

export type MembershipChange = 'revocations' | 'policy' | 'certificate' | 'rights'

export type MembershipOptions = {
  readonly id: string
  readonly name: string
  readonly secret: Uint8Array
  readonly chain: Chain
  /** This node's key. */
  readonly key: StatementSigner
  readonly root: { signer(): StatementSigner | undefined; isExported(): boolean }
  /** Whether the inviter has yet to send its statements. */
  readonly isAwaiting: () => boolean
  /** Whether this is the machine's first network. The owner of another must not be able to exhaust it. */
  readonly isFirst: () => boolean
  readonly rows: Pick<NetworkRows, 'setChain' | 'statements' | 'putStatement' | 'dropStatement' | 'together'>
  readonly now: () => number
  readonly log: Log
}

export class Membership {
  readonly id: string
  readonly network: Uint8Array
  /** This node's name for the network; a DNS label. */
  readonly name: string
  readonly revocations: Revocations
  /** See `draft`. */
  readonly isDraft: boolean
  readonly #options: MembershipOptions
  /** Received statements that apply, but that the disk has not taken yet. By kind and key. */
  readonly #unsaved = new Map<string, StatementRow>()
  /** Revocations that are in the database or in `#unsaved`, by id, with the rank of the stored copy. */
  readonly #stored = new Map<string, number>()
  /** One per signing delegation, plus the root's. */
  readonly #policies = new Map<string, Policy>()
  readonly #delegations = new Map<string, Delegation>()
  readonly #listeners = new Listeners<[what: MembershipChange]>()
  /** Recent decisions, by member and the policy's verb. */
  #decided: { atMs: number; of: WeakMap<Judged, Map<string, boolean>> } | undefined
  /** When delegations end under which labels were stated. */
  readonly #labelEndsMs = new Set<number>()
  /** The clock at the last `checkExpiry`, and when the policy was last chosen. It can be set back, so nothing that it has ended is forgotten. */
  #checkedMs: number
  #settledMs: number
  #contests: Contests | undefined
  #certifiedMs = Number.NEGATIVE_INFINITY
  /** See `together`. */
  #deferred: Set<MembershipChange> | undefined
  #isFull = false
  #chain: Chain
  #policy: Policy | undefined

  /** `drafted` is for `draft` only. */
  constructor(options: MembershipOptions, drafted?: Revocations) {
    const { id, name, chain } = options
    this.id = id
    this.network = Uint8Array.from(fromHex(id))
    this.name = name
    this.#options = options
    this.#chain = chain
    this.#checkedMs = this.#settledMs = options.now()
    this.isDraft = drafted !== undefined
    this.revocations = drafted ?? new Revocations(this.network)
    this.#load('revocation', (bytes) => {
      const revocation = decodeRevocation(bytes, this.network)
      this.revocations.restore(revocation)
      this.#stored.set(hexOf(revocation.statement.id), delegatedAt(revocation))
      this.#noteEnd(revocation)
    })
    this.#load('delegation', (bytes) => {
      const delegation = verifyDelegation(bytes, this.network)
      this.#delegations.set(hexOf(delegation.id), delegation)
    })
    // Keep voided policies too: the root may later cancel the revocation that voids them.
    this.#load('policy', (bytes) => {
      const policy = decodePolicy(bytes, this.network, NOTHING_VOID)
      const slot = slotOf(policy)
      // Older agents kept them by issuer.
      const other = this.#policies.get(slot)
      if (other === undefined || comparePolicies(policy, other) > 0) this.#policies.set(slot, policy)
    })
    this.#policy = this.succession()[0]
    this.#settleChain()
  }

  /** A copy on which to try a change. Nothing that it takes is stored or sent. */
  draft(): Membership {
    const ignore = () => undefined
    const rows: MembershipOptions['rows'] = {
      statements: (id, kind) => (kind === 'revocation' ? [] : this.#options.rows.statements(id, kind)),
      setChain: ignore,
      putStatement: ignore,
      dropStatement: ignore,
      together: (work) => work(),
    }
    return new Membership({ ...this.#options, chain: this.#chain, rows }, this.revocations.copy())
  }

  /** Known to all current and former members. */
  get secret(): Uint8Array {
    return this.#options.secret
  }

  /** This node's certificate. */
  get chain(): Chain {
    return this.#chain
  }

  /** This node as its certificate describes it, even after expiry. */
  get self(): Member {
    const { name, issued, notAfter, issuer, subject } = this.#chain.statement
    const labels = this.labelsOf({ key: subject, name, labels: this.#chain.statement.labels })
    return { network: this.network, key: subject, name, labels, issued, notAfter, issuer, chain: this.#chain }
  }

  /** A member's effective labels: those in its certificate, unless a statement overrides them. Without its name, that is only an upper bound: see `labelsNow`. */
  labelsOf({
    key,
    name,
    labels,
  }: Pick<Member, 'key' | 'labels'> & { readonly name: string | undefined }): Member['labels'] {
    return this.revocations.labelsNow(key, labels, this.#options.now(), { name })
  }

  /** The certificate that came with the key's latest rename, while it is valid. */
  renamedChain(subject: Uint8Array): Chain | undefined {
    const { network, revocations } = this
    const chain = revocations.names.of(subject)?.chain
    if (chain === undefined || revocations.names.isFormer({ key: subject, name: chain.statement.name }))
      return undefined
    const verdict = judgeChain(chain, { network, subject, now: this.#options.now(), revocations })
    return 'member' in verdict ? chain : undefined
  }

  /** What a name in one of the key's certificates stands for now: itself, the key's new name, or nothing. */
  nameNow(named: Pick<Member, 'key' | 'name'>): string | undefined {
    return this.revocations.names.isFormer(named) ? this.renamedChain(named.key)?.statement.name : named.name
  }

  /** The policy in force; undefined until one is received. */
  get policy(): Policy | undefined {
    this.#followClock()
    return this.#policy
  }

  /** The policy in force, and the stored ones that have not ended for good. */
  policies(): Policy[] {
    return [...this.#policies.values()].filter((policy) => this.#isInTime(policy) && !this.revocations.isVoid(policy))
  }

  /** The part of the succession that can ever apply, since the root's policy does not end. */
  contenders(): Policy[] {
    const all = this.succession()
    return all.slice(0, all.findIndex(({ delegation }) => delegation === undefined) + 1 || undefined)
  }

  /** The policy in force, then those that would take over from it in turn. */
  succession(): Policy[] {
    return [...this.#policies.values()]
      .filter((policy) => this.#isInTime(policy) && !isPolicyVoid(policy, this.revocations))
      .sort((a, b) => comparePolicies(b, a))
  }

  /** `here` means that this node has the only known copy. */
  get rootKey(): 'here' | 'exported' | 'absent' {
    const { root } = this.#options
    if (root.signer() === undefined) return 'absent'
    return root.isExported() ? 'exported' : 'here'
  }

  /** Why this node is not currently a member, if it is not. */
  fault(now = this.#options.now()): Refusal | undefined {
    const { network, revocations } = this
    const verdict = judgeChain(this.#chain, { network, subject: this.#options.key.publicKey, now, revocations })
    return 'fault' in verdict ? verdict : undefined
  }

  /** This node's preferred authority for the right, if it has any. */
  can(right: Right): Issuing | undefined {
    return this.ways(right)[0]
  }

  /** All authorities for the right: the root key first, then delegations by latest expiry. */
  ways(right: Right): Issuing[] {
    const { key, root, now } = this.#options
    const signer = root.signer()
    const ways: Issuing[] = signer === undefined ? [] : [{ signer, delegation: undefined }]
    const issued = now()
    const issuer = key.publicKey
    if (this.revocations.isRevoked(issuer)) return ways
    const good = this.delegationsOf(issuer).filter(
      ({ may, notBefore, notAfter }) => may.includes(right) && notBefore <= issued && issued < notAfter,
    )
    good.sort((a, b) => b.notAfter - a.notAfter)
    return [...ways, ...good.map((delegation) => ({ signer: key, delegation }))]
  }

  /** An authority that can override labels. Since that removes others, it must be able to revoke as well as assign these. */
  labeller(labels: Member['labels']): Issuing | undefined {
    const mayGive = (delegation: Delegation) =>
      delegation.may.includes('issue') && excessIn({ labels }, delegation) === undefined
    return this.ways('revoke').find(({ delegation }) => delegation === undefined || mayGive(delegation))
  }

  /** The delegations that this node received or granted. */
  delegations(): Delegation[] {
    return [...this.#delegations.values()]
  }

  /** A key's known, unrevoked delegations, including expired ones. */
  delegationsOf(key: Uint8Array): Delegation[] {
    const now = this.#options.now()
    return this.delegations().filter((one) => sameBytes(one.subject, key) && !this.revocations.endsDelegation(one, now))
  }

  /** Whether a delegation that this node knows lets the key issue certificates now. */
  isDelegatedIssuer(key: Uint8Array): boolean {
    const now = this.#options.now()
    return this.delegationsOf(key).some(({ may, notAfter }) => may.includes('issue') && now < notAfter)
  }

  /** Evaluates the policy with both members' current labels. All of the agent's policy checks go through here. */
  decide(from: Judged, to: Judged, verb: string): Decision {
    // The inviter may be revoked, can keep this node from hearing that for as long as it likes, and can invent other members.
    if (this.#options.isAwaiting() && !sameBytes(from.key, this.#options.key.publicKey))
      return { allowed: false, missing: 'the inviting node has not sent the network’s revocations yet' }
    return decide(this.policy?.statement, this.subjectOf(from), this.subjectOf(to), verb)
  }

  /**
   * For checks that get looser when a member lacks a grant. A delegate can suspend the grants for a name and restore them, or assign a name that
   * the member chose, so here they count.
   * It can do the same with labels: pass members through `KnownMembers.restored`.
   */
  couldAllow(from: Judged, to: Judged, verb: string): boolean {
    const uncontested = (member: Judged) => ({
      ...this.subjectOf(member),
      invitedAs: undefined,
      isContested: () => false,
    })
    return decide(this.policy?.statement, uncontested(from), uncontested(to), verb).allowed
  }

  /** Whether a member may use the verb on this node. Listings ask once per record, so each of the policy's verbs is decided only once per member. */
  allows(member: Judged, verb: string): boolean {
    const cover = this.policy && narrowestCover(this.policy.statement.grants, verb)
    if (cover === undefined) return false
    const atMs = this.#options.now()
    if (this.#decided === undefined || Math.abs(atMs - this.#decided.atMs) >= DECIDED_MS_MAX)
      this.#decided = { atMs, of: new WeakMap() }
    const decided = this.#decided.of.get(member) ?? new Map<string, boolean>()
    this.#decided.of.set(member, decided)
    const isAllowed = decided.get(cover) ?? this.decide(member, this.self, verb).allowed
    decided.set(cover, isAllowed)
    return isAllowed
  }

  /** Until disposed, grants for a name skip the members whose claim to it is contested. */
  heed(contests: Contests): Disposable {
    this.#contests = contests
    return {
      [Symbol.dispose]: () => {
        this.#contests = undefined
      },
    }
  }

  /** A member as the policy sees it. The peer id is computed on demand, since few rules need it. */
  subjectOf(shown: Judged): Subject {
    let peerId: string | undefined
    const member = this.#asRenamed(shown)
    return {
      name: member.name,
      invitedAs: 'chain' in member ? invitedAs(member.chain.statement) : member.invitedAs,
      labels: this.labelsOf(member),
      hadLabel: member.hadLabel,
      shownName: () => this.#contests?.nameOf(member) ?? member.name,
      // While the network does not run, no other member's claim can be checked.
      isContested: () =>
        this.#contests?.has(member) ?? !(this.isDraft || sameBytes(member.key, this.#chain.statement.subject)),
      get peerId() {
        peerId ??= peerIdOf(member.key)
        return peerId
      },
    }
  }

  /**
   * Applies a local or received revocation. Returns false if it was already known.
   *
   * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
   */
  takeRevocation(received: Uint8Array, { isOwn = false } = {}): boolean {
    // Copy it: the received bytes may be a view of a much larger buffer.
    const bytes = Uint8Array.from(received)
    const revocation = decodeRevocation(bytes, this.network)
    const key = hexOf(revocation.statement.id)
    if ((this.#stored.get(key) ?? -1) >= delegatedAt(revocation)) return false
    if (!isOwn) this.#checkTotal(revocation)
    this.revocations.addVerified(revocation)
    this.#decided = undefined
    this.#noteEnd(revocation)
    try {
      this.#save({ kind: 'revocation', key, bytes }, isOwn)
      this.#stored.set(key, delegatedAt(revocation))
    } finally {
      this.#settleChain()
      this.#notify('revocations')
      this.#settlePolicy()
    }
    return true
  }

  /** Stores what `work` takes in one transaction, and tells the listeners afterwards, since each looks at every member. */
  together<T>(work: () => T): T {
    const changes = new Set<MembershipChange>()
    this.#deferred = changes
    try {
      return this.#options.rows.together(work)
    } catch (error) {
      // They are enforced, but must be stored when they arrive again.
      this.#stored.clear()
      throw error
    } finally {
      this.#deferred = undefined
      for (const what of changes) this.#notify(what)
    }
  }

  /**
   * Applies a local or received policy. Returns false if the current one stays in force. An inactive policy is still stored, since it may
   * take over when others end.
   *
   * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
   */
  takePolicy(bytes: Uint8Array, { isOwn = false } = {}): boolean {
    const policy = decodePolicy(Uint8Array.from(bytes), this.network, NOTHING_VOID)
    if (this.isEarly(policy)) throw new EarlyPolicyError(policy)
    // What the root key has voided never returns.
    if (this.revocations.isVoid(policy)) return false
    const before = this.#policies.get(slotOf(policy))
    if (before !== undefined && comparePolicies(policy, before) <= 0) return false
    this.#storePolicy(policy, isOwn)
    this.#alignPolicies(policy.statement.issuer)
    for (const one of surplusPolicies([...this.#policies.values()], this.succession())) this.#dropPolicy(one)
    const former = this.#policy
    this.#settlePolicy()
    return this.#policy !== undefined && this.#policy !== former && comparePolicies(this.#policy, policy) === 0
  }

  /** Whether a delegate has dated the policy too far ahead of this node's clock. */
  isEarly({ statement, delegation }: Signed): boolean {
    return delegation !== undefined && statement.issued > this.#options.now() + POLICY_AHEAD_MS_MAX
  }

  /**
   * Stores a delegation from the root to this node or another. Returns false if it was already known.
   *
   * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
   */
  takeDelegation(bytes: Uint8Array): boolean {
    const delegation = verifyDelegation(Uint8Array.from(bytes), this.network)
    const key = hexOf(delegation.id)
    if (this.#delegations.has(key)) return false
    if (this.#delegations.size >= DELEGATIONS_KEPT_MAX) this.#dropEndedDelegations()
    if (this.#delegations.size >= DELEGATIONS_KEPT_MAX)
      throw new WireError('too-large', `more than ${DELEGATIONS_KEPT_MAX} delegations`)
    this.#options.rows.putStatement(this.id, { kind: 'delegation', key, bytes: delegation.bytes }, true)
    this.#delegations.set(key, delegation)
    this.#notify('rights')
    return true
  }

  /**
   * Adopts a new certificate for this node, or returns false. An older certificate never replaces a valid one, so a replay cannot restore
   * removed privileges. One with a former name counts as the oldest.
   *
   * @throws {WireError} `bad-signature`, `refused`
   */
  takeChain(chain: Chain): boolean {
    const { network, revocations } = this
    const { now, key, rows } = this.#options
    const verdict = judgeChain(chain, { network, subject: key.publicKey, now: now(), revocations })
    if ('fault' in verdict)
      throw new WireError(verdict.fault === 'bad-signature' ? 'bad-signature' : 'refused', verdict.why)
    if (sameBytes(chain.bytes, this.#chain.bytes)) return false
    const rankOf = ({ statement }: Chain) =>
      revocations.names.isFormer({ key: key.publicKey, name: statement.name }) ? 0 : statement.issued
    if (rankOf(chain) <= rankOf(this.#chain) && this.fault() === undefined) return false
    const { issuer, renews } = this.#chain.statement
    // Only the first kind is for #settleChain. One of each per issuer, so the root's delegations limit their number.
    const kind = renews === undefined && this.fault() === undefined ? 'certificate' : 'former-certificate'
    rows.putStatement(this.id, { kind, key: hexOf(issuer), bytes: this.#chain.bytes }, true)
    if (this.fault() === undefined && now() - this.#certifiedMs >= SETTLED_MS)
      rows.putStatement(this.id, { kind: 'certificate', key: 'settled', bytes: this.#chain.bytes }, true)
    rows.setChain(this.id, chain.bytes)
    this.#certifiedMs = now()
    this.#chain = chain
    this.#notify('certificate')
    return true
  }

  /** This node's certificate, and the last ones that it had from each issuer. */
  chainsHeld(): Chain[] {
    const held = [this.#chain]
    for (const kind of ['certificate', 'former-certificate'] as const)
      this.#load(kind, (bytes) => held.push(decodeChain(bytes)))
    return held
  }

  /** Subscribes to changes. Returns a function that unsubscribes. */
  onChange(listener: (what: MembershipChange) => void): () => void {
    return this.#listeners.add((what) => {
      try {
        listener(what)
      } catch (error) {
        // A listener that cannot write must not keep the next from closing connections.
        this.#noteFailure(error, 'membership.update_failed')
      }
    })
  }

  /** Whether a restart would forget revocations or policies that the disk has not taken. */
  get hasUnsaved(): boolean {
    return this.#unsaved.size > 0
  }

  /** Whether a revocation that counts was refused since the start, because the network has too many. */
  get isFull(): boolean {
    return this.#isFull
  }

  /** Call regularly: saves what the disk has refused, and tells the listeners when the clock has passed the start or end of something, or a name's grants have moved. */
  checkExpiry(): void {
    this.#saveAgain()
    this.#followClock()
    const [before, now] = [this.#checkedMs, this.#options.now()]
    this.#checkedMs = now
    const { notBefore, notAfter } = this.#chain.statement
    const isCrossed = (atMs: number) => Math.min(before, now) < atMs && atMs <= Math.max(before, now)
    const hasChanged = [notBefore - SKEW_MS_MAX, notAfter, ...this.#labelEndsMs].some(isCrossed)
    if (this.#contests?.refresh() || hasChanged) this.#notify('revocations')
    if (this.delegationsOf(this.#options.key.publicKey).some((one) => isCrossed(one.notBefore))) this.#notify('rights')
  }

  /** Decides again, at once, who gets the grants for a name. */
  recheckName(name: string): void {
    this.#contests?.note({ name })
    this.checkExpiry()
  }

  /** Call after importing, exporting or removing the root key, and when `isAwaiting` changes. */
  rightsChanged(): void {
    this.#notify('rights')
  }

  toJSON(): { id: string; name: string } {
    return { id: this.id, name: this.name }
  }

  [inspect.custom](): string {
    return `Membership(${this.name} ${this.id.slice(0, 8)})`
  }

  /** A rename's certificate gives its name to all others of the key. Without it, a former name counts as if the member had chosen it. */
  #asRenamed(member: Judged): Judged {
    const { key, name, labels, hadLabel } = member
    const isFormer = (one: string) => this.revocations.names.isFormer({ key, name: one })
    const chain = this.renamedChain(key)
    const hasOldName = isFormer(name) || ('chain' in member && isFormer(member.chain.statement.name))
    if (chain !== undefined && (hasOldName || invitedAs(chain.statement) === undefined)) {
      const carried = 'chain' in member ? carriedOver(member, chain) : labels
      return { key, name: chain.statement.name, labels: carried, hadLabel, chain }
    }
    // Choosing a name must not revive a delegate's certificate that calls it assigned.
    const chosen = isFormer(name) ? '*' : this.revocations.names.chosenWithin(key)
    return chosen === undefined ? member : { key, name, labels, hadLabel, invitedAs: chosen }
  }

  /**
   * Returns to the newest valid certificate if the current one has ended with a delegate, which may only have labelled or renewed this node.
   * Also adopts the one that came with a rename.
   */
  #settleChain(): void {
    const { network, revocations } = this
    const subject = this.#options.key.publicKey
    const earlier: Chain[] = []
    if (revocations.faultOf({ key: subject, chain: this.#chain }) === 'issuer-revoked')
      this.#load('certificate', (bytes) => earlier.push(decodeChain(bytes)))
    const chain = earlier
      .sort((a, b) => b.statement.issued - a.statement.issued)
      .find((one) => 'member' in judgeChain(one, { network, subject, now: this.#options.now(), revocations }))
    try {
      for (const one of [chain, this.renamedChain(subject)]) if (one !== undefined) this.takeChain(one)
    } catch (error) {
      // The revocation must apply on a full disk too.
      this.#noteFailure(error, 'certificate.fallback_failed')
    }
  }

  #checkTotal(revocation: Revocation): void {
    if (this.#options.isFirst() || this.rootKey !== 'absent') return
    try {
      this.revocations.checkTotal(revocation)
    } catch (error) {
      this.#isFull ||= this.revocations.isEffective(revocation)
      throw error
    }
  }

  #noteEnd({ statement, delegation }: Revocation): void {
    if (statement.scope === 'labels' && delegation !== undefined) this.#labelEndsMs.add(delegation.notAfter)
  }

  #followClock(): void {
    const hasEnded = this.#policy !== undefined && !this.#isInTime(this.#policy)
    if (hasEnded || this.#options.now() < this.#settledMs) this.#settlePolicy()
  }

  /** Re-evaluates which policy is in force. */
  #settlePolicy(): void {
    this.#settledMs = this.#options.now()
    const [policy] = this.succession()
    if (policy === this.#policy) return
    this.#policy = policy
    this.#notify('policy')
  }

  /** A delegate's policy expires with the delegation, because backdating cannot be detected. */
  #isInTime({ delegation }: Policy): boolean {
    return delegation === undefined || this.#options.now() < delegation.notAfter
  }

  /** A full disk fails this node's own change. One that was received must apply regardless, so it is saved later. */
  #save(row: StatementRow, isOwn: boolean): void {
    const name = `${row.kind} ${row.key}`
    try {
      this.#options.rows.putStatement(this.id, row, isOwn || row.kind === 'policy')
      this.#unsaved.delete(name)
    } catch (error) {
      if (isOwn) throw error
      if (this.#unsaved.size === 0) this.#noteFailure(error, 'statement.save_failed')
      this.#unsaved.set(name, row)
    }
  }

  #saveAgain(): void {
    for (const [name, row] of this.#unsaved) {
      this.#save(row, false)
      if (this.#unsaved.has(name)) return
      if (this.#unsaved.size === 0) this.#settleChain()
    }
  }

  #noteFailure(error: unknown, event: string): void {
    this.#options.log.error({ network: this.id, reason: reasonOf(error) }, event)
  }

  #storePolicy(policy: Policy, isOwn = false): void {
    this.#save({ kind: 'policy', key: slotOf(policy), bytes: policy.bytes }, isOwn)
    this.#policies.set(slotOf(policy), policy)
  }

  /** Anyone can attach a longer delegation to a replaced policy, so that it outlasts its successor. So the successor gets it too. */
  #alignPolicies(issuer: Uint8Array): void {
    const signed = [...this.#policies.values()]
      .filter((one) => sameBytes(one.statement.issuer, issuer) && !this.revocations.isVoid(one))
      .sort((a, b) => comparePolicies(b, a))
    for (const held of signed) {
      const { delegation } = held
      if (delegation === undefined) continue
      const newest = signed.find((one) => one.delegation && isWithin(one.delegation, delegation)) ?? held
      if (comparePolicies(newest, held) > 0) this.#storePolicy(endorse(newest.statement, delegation))
    }
  }

  #dropPolicy(policy: Policy): void {
    this.#policies.delete(slotOf(policy))
    this.#unsaved.delete(`policy ${slotOf(policy)}`)
    // On a full disk it stays, and goes with the next one after a restart.
    if (this.#unsaved.size === 0) this.#options.rows.dropStatement(this.id, 'policy', slotOf(policy))
  }

  #dropEndedDelegations(): void {
    for (const [key, { notAfter }] of this.#delegations) {
      if (notAfter > this.#options.now()) continue
      this.#options.rows.dropStatement(this.id, 'delegation', key)
      this.#delegations.delete(key)
    }
  }

  #load(kind: StatementKind, take: (bytes: Uint8Array) => void): void {
    for (const bytes of this.#options.rows.statements(this.id, kind)) {
      try {
        take(bytes)
      } catch (error) {
        if (!(error instanceof WireError)) throw error
        this.#options.log.error({ network: this.id, kind, reason: reasonOf(error) }, 'statement.load_failed')
      }
    }
  }

  #notify(what: MembershipChange): void {
    this.#decided = undefined
    if (this.#deferred !== undefined) return void this.#deferred.add(what)
    this.#listeners.emit(what)
  }
}

/** Policies are checked against revocations on every change rather than when decoded. */
const NOTHING_VOID = { isVoid: () => false, isRevoked: () => false }
