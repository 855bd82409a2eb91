/**
 * Permanent revocations of keys in a network. See spec.md.
 *
 * The effect of a set of revocations is independent of their order. Only the root can void a delegate's revocation, so two revocations can
 * never cancel each other.
 */

import { hash } from 'node:crypto'
import { BoundedMap } from '../bounded-map.ts'
import { WireError } from '../error.ts'
import { firstIndex } from '../first-index.ts'
import { fromHex, hexOf } from '../hex.ts'
import { Arrivals } from './arrivals.ts'
import {
  type Chain,
  type Delegation,
  decodeEndorsed,
  type Endorsed,
  endorse,
  endorsementFault,
  excessIn,
  type Renewed,
  type Signed,
} from './certificate.ts'
import { type Ending, endingOf, isKept, keptMark, marks, voids } from './endings.ts'
import { type Labels, labelPeriod, mergeLabels, type Period } from './labels.ts'
import { checkNameChange, NameChanges } from './name-changes.ts'
import { hasExemptions, ID_BYTES, KEPT_MAX, type RevocationFields, revocationFields } from './revocation-fields.ts'
import { RevocationRoom } from './revocation-room.ts'
import {
  encodeStatement,
  type Form,
  fitsName,
  STATEMENT_BYTES_MAX,
  type StatementSigner,
  sameBytes,
} from './statement.ts'

/** For a delegate, so that both of its revocations fit in a hello. Otherwise it could shut out members without their learning why. */
export const DELEGATE_KEEPS_MAX = 896
/** With its delegation. */
export const REVOCATION_BYTES_MAX = KEPT_MAX * ID_BYTES + 2 * STATEMENT_BYTES_MAX + 16

export type Revocation = Endorsed<RevocationFields>

const REVOCATION: Form<RevocationFields> = {
  domain: 'undernet/revocation/1\0',
  schema: revocationFields,
  bytesMax: REVOCATION_BYTES_MAX - STATEMENT_BYTES_MAX - 16,
}

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function issueRevocation(
  fields: Omit<RevocationFields, 'v' | 'issuer'>,
  issuer: StatementSigner,
  delegation?: Delegation,
): Revocation {
  return endorse(encodeStatement(REVOCATION, { v: 1, ...fields, issuer: issuer.publicKey }, issuer), delegation)
}

/**
 * Parses a revocation and verifies that its signer was authorised. It stays valid after the delegation expires.
 *
 * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
 */
export function decodeRevocation(bytes: Uint8Array, network: Uint8Array): Revocation {
  const revocation = decodeEndorsed(REVOCATION, bytes)
  const { statement, delegation } = revocation
  if (!sameBytes(statement.network, network))
    throw new WireError('refused', 'the revocation belongs to another network')
  const fault = endorsementFault(REVOCATION, revocation, 'revoke')
  if (fault !== undefined)
    throw new WireError(fault.fault === 'bad-signature' ? 'bad-signature' : 'refused', `a revocation: ${fault.why}`)
  if (statement.scope === 'names') checkNameChange(revocation)
  if (delegation !== undefined && statement.scope !== 'certificates') checkDelegate(statement, delegation)
  if (delegation !== undefined && (statement.keeps?.byteLength ?? 0) > DELEGATE_KEEPS_MAX * ID_BYTES)
    throw new WireError('refused', 'the revocation exceeds the size limit for delegates')
  return revocation
}

/** Enforces the extra restrictions on revocations by delegates. */
function checkDelegate({ scope, labels = {}, ...statement }: Revocation['statement'], delegation: Delegation): void {
  if (statement.bytes.byteLength > STATEMENT_BYTES_MAX)
    throw new WireError('refused', 'the revocation exceeds the size limit for delegates')
  if (scope === 'issuer' || hasExemptions(statement))
    throw new WireError('refused', 'only the root key can void what an issuer signed')
  if (scope !== 'labels') return
  if ((statement.delegated ?? delegation.issued) !== delegation.issued)
    throw new WireError('refused', 'the revocation was signed under another delegation')
  if (!delegation.may.includes('issue')) throw new WireError('refused', 'its issuer may not assign labels')
  const excess = excessIn({ labels }, delegation)
  if (excess !== undefined) throw new WireError('refused', `its issuer may not give ${excess}`)
}

/** Peers whose citations are remembered. Displacing one takes as many handshakes between two of its hellos. */
const CITERS_MAX = 10_000

/** An encoded revocation, and when a peer last showed that it lacks it, from performance.now(). */
type Undoing = { readonly bytes: Uint8Array; readonly citedMs: number }

type Merged = ReturnType<typeof mergeLabels>
/** Names of one key whose labels are cached. A key has several only around a rename. */
const MERGED_NAMES_MAX = 4

type CachedLabels = Period & {
  readonly from: number
  readonly stated: readonly Revocation[]
  readonly byName: Map<string | undefined, Merged>
  /** The `names` of each delegation that has some. */
  limits?: (readonly string[])[]
  /** By which of those a name fits, or rotating a key's certificates would cost a merge each. */
  readonly byFit: Map<string, Merged>
}

/** A key, and the certificate by which it is a member. */
type Holder = { readonly key: Uint8Array; readonly chain: Signed }

/** The revocations of one key that are in force. */
type Standing = {
  readonly asMember: readonly Revocation[]
  readonly ofCertificates: readonly Revocation[]
  /** Those of `asMember` that decide which of the key's own statements end: its first of itself, and the earliest by a delegate. */
  readonly ofSignatures: readonly Revocation[]
  /** What `notKeeping` has found, by a decoded statement's id. A delegate can make each member depend on over a hundred revocations. */
  found?: Record<'signed' | 'renewed', WeakMap<Uint8Array, Revocation | undefined>>
}

/** A certificate that renews one of another issuer. */
type Renewal = { readonly key: Uint8Array; readonly heeds: readonly Uint8Array[] }

/** They fit in a hello beside the one that undoes a refusal. */
const LATEST_ENDINGS_MAX = 7

/** All revocations of one network that this node knows. */
export class Revocations {
  readonly network: Uint8Array
  readonly names = new NameChanges((chain) => this.faultOf({ key: chain.statement.subject, chain }) !== undefined)
  readonly #all = new Map<string, Revocation>()
  /** By the key that is revoked; with the scope `member` or `certificates`. */
  readonly #ofMembers = new Map<string, Revocation[]>()
  /** Caches those in force until an addition may change them: every connection checks, and a delegate can leave thousands of void ones. */
  readonly #standing = new Map<string, Standing>()
  /** Newest first. */
  readonly #ofLabels = new Map<string, Revocation[]>()
  /** Caches their effect until an addition may change it, or until a delegation ends, since every policy decision reads it. */
  readonly #labels = new Map<string, CachedLabels>()
  /** Smallest first, since a hello has to carry the one that is found. */
  readonly #ofSigned = new Map<string, Ending[]>()
  readonly #room = new RevocationRoom({
    isVoid: (one) => this.isVoid(one),
    isEffective: (one) => this.isEffective(one),
    isKept: (one) => this.#isKept(one),
    by: (issuer) => this.by(issuer),
  })
  /** The same by their signer's key. */
  readonly #bySigner = new Map<string, Map<string, Revocation>>()
  readonly #arrivals = new Arrivals()
  /** By peer, the root's revocation that voids the last void one that it cited. The latest peer is last. */
  readonly #needed = new BoundedMap<string, Undoing>(CITERS_MAX)
  /** By peer, the last revocation that it cited although its signer has been revoked by another delegate. The latest peer is last. */
  readonly #misled = new BoundedMap<string, { cited: Signed; citedMs: number }>(CITERS_MAX)
  /** By peer, the delegate whose statement it was last refused for. */
  readonly #refusedBy = new BoundedMap<string, Uint8Array>(CITERS_MAX)
  /** The root's latest, newest first. */
  #latestEndings: Revocation[] = []
  #reprieves = 0
  #hasKeptAny = false

  constructor(network: Uint8Array) {
    this.network = network
  }

  /**
   * Adds a revocation. Returns false if it was already known. The signature does not cover the attached delegation, so anyone can swap in
   * a superseded one: the copy with the newest delegation wins.
   *
   * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
   */
  add(bytes: Uint8Array): boolean {
    return this.addVerified(decodeRevocation(bytes, this.network))
  }

  /** An independent set with the same revocations, made without verifying them again. */
  copy(): Revocations {
    const copy = new Revocations(this.network)
    for (const one of this.#all.values()) copy.restore(one)
    return copy
  }

  /** As `add`, for the result of `decodeRevocation`. */
  addVerified(revocation: Revocation): boolean {
    const known = this.#all.get(hexOf(revocation.statement.id))
    // A newer delegation can make a void one count.
    const takesRoom = known === undefined || (this.isVoid(known) && !this.isVoid(revocation))
    if (revocation.delegation !== undefined && takesRoom)
      this.#room.checkDelegate(revocation, this.#ofMembers.get(hexOf(revocation.statement.key)))
    return this.restore(revocation)
  }

  /**
   * Call before adding, unless the network's owner is trusted not to exhaust this node. It is not always applied, since a delegate can make the root
   * sign statements, and room is never freed.
   *
   * @throws {WireError} `too-large`
   */
  checkTotal(revocation: Revocation): void {
    const { id, key, scope } = revocation.statement
    const ofKey = scope === 'issuer' ? this.endingsOf(key) : this.#ofMembers.get(hexOf(key))
    if (this.#all.has(hexOf(id))) this.#room.checkCopy(revocation)
    else this.#room.checkTotal(revocation, ofKey ?? [])
  }

  /** Adds one that was accepted before. The limits do not apply again, since what they allow depends on the order. */
  restore(revocation: Revocation): boolean {
    const { statement, delegation } = revocation
    const id = hexOf(statement.id)
    const known = this.#all.get(id)
    if (known !== undefined && delegatedAt(known) >= delegatedAt(revocation)) return false
    const { scope, key } = statement
    if (known !== undefined) this.#room.weigh(known, -1)
    this.#room.weigh(revocation, 1)
    this.#all.set(id, revocation)
    const signer = hexOf(statement.issuer)
    this.#bySigner.set(signer, (this.#bySigner.get(signer) ?? new Map<string, Revocation>()).set(id, revocation))
    if (known !== undefined) {
      const list = listOf(scope === 'labels' ? this.#ofLabels : this.#ofMembers, key)
      list.splice(list.indexOf(known), 1)
    }
    if (scope === 'member' || scope === 'certificates') listOf(this.#ofMembers, key).push(revocation)
    if (scope === 'labels') insert(listOf(this.#ofLabels, key), revocation)
    else if (scope === 'names') this.names.add(statement)
    else if (delegation === undefined && scope !== 'certificates') {
      const endings = listOf(this.#ofSigned, key)
      endings.push(endingOf(revocation))
      endings.sort((a, b) => a.kept.size - b.kept.size)
      this.#room.noteEnding(key)
    }
    // A former delegate can still sign void ones, which must not cost a new merge each.
    if (known !== undefined || this.isEffective(revocation)) this.#forgetEffects(statement)
    this.#arrivals.add(id, this.#all.size)
    if (!isEnding(revocation)) return true
    this.#hasKeptAny ||=
      statement.delegatedBefore === undefined && (statement.keeps ?? statement.issuedAfter) !== undefined
    // Even if none of the key's revocations is stored: a peer may have cited one that was not accepted.
    this.#reprieves++
    this.#latestEndings = [revocation, ...this.#latestEndings]
      .sort((a, b) => b.statement.issued - a.statement.issued)
      .slice(0, LATEST_ENDINGS_MAX)
    return true
  }

  /** All revocations, including void ones. */
  list(): Revocation[] {
    return [...this.#all.values()]
  }

  /** Revocations in force that a superseded delegation of their issuer would void. Another node may hold such a copy, under the same id. */
  voidable(): Revocation[] {
    return this.list().filter(
      (one) => one.delegation && !this.isVoid(one) && this.isVoid({ ...one, delegation: { issued: 0 } }),
    )
  }

  /** How many have arrived, including new copies of known ones. */
  get count(): number {
    return this.#arrivals.count
  }

  /** Those that arrived after the first `count`, or had a new copy arrive. Each is the best copy. */
  since(count: number): Revocation[] {
    return this.#arrivals.since(count).flatMap((id) => this.#all.get(id) ?? [])
  }

  /** Call with a revocation that a peer has cited. Returns whether it is void, in which case that peer lacks the root's revocation. */
  noteIfVoid(cited: Revocation, peer: Uint8Array): boolean {
    const undoing = this.#voidedBy(cited)
    if (undoing === undefined) return false
    const name = hexOf(peer)
    if (this.#needed.get(name)?.bytes !== undoing.bytes) this.#reprieves++
    this.#needed.set(name, { bytes: undoing.bytes, citedMs: performance.now() })
    return true
  }

  /** Call with a revocation that a peer has cited. Returns whether its signer is a revoked delegate, which may have cut that peer off from honest members. */
  noteIfMisled(cited: Revocation, peer: Uint8Array): boolean {
    if (cited.delegation === undefined || !this.isRevoked(cited.statement.issuer) || this.#isKept(cited)) return false
    if (!this.#misled.has(hexOf(peer))) this.#reprieves++
    // Copies, so as not to keep the peer's message.
    const { issuer, issued, id } = cited.statement
    const signer = { issuer: Uint8Array.from(issuer), issued, delegated: cited.delegation.issued }
    const copy = signedOf(signer, Uint8Array.from(id))
    this.#misled.set(hexOf(peer), { cited: copy, citedMs: performance.now() })
    return true
  }

  /** The revoked delegate whose statement this peer has cited, unless that is void, or applies here too. */
  misleaderOf(peer: Uint8Array): Uint8Array | undefined {
    const { cited } = this.#misled.get(hexOf(peer)) ?? {}
    if (cited === undefined || this.isVoid(cited) || this.#all.has(hexOf(cited.statement.id))) return undefined
    return this.isRevoked(cited.statement.issuer) ? cited.statement.issuer : undefined
  }

  /** Call when refusing a peer. It may have no room for a delegate's statement until it has the root's that keeps it. */
  noteRefusal(end: Revocation, peer: Uint8Array): void {
    if (end.delegation === undefined) return
    if (!this.#refusedBy.has(hexOf(peer)) && this.#isKept(end)) this.#reprieves++
    this.#refusedBy.set(hexOf(peer), end.statement.issuer)
  }

  /** The root's revocations that this peer may lack. It refuses members, so a hello must carry them. What other peers cite cannot crowd it out. */
  undoings(peer: Uint8Array): Undoing[] {
    const needed = this.#needed.get(hexOf(peer))
    const citedMs = needed?.citedMs ?? this.#misled.get(hexOf(peer))?.citedMs ?? 0
    const signer = this.#refusedBy.get(hexOf(peer))
    const endings = [...(signer ? this.endingsOf(signer) : []), ...(this.misleaderOf(peer) ? this.#latestEndings : [])]
    return [...(needed ? [needed] : []), ...endings.map(({ bytes }) => ({ bytes, citedMs }))]
  }

  /** Grows whenever a hello that was refused might succeed now. */
  get reprieves(): number {
    return this.#reprieves
  }

  /** This key's revocations, including void ones. */
  signedBy(issuer: Uint8Array): Revocation[] {
    return [...(this.#bySigner.get(hexOf(issuer))?.values() ?? [])]
  }

  /** This delegate's revocations that are in force. */
  by(issuer: Uint8Array): Revocation[] {
    return this.signedBy(issuer).filter((one) => !this.isVoid(one))
  }

  /** Whether the key is barred, whatever certificate it presents. */
  isRevoked(key: Uint8Array): boolean {
    return this.#inForce(key).asMember.length > 0
  }

  /**
   * Whether the root revoked the delegate, and certainly kept none of the key's certificates. Both in hexadecimal. If `keeps` has the delegate's own mark,
   * it has those of all kept members too. Otherwise, any id that is not that of a known revocation may be a certificate of this key.
   */
  endsCertificates(delegate: string, key: string): boolean {
    const isMarked = (kept: Ending['kept'], one: string) => kept.has(hexOf(keptMark(fromHex(one))))
    const keepsNone = ({ issuedAfter, delegatedBefore, kept }: Ending) =>
      (issuedAfter ?? delegatedBefore) === undefined &&
      (isMarked(kept, delegate) ? !isMarked(kept, key) : kept.values().every((id) => this.#all.has(id)))
    return this.#ofSigned.get(delegate)?.some(keepsNone) ?? false
  }

  /** Whether the root has kept any statement of a key that it revoked outright. */
  get hasKeptAny(): boolean {
    return this.#hasKeptAny
  }

  /** Whether the root kept this member when it revoked a delegate. A revocation that keeps hundreds has no room to say so. */
  isKeptByRoot(key: Uint8Array): boolean {
    const mark = hexOf(keptMark(key))
    const keeps = ({ delegatedBefore, kept }: Ending) => delegatedBefore === undefined && kept.has(mark)
    return this.#ofSigned.values().some((endings) => endings.some(keeps))
  }

  /** The revocations that bar the key. */
  asMember(key: Uint8Array): readonly Revocation[] {
    return this.#inForce(key).asMember
  }

  /** Checks the member's key, its certificate's issuer, and the issuers of certificates that it renews. */
  faultOf(member: Holder): 'revoked' | 'issuer-revoked' | undefined {
    if (this.isRevoked(member.key)) return 'revoked'
    return this.against(member) === undefined ? undefined : 'issuer-revoked'
  }

  /** The revocation that excludes a member. For the same verdict from one of certificates, another node also needs its signer's from `asMember`. */
  against(member: Holder): Revocation | undefined {
    const all = this.asMember(member.key)
    return all.find(isEnding) ?? all[0] ?? this.#againstChain(member)
  }

  /** Whether the certificate has ended with an issuer. `faultOf` hides that while the key is revoked, which the root can undo. */
  hasEnded(member: Holder): boolean {
    return this.#againstChain(member) !== undefined
  }

  #againstChain({ key, chain }: Holder): Revocation | undefined {
    const { id, renews = [], heeds = [] } = chain.statement
    let ended = this.#endOf(chain)
    for (const one of renews) ended ??= this.#endOf(signedOf(one, id), { key, heeds })
    return ended
  }

  /**
   * The delegates that a valid chain depends on, for recording in its renewal. A dependency on a superseded delegation moves to the one that
   * replaced it. Only a delegate that the root revoked outright is omitted: the root vouches for the chain by exempting it.
   */
  renewedBy({ statement, delegation }: Chain): Renewed[] {
    const { issuer, issued, renews = [] } = statement
    const all = delegation === undefined ? renews : [...renews, { issuer, issued, delegated: delegation.issued }]
    return all
      .map((one) => {
        const narrowed = (this.#ofSigned.get(hexOf(one.issuer)) ?? []).map(({ delegatedBefore = 0 }) => delegatedBefore)
        return { ...one, delegated: Math.max(one.delegated, ...narrowed) }
      })
      .filter((one) => !this.isVoid(signedOf(one, NO_ID)))
  }

  /** The delegates' revocations of the key's certificates that are in force. */
  ofCertificates(key: Uint8Array): readonly Revocation[] {
    return this.#inForce(key).ofCertificates
  }

  /** For a renewal that depends on these delegates, and copies only from certificates that have not ended: its `heeds`. */
  heedsFor(renews: readonly Renewed[]): Uint8Array[] {
    const marks = renews.flatMap(({ issuer }) => this.#inForce(issuer).ofCertificates.map(heedMark))
    return [...new Map(marks.map((mark) => [hexOf(mark), mark])).values()]
  }

  /** Whether the root voided this delegate's statement. The root's own statements are never void. */
  isVoid(signed: Signed): boolean {
    return this.#voidedBy(signed) !== undefined
  }

  /** The root's revocations that void the key's statements. */
  endingsOf(key: Uint8Array): Revocation[] {
    return (this.#ofSigned.get(hexOf(key)) ?? []).map(({ by }) => by)
  }

  /** When the root last narrowed the key's delegation, or 0. Its policies and revocations must not be dated earlier. */
  narrowedAt(key: Uint8Array): number {
    const endings = (this.#ofSigned.get(hexOf(key)) ?? []).filter(
      ({ delegatedBefore }) => delegatedBefore !== undefined,
    )
    return Math.max(0, ...endings.map(({ by }) => by.statement.issued))
  }

  /** Whether whatever the delegate signs at that time by this delegation is void. */
  endsDelegation(delegation: Delegation, issued: number): boolean {
    return this.isVoid({ statement: { id: delegation.id, issuer: delegation.subject, issued }, delegation })
  }

  /** The newest statement of labels for the key. */
  labelsOf(key: Uint8Array): RevocationFields | undefined {
    return this.statedFor(key)[0]?.statement
  }

  /**
   * A key's effective labels. A delegate's statement removes labels until the root voids it. It grants them only while its delegation lasts,
   * and not once another delegate has revoked its issuer. One that the root has marked only removes, void or not. Backdating cannot be detected, so neither date may bring a label back.
   *
   * `name` is the one in the certificate. Without it, the result has all that a certificate of any name could get, so grant nothing by that.
   */
  labelsNow(
    key: Uint8Array,
    certified: Labels,
    now: number,
    { name, countMax }: { name?: string | undefined; countMax?: number } = {},
  ): Labels {
    const hex = hexOf(key)
    if (!this.#ofLabels.has(hex)) return certified
    let cached = this.#labels.get(hex)
    if (cached === undefined || now < cached.from || now >= cached.until) {
      const stated = this.effectiveFor(key)
      const ends = stated.flatMap(({ delegation }) => delegation?.notAfter ?? [])
      cached = {
        stated,
        byName: new BoundedMap(MERGED_NAMES_MAX),
        byFit: new BoundedMap(MERGED_NAMES_MAX),
        from: now,
        ...labelPeriod(ends, now),
      }
      this.#labels.set(hex, cached)
    }
    const merged = cached.byName.get(name) ?? this.#mergeFor(cached, name)
    cached.byName.set(name, merged)
    return merged(certified, countMax)
  }

  #mergeFor(cached: CachedLabels, name: string | undefined): Merged {
    // Where a delegate's statement fits, it masks an older one that gives the label without a certificate.
    if (name === undefined) {
      const [fitting, other] = [this.#merge(cached, () => true), this.#merge(cached, () => false)]
      return (certified, countMax) => ({ ...fitting(certified, countMax), ...other(certified, countMax) })
    }
    const fits = (pattern: string) => fitsName(pattern, name)
    cached.limits ??= [
      ...new Map(
        cached.stated.flatMap(({ delegation }) =>
          delegation?.names ? [[hexOf(delegation.id), delegation.names]] : [],
        ),
      ).values(),
    ]
    const fit = cached.limits.map((names) => Number(names.some(fits))).join('')
    const merged = cached.byFit.get(fit) ?? this.#merge(cached, fits)
    cached.byFit.set(fit, merged)
    return merged
  }

  /** `fits` tells whether the member's name matches a pattern in a delegation. */
  #merge({ stated, judgedAt }: CachedLabels, fits: (pattern: string) => boolean): Merged {
    const isGranting = (one: Revocation) => {
      if (one.delegation === undefined) return true
      const { notAfter, names } = one.delegation
      if (names?.some(fits) === false) return false
      return judgedAt < notAfter && !marks(this.#endingsOf(one), one) && !this.#endOf(one)
    }
    return mergeLabels(
      stated.map((one) => ({
        labels: one.statement.labels ?? {},
        ends: one.statement.ends,
        isGranting: isGranting(one),
        needsCertificate: one.delegation?.names !== undefined,
      })),
    )
  }

  /** The statements of labels for the key that are not void, newest first. */
  statedFor(key: Uint8Array): readonly Revocation[] {
    return this.#ofLabels.get(hexOf(key))?.filter((one) => !this.isVoid(one)) ?? []
  }

  /** As `statedFor`, but with the void ones that go on removing labels. */
  effectiveFor(key: Uint8Array): readonly Revocation[] {
    return this.#ofLabels.get(hexOf(key))?.filter((one) => this.isEffective(one)) ?? []
  }

  /** Whether the delegate has used half of its room for revocations. */
  isHalfFull(issuer: Uint8Array): boolean {
    return this.#room.isHalfFull(issuer)
  }

  /** This delegate's void statements that go on removing labels. */
  markedOf(issuer: Uint8Array): Revocation[] {
    return this.signedBy(issuer).filter((one) => this.isVoid(one) && this.isEffective(one))
  }

  #forgetEffects({ scope, key }: RevocationFields): void {
    if (scope === 'labels') this.#labels.delete(hexOf(key))
    else this.#standing.delete(hexOf(key))
    // Ending an issuer changes what its statements about other keys do.
    if (scope !== 'labels' && this.#bySigner.has(hexOf(key)))
      for (const cache of [this.#labels, this.#standing]) cache.clear()
  }

  /** Whether the root named this statement when it ended its signer. */
  #isKept({ statement: { id, issuer } }: Signed): boolean {
    return this.#ofSigned.get(hexOf(issuer))?.some(({ kept }) => kept.has(hexOf(id))) ?? false
  }

  /** Whether it is in force, or is void but goes on removing labels. */
  isEffective(one: Revocation): boolean {
    return this.#endingsOf(one).every((ending) => !voids(ending, one) || marks([ending], one))
  }

  /**
   * The revocation that voids the statement, or by which another delegate has ended it. That delegate names a certificate by its id, but future
   * renewals by the member's key, since they still depend on the revoked issuer. One whose issuer did not know the revocation may be of a certificate that it never saw.
   */
  #endOf(signed: Signed, renewal?: Renewal): Revocation | undefined {
    const { delegation, statement } = signed
    if (delegation === undefined) return undefined
    const standing = this.#inForce(statement.issuer)
    return (
      this.#voidedBy(signed) ??
      standing.ofSignatures.find((one) => isLate(statement, one) || isSelfRevocation(one)) ??
      notKeeping(standing, statement.id, renewal)
    )
  }

  #voidedBy(signed: Signed): Revocation | undefined {
    return this.#endingsOf(signed).find((ending) => voids(ending, signed))?.by
  }

  #endingsOf({ statement, delegation }: Signed): readonly Ending[] {
    return (delegation && this.#ofSigned.get(hexOf(statement.issuer))) ?? []
  }

  /** Leaves out what is void, and a revocation of certificates whose signer has not also revoked the member. */
  #inForce(key: Uint8Array): Standing {
    const name = hexOf(key)
    const all = this.#ofMembers.get(name)
    if (all === undefined) return NONE
    const known = this.#standing.get(name)
    if (known !== undefined) return known
    const { member: asMember = [], certificates = [] } = Object.groupBy(
      all.filter((one) => !this.isVoid(one)),
      ({ statement }) => statement.scope,
    )
    const revokers = new Set(asMember.map(({ statement }) => hexOf(statement.issuer)))
    const [earliest] = asMember.filter((one) => one.delegation).sort((a, b) => a.statement.issued - b.statement.issued)
    const own = asMember.find(isSelfRevocation)
    const standing = {
      asMember,
      ofSignatures: asMember.filter((one) => one === earliest || one === own),
      ofCertificates: certificates.filter(({ statement }) => revokers.has(hexOf(statement.issuer))),
    }
    this.#standing.set(name, standing)
    return standing
  }
}

/** The first revocation of certificates that does not keep the statement with this id. */
function notKeeping(standing: Standing, id: Uint8Array, renewal: Renewal | undefined): Revocation | undefined {
  if (standing.ofCertificates.length === 0) return undefined
  standing.found ??= { signed: new WeakMap(), renewed: new WeakMap() }
  const found = standing.found[renewal === undefined ? 'signed' : 'renewed']
  const isKeptByKey = (one: Revocation) =>
    renewal?.heeds.some((mark) => sameBytes(mark, heedMark(one))) === true && isKept(one, renewal.key)
  if (!found.has(id))
    found.set(
      id,
      standing.ofCertificates.find((one) => !isKept(one, id) && !isKeptByKey(one)),
    )
  return found.get(id)
}

const NONE: Standing = { asMember: [], ofCertificates: [], ofSignatures: [] }

/** Whether it can void a delegate's statements. */
export function isEnding({ statement, delegation }: Revocation): boolean {
  return delegation === undefined && statement.scope !== 'labels' && statement.scope !== 'names'
}

type Marked = Pick<RevocationFields, 'key' | 'keeps'>
const heedMarks = new WeakMap<Marked, Uint8Array>()

/** Stands for a revocation of certificates in `heeds`. Unlike the id, it stays the same when the revocation is signed again. */
export function heedMark({ statement }: { statement: Marked }): Uint8Array {
  const { key, keeps = new Uint8Array() } = statement
  const mark =
    heedMarks.get(statement) ?? hash('sha256', Buffer.concat([Buffer.from('undernet/heeds/1\0'), key, keeps]), 'buffer')
  heedMarks.set(statement, mark)
  return mark
}

/** Ranks the copies of one revocation. The root's needs no delegation. */
export function delegatedAt({ delegation }: Revocation): number {
  return delegation?.issued ?? Number.POSITIVE_INFINITY
}

function signedOf({ issuer, issued, delegated }: Renewed, id: Uint8Array): Signed {
  return { statement: { id, issuer, issued }, delegation: { issued: delegated } }
}

/** Matches no statement, so it is never exempted. */
const NO_ID = new Uint8Array()

function listOf<T>(lists: Map<string, T[]>, key: Uint8Array): T[] {
  const name = hexOf(key)
  const list = lists.get(name) ?? []
  lists.set(name, list)
  return list
}

/** Newest first, with ties going to the highest id. */
function insert(list: Revocation[], added: Revocation): void {
  const isOlder = ({ statement: { issued, id } }: Revocation) =>
    (issued - added.statement.issued || Buffer.compare(id, added.statement.id)) < 0
  list.splice(firstIndex(list, isOlder), 0, added)
}

/** It ends all of the delegate's certificates, or dating it ahead would hide the delegate and leave it its rights. */
export function isSelfRevocation({ statement, delegation }: Revocation): boolean {
  return delegation !== undefined && statement.scope === 'member' && sameBytes(statement.key, statement.issuer)
}

/** Only for a delegate's revocation: the root's voids everything the key signed, except what it exempts. */
function isLate({ issued }: Signed['statement'], { statement, delegation }: Revocation): boolean {
  return delegation !== undefined && issued > statement.issued
}
