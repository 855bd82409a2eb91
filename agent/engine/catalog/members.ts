/**
 * The members of a closed network: a view of the member records, each of which carries its publisher's certificate.
 * Also publishes this node's own member record: at start, after a certificate renewal, and before the record expires.
 *
 * Records calls `admits` to decide whose records to keep. When a publisher's certificate or member record expires, or
 * its key or issuer is revoked, its records are dropped immediately and it no longer counts as a member.
 *
 * Among several member records for one key the highest rank wins, as usual. Preferring the newest certificate would
 * make the result depend on arrival order. Specification: protocols/records/spec.md.
 */

import { hexOf } from '../../../protocols/hex.ts'
import {
  type Chain,
  delegatesOf,
  type Member,
  type RevocationCheck,
} from '../../../protocols/membership/certificate.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { looksLikeId } from '../../../protocols/membership/words.ts'
import {
  isMemberKey,
  MEMBER_KIND,
  MEMBER_NAME,
  type MemberBody,
  memberBody,
  memberIn,
  rootProof,
} from '../../../protocols/records/member.ts'
import { ISSUED_AHEAD_MS_MAX, LEASE_MS_MAX, type SignedRecord } from '../../../protocols/records/record.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { peerIdOf, publisherOf } from '../credentials/keys/peer-id.ts'
import type { Issuing } from '../credentials/membership.ts'
import { PUBLISHERS_MAX } from './bounds.ts'
import type { Names } from './nodes.ts'
import type { Change, Records } from './records.ts'

/** Beyond this many members, only the root key's are added, so a delegate cannot hide those who can revoke it. */
export const DELEGATED_MEMBERS_MAX = 0.9 * PUBLISHERS_MAX
/** Sweep at least this often, since the clock may jump or the machine may sleep. A sweep is free if nothing has expired. */
const SWEEP_MS_MAX = 4_000
/** Certificates that expire close together are swept together. */
const SWEEP_MS_MIN = 250
/** Between the slices in which former members' records are dropped. */
const EXPEL_PAUSE_MS = 10

/** A member, as described by its certificate, but under its new name if it has been renamed. */
export type MemberView = Member & {
  readonly peerId: string
  /** Whether it offers to renew the certificates of others, and has the root key or a delegation for that. */
  readonly issues: boolean
  readonly hasRootKey: boolean
  /** False if the root key has taken `name` from it, and no valid certificate with a new one is known. */
  readonly hasName: boolean
  /** By its own account; its certificate is still valid. */
  readonly hasLeft: boolean
}

/** This node's own membership in the network. */
export type OwnMembership = {
  readonly network: Uint8Array
  /** This node's own certificate, replaced when it is renewed. */
  readonly chain: Chain
  readonly revocations: RevocationCheck
  /** Why this node is not currently a member. */
  fault(now?: number): unknown
  can(right: 'issue'): Issuing | undefined
  nameNow(named: Pick<Member, 'key' | 'name'>): string | undefined
  isDelegatedIssuer(key: Uint8Array): boolean
  onChange(listener: (what: 'revocations' | 'policy' | 'certificate' | 'rights') => void): () => void
}

export type MembersOptions = {
  records: Pick<Records, 'publisher' | 'now' | 'get' | 'list' | 'guard' | 'put' | 'expel' | 'addIndex' | 'onChange'>
  membership: OwnMembership
  /** Whether the member's name belongs to another key, whatever the records say. */
  isDecoy?: (member: Member) => boolean
  /** The certificate in a connected member's hello. Call `noteHello` when it changes. */
  presented?: (peerId: string) => Pick<Member, 'name' | 'issued'> | undefined
  log: Log
}

type Named = {
  all: ReadonlyMap<string, readonly MemberView[]>
  counts: ReadonlyMap<string, number>
  decoys: Map<string, boolean>
}

export class Members implements Names, Disposable {
  readonly #records: MembersOptions['records']
  readonly #membership: OwnMembership
  readonly #isDecoy: (member: Member) => boolean
  readonly #presented: NonNullable<MembersOptions['presented']>
  readonly #log: Log
  /** By the publisher's key in hexadecimal. */
  readonly #members = new Map<string, MemberView>()
  /** Members by name, how many still have each, and the answers of `isDecoy` so far; recomputed after a change, and at each sweep. */
  #named: Named | undefined
  /** Members whose hello had a newer name than their record, when listeners were last told. */
  readonly #outdated = new Set<string>()
  readonly #listeners = new Set<(peerIds: readonly string[]) => void>()
  /** Peers that joined, left or changed in the current transaction. */
  readonly #changed = new Set<string>()
  readonly #stop: (() => void)[]
  /** Records of former members may still be stored. */
  #isExpelDue = true
  #isLeaving = false
  #expelTimer: NodeJS.Timeout | undefined
  #timer: NodeJS.Timeout | undefined

  private constructor({
    records,
    membership,
    isDecoy = () => false,
    presented = () => undefined,
    log,
  }: MembersOptions) {
    this.#records = records
    this.#membership = membership
    this.#isDecoy = isDecoy
    this.#presented = presented
    this.#log = log
    this.#read()
    records.addIndex(
      (change) => this.#apply(change),
      () => this.#read(),
    )
    this.#stop = [
      records.onChange((changes) => this.#committed(changes)),
      membership.onChange((what) => {
        if (what === 'revocations') this.#revoked()
        else this.#publishOwn()
      }),
    ]
  }

  /** Drops the records of former members and publishes this node's member record. */
  static start(options: MembersOptions): Members {
    const members = new Members(options)
    members.sweep()
    return members
  }

  /** Leaves this node's member record in place: the certificate stays valid while the node is down. */
  [Symbol.dispose](): void {
    clearTimeout(this.#timer)
    clearTimeout(this.#expelTimer)
    for (const stop of this.#stop) stop()
    this.#listeners.clear()
  }

  /** Tells the members that this node is leaving the network. */
  announceLeaving(): void {
    this.#isLeaving = true
    this.#publishOwn()
  }

  /** For Records: whether a record is by a member, or makes its publisher one. */
  admits(record: SignedRecord): boolean {
    if (!isMemberKey(record)) return this.isMember(record.publisher)
    const member = this.#judge(record)
    if (member === undefined) return false
    const isDelegated = delegatesOf(member.chain).length > 0
    return !isDelegated || this.isMember(record.publisher) || this.#members.size < DELEGATED_MEMBERS_MAX
  }

  /** Whether records of this key count. */
  isMember(publisher: Uint8Array): boolean {
    return this.of(publisher) !== undefined
  }

  of(publisher: Uint8Array): MemberView | undefined {
    const member = this.#members.get(hexOf(publisher))
    return this.#isLive(member) ? member : undefined
  }

  /** Unordered. Includes this node while it is a member. */
  list(): MemberView[] {
    return [...this.#members.values()].filter((member) => this.#isLive(member))
  }

  get(peerId: string): MemberView | undefined {
    const publisher = publisherOf(peerId)
    return publisher && this.of(publisher)
  }

  /**
   * The name in the peer's certificate. Falls back to the peer id if the name looks like an id or is ambiguous, which
   * happens when two issuers assign it at the same time, or a delegate passes its own name on. Also if the member's
   * hello has a newer name, since commands go by that one.
   */
  nameOf(peerId: string): string | undefined {
    const member = this.get(peerId)
    if (member === undefined) return undefined
    if (this.#isOutdated(member) || !member.hasName) return peerId
    const { counts, decoys } = this.#names()
    if ((counts.get(member.name) ?? 0) > 1) return peerId
    if (!decoys.has(peerId)) decoys.set(peerId, this.#isDecoy(member))
    return !decoys.get(peerId) && !looksLikeId(member.name) ? member.name : peerId
  }

  /** Tells the listeners if a peer's hello, or its departure, has changed what it is called. */
  noteHello(peerId: string): void {
    if (this.#noteOutdated(peerId)) this.#post([peerId])
  }

  onRename(listener: (publisher: Uint8Array) => void): () => void {
    return this.onChange((peerIds) => {
      for (const publisher of peerIds.flatMap((peerId) => publisherOf(peerId) ?? [])) listener(publisher)
    })
  }

  /** Members with this name, newest certificate first. Normally there is only one. For a name that a user typed, see networks/member-named.ts. */
  byName(name: string): MemberView[] {
    return [...this.announcing(name)].filter(({ hasName }) => hasName).sort(compareCertificates)
  }

  /** Members that announce this name, even if the root key has taken it from them. A delegate can give it to thousands, so read only as many as needed. */
  announcing(name: string): IteratorObject<MemberView> {
    return (this.#names().all.get(name) ?? []).values().filter((member) => this.#isLive(member))
  }

  #names(): Named {
    this.#named ??= {
      all: Map.groupBy(this.#members.values(), ({ name }) => name),
      counts: countOf(this.list().flatMap((one) => (one.hasName ? one.name : []))),
      decoys: new Map(),
    }
    return this.#named
  }

  /** Reports peers that joined, left or changed. Also fires with an empty list when revocations change, which may readmit a peer. */
  onChange(listener: (peerIds: readonly string[]) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  /** Drops members with expired certificates and republishes this node's record if due. Also runs on a timer. */
  sweep(): void {
    clearTimeout(this.#timer)
    const now = this.#records.now()
    const out = this.#removeMembers((member) => member.notAfter <= now)
    const changed = [...out, ...this.#applyRenames()]
    if (changed.length > 0) this.#post(changed)
    this.#publishOwn()
    const nextEnd = this.#members
      .values()
      .reduce((least, { notAfter }) => Math.min(least, notAfter), now + SWEEP_MS_MAX)
    this.#timer = setTimeout(() => this.sweep(), Math.max(nextEnd - now, SWEEP_MS_MIN)).unref()
  }

  #revoked(): void {
    const { revocations } = this.#membership
    const out = this.#removeMembers((member) => revocations.faultOf(member) !== undefined)
    this.#post([...out, ...this.#applyRenames()])
  }

  /** Returns the peer ids of the members whose name has changed, and of those that shared it or do now. */
  #applyRenames(): string[] {
    const names = new Set<string>()
    for (const [hex, member] of this.#members) {
      const naming = this.#namingOf(member)
      if (naming.name === member.name && naming.hasName === member.hasName) continue
      names.add(member.name).add(naming.name)
      const record = this.#records.get(member.key, MEMBER_KIND, MEMBER_NAME)
      this.#members.set(hex, (record && this.#judge(record)) ?? { ...member, ...naming })
      this.#named = undefined
    }
    return names.size === 0 ? [] : this.list().flatMap(({ name, peerId }) => (names.has(name) ? peerId : []))
  }

  #namingOf({ key, chain }: Member): Pick<MemberView, 'name' | 'hasName'> {
    const { name } = chain.statement
    const present = this.#membership.nameNow({ key, name })
    return { name: present ?? name, hasName: present !== undefined }
  }

  /** Removes members from the view, drops their records and returns their peer ids. */
  #removeMembers(isOut: (member: MemberView) => boolean): string[] {
    const out = [...this.#members].filter(([, member]) => isOut(member))
    for (const [key] of out) this.#members.delete(key)
    this.#named = undefined
    if (out.length > 0 || this.#isExpelDue) this.#expel()
    const peerIds = out.map(([, { peerId }]) => peerId)
    if (peerIds.length > 0) this.#log.info({ peerIds }, 'members.expelled')
    return peerIds
  }

  #expel(): void {
    try {
      this.#isExpelDue = !this.#records.expel((publisher) => !this.isMember(publisher))
      clearTimeout(this.#expelTimer)
      if (this.#isExpelDue) this.#expelTimer = setTimeout(() => this.#expel(), EXPEL_PAUSE_MS).unref()
    } catch (error) {
      // Probably a full disk; the next sweep retries.
      this.#isExpelDue = true
      this.#log.warn({ reason: reasonOf(error) }, 'members.expel_failed')
    }
  }

  /** Rebuilds the view from the store. */
  #read(): void {
    this.#members.clear()
    this.#named = undefined
    this.#changed.clear()
    const add = (record: SignedRecord) => {
      const member = this.#judge(record)
      if (member) this.#members.set(hexOf(member.key), member)
    }
    this.#records.list(MEMBER_KIND, MEMBER_NAME).forEach(this.#records.guard(add))
  }

  /** Runs inside the change's transaction, so that later records in it are checked against the new state. */
  #apply(change: Change): void {
    if (!isMemberKey(change)) return
    const key = hexOf(change.publisher)
    const before = this.#members.get(key)
    const member = change.record && this.#judge(change.record)
    if (member) this.#members.set(key, member)
    else this.#members.delete(key)
    this.#named = undefined
    const isSame =
      before && member && before.issues === member.issues && sameBytes(before.chain.bytes, member.chain.bytes)
    if (!isSame && (before ?? member)) this.#changed.add(peerIdOf(change.publisher))
  }

  #committed(changes: readonly Change[]): void {
    // A publisher's records go with its member record. An expelled publisher has lost them already.
    if (changes.some((change) => isMemberKey(change) && !change.record && change.cause !== 'expelled')) this.#expel()
    if (this.#changed.size === 0) return
    const changed = [...this.#changed]
    this.#changed.clear()
    for (const peerId of changed) this.#noteOutdated(peerId)
    this.#post(changed)
  }

  #post(peerIds: readonly string[]): void {
    for (const listener of this.#listeners) listener(peerIds)
  }

  #isOutdated({ key, peerId, name, issued }: MemberView): boolean {
    const presented = this.#presented(peerId)
    if (presented === undefined || presented.issued <= issued) return false
    return (this.#membership.nameNow({ key, name: presented.name }) ?? name) !== name
  }

  /** Returns whether that has changed. */
  #noteOutdated(peerId: string): boolean {
    const member = this.get(peerId)
    if (member === undefined || !this.#isOutdated(member)) return this.#outdated.delete(peerId)
    const isNew = !this.#outdated.has(peerId)
    this.#outdated.add(peerId)
    return isNew
  }

  #isLive(member: MemberView | undefined): member is MemberView {
    return member !== undefined && member.notAfter > this.#records.now()
  }

  /** The member that a record describes; undefined if its chain is not currently valid. */
  #judge(record: SignedRecord): MemberView | undefined {
    const { network, revocations } = this.#membership
    const found = memberIn(record, { network, now: this.#records.now(), revocations })
    if (found === undefined) return undefined
    const { member, issues, hasRootKey, hasLeft } = found
    const membership = this.#membership
    return {
      ...member,
      ...this.#namingOf(member),
      peerId: peerIdOf(record.publisher),
      hasRootKey,
      hasLeft,
      // The delegation may arrive after the record, and end before it.
      get issues() {
        return issues && (hasRootKey || membership.isDelegatedIssuer(member.key))
      },
    }
  }

  /** Our own records are never dropped, so the stored one counts again once a fast clock has been corrected. */
  #restoreOwn(said: SignedRecord): void {
    const member = this.#members.has(hexOf(said.publisher)) ? undefined : this.#judge(said)
    if (!member) return
    this.#members.set(hexOf(said.publisher), member)
    this.#named = undefined
    this.#post([member.peerId])
  }

  /** Publishes this node's member record unless the current one is far from expiry. */
  #publishOwn(): void {
    const { chain } = this.#membership
    const { notAfter } = chain.statement
    const now = this.#records.now()
    try {
      if (notAfter <= now || this.#membership.fault(now) !== undefined) return
      const by = this.#isLeaving ? undefined : this.#membership.can('issue')
      const body: MemberBody = {
        v: 1,
        chain: chain.bytes,
        issues: by !== undefined,
        ...(by && by.delegation === undefined && { root: rootProof(chain, by.signer) }),
        ...(this.#isLeaving && { left: true }),
      }
      const said = this.#records.get(this.#records.publisher, MEMBER_KIND, MEMBER_NAME)
      if (said && isSaid(said, body) && !isDue(said, notAfter, now)) {
        this.#restoreOwn(said)
        return
      }
      const leaseMs = Math.min(notAfter - now, LEASE_MS_MAX)
      this.#records.put({ kind: MEMBER_KIND, name: MEMBER_NAME, body, leaseMs })
    } catch (error) {
      this.#log.warn({ reason: reasonOf(error) }, 'member.announce_failed')
    }
  }
}

function countOf(names: readonly string[]): Map<string, number> {
  return new Map([...Map.groupBy(names, (name) => name)].map(([name, all]) => [name, all.length]))
}

/** Newest first: by when it was issued, then by id. */
function compareCertificates(a: MemberView, b: MemberView): number {
  return b.issued - a.issued || Buffer.compare(b.chain.statement.id, a.chain.statement.id)
}

function isSaid({ body }: SignedRecord, { chain, issues, root, left }: MemberBody): boolean {
  const said = safeParseAs(memberBody, body).data
  if (said === undefined || (said.root === undefined) !== (root === undefined)) return false
  return said.issues === issues && said.left === left && sameBytes(said.chain, chain)
}

/** Whether the record expires soon and before the certificate, or was issued while our clock was ahead and so was never accepted. */
function isDue({ issued, expires }: SignedRecord, notAfter: number, now: number): boolean {
  return expires < Math.min(notAfter, now + LEASE_MS_MAX / 2) || issued > now + ISSUED_AHEAD_MS_MAX
}
