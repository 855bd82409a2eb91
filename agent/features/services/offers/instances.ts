/**
 * The service instances of one network: an in-memory view of its `service` records, from construction until disposed.
 *
 * An instance is visible while its publisher is a member, the policy lets it offer the service to this node, it takes no other member's
 * name, and its lease is valid. The lease is checked against both the record's expiry and the local time since receipt, so a dead node
 * disappears on time even if its clock was wrong.
 *
 * An instance whose node said goodbye or fell silent is not visible, but `away` for a while: its agent may only be restarting.
 */

import type { Member } from '../../../../protocols/membership/certificate.ts'
import type { Decision, Subject } from '../../../../protocols/membership/policy.ts'
import { isGoodName } from '../../../../protocols/membership/words.ts'
import {
  instanceCid,
  OFFERS_PER_NODE_MAX,
  SERVICE_KIND,
  type ServiceBody,
  serviceIn,
} from '../../../../protocols/service/service.ts'
import { Listeners } from '../../../base/listeners.ts'
import { every } from '../../../base/loop.ts'
import type { Members } from '../../../engine/catalog/members.ts'
import type { Change, Records } from '../../../engine/catalog/records.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { AWAY_MS_MAX, type Instance, isUsable } from '../services.ts'

/** Listeners may learn of an expired lease this late. Lookups are always exact. */
const SWEEP_MS = 1_000
/** A gap this long between two sweeps means that the agent was frozen, or the machine asleep. Afterwards, offers take at most as long to arrive again. */
const FROZEN_MS = 10_000
/** Beyond this, the publisher with the most loses its oldest. */
const AWAY_MAX = 1_000

export type InstancesOptions = {
  records: Pick<Records, 'list' | 'guard' | 'onChange' | 'now' | 'publisher'>
  members: Pick<Members, 'of' | 'nameOf' | 'announcing' | 'onChange'>
  membership: {
    readonly name: string
    readonly self: Subject
    decide(from: Subject, to: Subject, verb: string): Decision
    subjectOf(member: Member): Pick<Member, 'labels'>
    onChange(listener: () => void): () => void
  }
  /** See member-names.ts. */
  takesName: (member: Member, service: string) => boolean
  hasGrant: (member: Member, service: string) => boolean
  /** Undefined while the peer is not connected, or not measured. */
  rttMs: (peerId: string) => number | undefined
  /** A monotonic clock. */
  steadyMs?: () => number
}

type Known = {
  readonly publisher: Uint8Array
  readonly peerId: string
  /** Without the offer's unknown fields, which may be large. */
  readonly body: ServiceBody
  readonly id: string
  readonly expires: number
  readonly receivedMs: number
  readonly leaseMs: number
  /** False once `count` has found it forbidden, so that each such record is judged only once. */
  mayHaveGrant: boolean
}

export class Instances implements Disposable {
  readonly #options: InstancesOptions
  readonly #steadyMs: () => number
  /** By service, then by publisher (see keyOf). */
  readonly #known = new Map<string, Map<string, Known>>()
  /** How many of them each publisher has. */
  readonly #counts = new Map<string, number>()
  /** Caches whether a publisher may offer a service to this node. Cleared when the policy or the members change. */
  readonly #allowed = new Map<string, boolean>()
  /** The same for whether this node may connect. */
  #usable = new WeakMap<Known, boolean>()
  /** By publisher and service. */
  readonly #away = new Map<string, Known>()
  readonly #listeners = new Listeners()
  readonly #watchers = new Set<{ service: string; listener: () => void }>()
  readonly #stop: (() => void)[]
  #isNotifying = false
  /** By the wall clock, which alone runs on while the machine sleeps. */
  #sweptMs: number
  #wokeMs = Number.NEGATIVE_INFINITY

  constructor(options: InstancesOptions) {
    this.#options = options
    this.#steadyMs = options.steadyMs ?? (() => performance.now())
    const { records, members, membership } = options
    this.#sweptMs = records.now()
    const stored = records.list(SERVICE_KIND).filter(({ name }) => isGoodName(name))
    stored.forEach(records.guard((record) => this.#store({ ...record, record, cause: 'accepted' })))
    const sweeping = every(SWEEP_MS, () => this.#sweep())
    this.#stop = [
      records.onChange((changes) => {
        if (changes.map((change) => this.#apply(change)).includes(true)) this.#notify()
      }),
      members.onChange(() => this.#reevaluate()),
      membership.onChange(() => this.#reevaluate()),
      () => sweeping[Symbol.dispose](),
    ]
  }

  [Symbol.dispose](): void {
    for (const stop of this.#stop) stop()
    this.#wake()
  }

  /**
   * The number of instances that this node's lease allows for: those with a grant towards any member, so that others cannot lengthen it. A node that has
   * an offer without one counts all, or such offers would be renewed too often. A new grant counts from the instance's next renewal.
   */
  count(): number {
    const { members, records, hasGrant } = this.#options
    const counts = { all: 0, granted: 0 }
    let isOwnForbidden = false
    for (const [service, all] of this.#known)
      for (const known of all.values()) {
        const member = known.mayHaveGrant ? members.of(known.publisher) : undefined
        known.mayHaveGrant = member !== undefined && hasGrant(member, service)
        counts.all++
        if (known.mayHaveGrant) counts.granted++
        else isOwnForbidden ||= Buffer.compare(known.publisher, records.publisher) === 0
      }
    return isOwnForbidden ? counts.all : counts.granted
  }

  /** Whether offers may be missing only because this agent was not running when they were renewed. */
  get hasJustWoken(): boolean {
    return this.#options.records.now() - this.#sweptMs > FROZEN_MS || this.#steadyMs() - this.#wokeMs < FROZEN_MS
  }

  services(): string[] {
    return [...this.#known.keys()]
  }

  /** Unordered. With `node`, only those of the members that it may mean, at a cost that does not depend on how many others offer the service. */
  of(service: string, node?: string): Instance[] {
    const now = this.#options.records.now()
    const steadyMs = this.#steadyMs()
    return this.#knownOf(service, node).flatMap((known) => {
      const member = isExpired(known, now, steadyMs) ? undefined : this.#member(known)
      return member === undefined ? [] : [this.#view(known, member)]
    })
  }

  /** Instances that worked until their node went away, less than AWAY_MS_MAX ago. They count as draining. `node` is as for of(). */
  away(service: string, node?: string): Instance[] {
    const now = this.#options.records.now()
    const steadyMs = this.#steadyMs()
    const unswept = this.#knownOf(service, node).filter((known) => isExpired(known, now, steadyMs))
    const gone =
      node === undefined
        ? this.#away.values().filter(({ body }) => body.offer.service === service)
        : this.#keysOf(node).flatMap((key) => this.#away.get(`${key} ${service}`) ?? [])
    return [...unswept, ...gone].flatMap((known) => {
      const member = mayReturn(known, steadyMs) ? this.#member(known) : undefined
      return member === undefined ? [] : [{ ...this.#view(known, member), state: 'draining' as const }]
    })
  }

  /** The members that announce the service, whatever the policy says. */
  announcing(service: string): Member[] {
    const all = [...(this.#known.get(service)?.values() ?? [])]
    return all.flatMap(({ publisher }) => this.#options.members.of(publisher) ?? [])
  }

  /** Whether a member may offer a service to this node. */
  mayOffer(member: Member, service: string): boolean {
    const { membership, records, takesName } = this.#options
    // Also for this node's own, since another member may have started the app behind it.
    if (takesName(member, service)) return false
    const isOwn = Buffer.compare(member.key, records.publisher) === 0
    return isOwn || membership.decide(member, membership.self, `service:offer ${service}`).allowed
  }

  /** Calls the listener at any news of a service, including renewals, until disposed. */
  watch(service: string, listener: () => void): Disposable {
    const watcher = { service, listener }
    this.#watchers.add(watcher)
    return { [Symbol.dispose]: () => void this.#watchers.delete(watcher) }
  }

  /** Calls the listener soon after any visible change except a renewal, once per batch. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  #knownOf(service: string, node: string | undefined): Known[] {
    const all = this.#known.get(service)
    if (all === undefined) return []
    return node === undefined ? [...all.values()] : this.#keysOf(node).flatMap((key) => all.get(key) ?? [])
  }

  /** `node` is a peer id or a name. One bearer is enough: if a name has several, all go by their peer ids. */
  #keysOf(node: string): string[] {
    const bearer = this.#options.members.announcing(node).find(({ hasName }) => hasName)
    return [...new Set([node, bearer?.peerId ?? node].map(keyOf))]
  }

  /** Returns whether listeners need to know. */
  #apply(change: Change): boolean {
    const { kind, name, publisher } = change
    if (kind !== SERVICE_KIND || !isGoodName(name)) return false
    const isVisible = this.#isVisible(publisher, name)
    if (isVisible) this.#wake(name)
    return this.#store(change) && isVisible
  }

  /** Returns whether the instance or its state changed. */
  #store({ name, publisher, record, cause }: Change): boolean {
    const peerId = peerIdOf(publisher)
    const key = keyOf(peerId)
    const before = this.#known.get(name)?.get(key)
    const body = record === undefined || record.deleted ? undefined : serviceIn(record)
    if (record === undefined) return this.#drop(name, key, { isAway: cause === 'expired' })
    const wasAway = this.#away.delete(`${key} ${name}`)
    if (body === undefined) return this.#drop(name, key, { isAway: false }) || wasAway
    if (before === undefined && (this.#counts.get(key) ?? 0) >= OFFERS_PER_NODE_MAX) return false
    if (before === undefined) this.#count(key, 1)
    const { node, service, proto, port, labels, weight, since } = body.offer
    const id = instanceCid(body.offer).toString()
    const { issued, expires } = record
    const known: Known = {
      publisher,
      peerId,
      body: { ...body, offer: { node, service, proto, port, labels, weight, since } },
      id,
      expires,
      receivedMs: this.#steadyMs(),
      leaseMs: expires - issued,
      mayHaveGrant: true,
    }
    const all = this.#known.get(name) ?? new Map<string, Known>()
    this.#known.set(name, all)
    all.set(key, known)
    if (body.away) return this.#drop(name, key, { isAway: true })
    return before?.id !== id || before.body.state !== body.state
  }

  #count(publisher: string, change: number): void {
    const count = (this.#counts.get(publisher) ?? 0) + change
    if (count === 0) this.#counts.delete(publisher)
    else this.#counts.set(publisher, count)
  }

  #drop(service: string, key: string, { isAway }: { isAway: boolean }): boolean {
    const all = this.#known.get(service)
    const instance = all?.get(key)
    if (instance !== undefined) {
      this.#count(key, -1)
      if (isAway) this.#away.set(`${key} ${service}`, instance)
      if (this.#away.size > AWAY_MAX) this.#forgetAway(keyToForget(this.#away))
    }
    const wasThere = all?.delete(key) === true
    if (all?.size === 0) this.#known.delete(service)
    this.#allowed.delete(`${key} ${service}`)
    return wasThere
  }

  #forgetAway(key: string): void {
    const known = this.#away.get(key)
    if (known === undefined) return
    const { service } = known.body.offer
    const isVisible = this.#isVisible(known.publisher, service)
    this.#away.delete(key)
    this.#allowed.delete(key)
    if (!isVisible) return
    this.#wake(service)
    this.#notify()
  }

  /** Whether lookups show such an instance, or last did. Ask before dropping it. */
  #isVisible(publisher: Uint8Array, service: string): boolean {
    const cached = this.#allowed.get(`${keyOf(peerIdOf(publisher))} ${service}`)
    if (cached !== undefined) return cached
    const member = this.#options.members.of(publisher)
    return member !== undefined && this.mayOffer(member, service)
  }

  /** The publisher, if it is a member that may offer this service to this node. */
  #member({ publisher, peerId, body }: Known): Member | undefined {
    const member = this.#options.members.of(publisher)
    if (member === undefined) return undefined
    const { service } = body.offer
    const key = `${keyOf(peerId)} ${service}`
    const isAllowed = this.#allowed.get(key) ?? this.mayOffer(member, service)
    this.#allowed.set(key, isAllowed)
    return isAllowed ? member : undefined
  }

  #mayUse(known: Known, member: Member): boolean {
    const { membership, records } = this.#options
    const mayUse =
      this.#usable.get(known) ??
      (Buffer.compare(member.key, records.publisher) === 0 ||
        membership.decide(membership.self, member, `service:connect ${known.body.offer.service}`).allowed)
    this.#usable.set(known, mayUse)
    return mayUse
  }

  #view(known: Known, member: Member): Instance {
    const { peerId, body, id } = known
    const { zone } = this.#options.membership.subjectOf(member).labels
    const { service, proto, port, labels, weight } = body.offer
    const rttMs = this.#options.rttMs(peerId)
    return {
      id,
      network: this.#options.membership.name,
      service,
      peerId,
      node: this.#options.members.nameOf(peerId) ?? peerId,
      proto,
      port,
      labels,
      weight,
      state: body.state,
      ...(zone !== undefined && { zone }),
      ...(rttMs !== undefined && { rttMs }),
      ...(!this.#mayUse(known, member) && { isForbidden: true }),
    }
  }

  #reevaluate(): void {
    this.#allowed.clear()
    this.#usable = new WeakMap()
    this.#wake()
    this.#notify()
  }

  #sweep(): void {
    const now = this.#options.records.now()
    const steadyMs = this.#steadyMs()
    if (now - this.#sweptMs > FROZEN_MS) this.#wokeMs = steadyMs
    this.#sweptMs = now
    for (const [service, all] of this.#known) {
      for (const [key, known] of all) {
        if (!isExpired(known, now, steadyMs)) continue
        if (this.#isVisible(known.publisher, service)) this.#notify()
        this.#drop(service, key, { isAway: true })
      }
    }
    for (const [key, known] of this.#away) if (!mayReturn(known, steadyMs)) this.#forgetAway(key)
  }

  #wake(only?: string): void {
    for (const { service, listener } of this.#watchers) if (only === undefined || service === only) listener()
  }

  #notify(): void {
    if (this.#isNotifying) return
    this.#isNotifying = true
    queueMicrotask(() => {
      this.#isNotifying = false
      this.#listeners.emit()
    })
  }
}

/** Host names lose the case of a peer id. What remains is still far too long for anyone to find two keys that share it. */
function keyOf(peerId: string): string {
  return peerId.toLowerCase()
}

/** The oldest entry of the publisher that has the most, so that a member that floods the list displaces only its own. */
function keyToForget(entries: ReadonlyMap<string, Known>): string {
  const shares = new Map<string, { oldest: string; count: number }>()
  let largest = { oldest: '', count: 0 }
  for (const [key, { peerId }] of entries) {
    const share = shares.get(peerId) ?? { oldest: key, count: 0 }
    if (share.count++ === 0) shares.set(peerId, share)
    if (share.count > largest.count) largest = share
  }
  return largest.oldest
}

function mayReturn({ body, receivedMs }: Known, steadyMs: number): boolean {
  return (body.away === true || isUsable(body)) && steadyMs - receivedMs < AWAY_MS_MAX
}

function isExpired({ expires, receivedMs, leaseMs }: Known, now: number, steadyMs: number): boolean {
  return expires <= now || steadyMs - receivedMs > leaseMs
}
