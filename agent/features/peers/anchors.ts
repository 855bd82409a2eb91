/**
 * Keeps this node connected to a few members that are hard to invent: its anchors. Whoever has a delegation or a token can fill
 * all other connections, dials and the peer book with keys of its own, and so withhold its revocation.
 *
 * The root key's nodes come first, then delegates, then the members that depend on no delegate, then the rest. Among equals, those known longest
 * come first. The name is Bitcoin's (Heilman et al., "Eclipse Attacks on Bitcoin's Peer-to-Peer Network", 2015).
 *
 * Known gap: members that hold the best places, or hide the honest members' addresses, can delay a revocation. A
 * bootstrap prevents that.
 */

import { multiaddr } from '@multiformats/multiaddr'
import { delegatesOf } from '../../../protocols/membership/certificate.ts'
import { reasonOf } from '../../base/error.ts'
import { every } from '../../base/loop.ts'
import type { MemberView } from '../../engine/catalog/members.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { withPeer } from '../../engine/mesh/addresses.ts'
import type { Host } from '../../engine/mesh/host.ts'
import { redialMs } from '../../engine/mesh/peering/candidates.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { migrate, transaction } from '../../engine/state/database.ts'

const TICK_MS = 2_000
const DAY_MS = 24 * 3_600_000
/** More than are connected, since many are offline or behind a NAT. */
const REMEMBERED_MAX = 16
const CONNECTED = 3
/** Between failed dials. Revocations come from issuers. */
const RETRY_MS_MAX = { issuer: 30_000, other: 5 * 60_000 }
/** All members want the same issuers, which close surplus connections. Each short connection doubles the wait, up to this. */
const REST_MS_MAX = 10 * 60_000
/** Between checks of a connection. Whoever is on its path can keep it open while nothing crosses it. */
const PROBE_MS = 30_000
/** A member that was not online for this long gives way to its equals, and a former member is forgotten. */
const ABSENT_DAYS_MAX = 30
const TIER = { root: 0, delegate: 1, independent: 2, dependent: 3 }

const SCHEMA = [
  `CREATE TABLE anchors (
     peer_id TEXT PRIMARY KEY,
     addresses TEXT NOT NULL,
     tier INTEGER NOT NULL,
     seen_day INTEGER NOT NULL
   ) STRICT;`,
]

/** `addresses` is a JSON array. */
type Anchor = { peer_id: string; addresses: string; tier: number; seen_day: number }
/** Times are from performance.now(). `dueMs` is for the next dial or probe, and infinite during a dial. */
type Attempts = { failures: number; losses: number; dueMs: number; connectedMs: number | undefined }

export type AnchorHost = Pick<Host, 'dialUnqueued' | 'reach' | 'isConnected'>

export class Anchors implements Disposable {
  readonly #network: ClosedNetwork
  readonly #host: AnchorHost
  readonly #attempts = new Map<string, Attempts>()
  readonly #ticking: Disposable
  /** Known longest first. */
  #known: Anchor[]
  #saved: string
  #kept: string[] = []

  constructor(network: ClosedNetwork, host: AnchorHost) {
    this.#network = network
    this.#host = host
    migrate(network.db, 'anchors', SCHEMA)
    this.#known = network.db.prepare('SELECT * FROM anchors ORDER BY rowid').all() as Anchor[]
    this.#saved = JSON.stringify(this.#known)
    this.#ticking = every(TICK_MS, (signal) => this.#tick(signal))
  }

  /** Whether the connection to this peer must not be closed as surplus. */
  keeps(peerId: string): boolean {
    return this.#kept.includes(peerId) && this.#host.isConnected(peerId)
  }

  [Symbol.dispose](): void {
    this.#ticking[Symbol.dispose]()
  }

  #tick(signal: AbortSignal): void {
    const best = this.#choose()
    this.#save()
    for (const peerId of this.#attempts.keys())
      if (!best.some(({ peer_id }) => peer_id === peerId)) this.#attempts.delete(peerId)
    this.#kept = []
    const due: { anchor: Anchor; attempts: Attempts }[] = []
    for (const anchor of best) {
      if (this.#kept.length === CONNECTED) break
      if (this.#network.memberOf(anchor.peer_id) !== undefined) this.#kept.push(anchor.peer_id)
      const attempts = this.#attemptsOf(anchor)
      if (attempts.dueMs > performance.now()) continue
      if (attempts.connectedMs === undefined) due.push({ anchor, attempts })
      else {
        attempts.dueMs = performance.now() + PROBE_MS
        void this.#network.probe(anchor.peer_id)
      }
    }
    // The others may be invented, and replaced at any rate.
    const [other] = due.filter(({ anchor }) => !isIssuer(anchor)).sort((a, b) => a.attempts.dueMs - b.attempts.dueMs)
    for (const one of due) if (isIssuer(one.anchor) || one === other) void this.#dial(one.anchor, one.attempts, signal)
  }

  /** Updates the list from the members that are online, and returns it best first. */
  #choose(): Anchor[] {
    const { members, nodes, self } = this.#network
    const today = Math.floor(Date.now() / DAY_MS)
    const isAbsent = ({ seen_day }: Anchor) => today - seen_day > ABSENT_DAYS_MAX
    const all = new Map(this.#known.filter((one) => !this.#isOut(one, isAbsent(one))).map((one) => [one.peer_id, one]))
    const delegates = this.#delegates()
    const listed = members.list()
    // Start anywhere, so that new nodes do not all choose the same.
    listed.push(...listed.splice(0, Math.random() * listed.length))
    for (const member of listed) {
      const node = nodes.get(member.peerId)
      if (node === undefined || member.peerId === self || member.hasLeft) continue
      const addresses = JSON.stringify(node.addresses)
      const tier = tierOf(member, delegates.has(member.peerId), all.get(member.peerId))
      all.set(member.peerId, { peer_id: member.peerId, addresses, tier, seen_day: today })
    }
    const best = [...all.values()]
      .sort((a, b) => a.tier - b.tier || Number(isAbsent(a)) - Number(isAbsent(b)))
      .slice(0, REMEMBERED_MAX)
    this.#known = [...all.values()].filter((one) => best.includes(one))
    return best
  }

  /** Peer ids. */
  #delegates(): Set<string> {
    const { membership } = this.#network
    const now = Date.now()
    const valid = membership
      .delegations()
      .filter(
        (one) => one.notAfter > now && !one.may.includes('none') && !membership.revocations.endsDelegation(one, now),
      )
    return new Set(valid.map(({ subject }) => peerIdOf(subject)))
  }

  /** A thief may revoke members to isolate this node. So they stay for a while, unless the root key agrees or a delegate may have invented them. */
  #isOut({ peer_id, tier }: Anchor, isAbsent: boolean): boolean {
    const { members, membership } = this.#network
    const key = publisherOf(peer_id)
    if (key === undefined) return true
    const member = members.of(key)
    if (member !== undefined) return member.hasLeft
    if (isAbsent || tier === TIER.dependent) return true
    return membership.revocations.asMember(key).some(({ delegation }) => delegation === undefined)
  }

  #save(): void {
    const { db, log } = this.#network
    const text = JSON.stringify(this.#known)
    if (text === this.#saved) return
    try {
      transaction(db, () => {
        db.exec('DELETE FROM anchors')
        const insert = db.prepare('INSERT INTO anchors VALUES ($peer_id, $addresses, $tier, $seen_day)')
        for (const anchor of this.#known) insert.run(anchor)
      })
      this.#saved = text
    } catch (error) {
      // The disk is full.
      log.debug({ reason: reasonOf(error) }, 'anchors.save_failed')
    }
  }

  /** Brought up to date with the state of the connection. */
  #attemptsOf(anchor: Anchor): Attempts {
    const now = performance.now()
    // The connection manager goes first, so that both do not dial at once.
    const fresh = { failures: 0, losses: 0, dueMs: now + TICK_MS, connectedMs: undefined }
    const attempts: Attempts = this.#attempts.get(anchor.peer_id) ?? fresh
    this.#attempts.set(anchor.peer_id, attempts)
    if (this.#host.isConnected(anchor.peer_id)) {
      if (attempts.connectedMs === undefined) attempts.dueMs = now + PROBE_MS
      attempts.connectedMs ??= now
      attempts.failures = 0
    } else if (attempts.connectedMs !== undefined) {
      attempts.losses = now - attempts.connectedMs > REST_MS_MAX ? 1 : attempts.losses + 1
      attempts.connectedMs = undefined
      attempts.dueMs = now + redialMs(attempts.losses, REST_MS_MAX, Math.random)
    }
    return attempts
  }

  /** Never rejects. It counts as a failure until a tick finds the connection open. */
  async #dial(anchor: Anchor, attempts: Attempts, signal: AbortSignal): Promise<void> {
    const { peer_id: peerId, addresses } = anchor
    attempts.dueMs = Number.POSITIVE_INFINITY
    try {
      const parsed = (JSON.parse(addresses) as string[]).map((one) => withPeer(multiaddr(one), peerId))
      const direct = this.#host.dialUnqueued(parsed, signal)
      // Relays are dialled in the shared queue, which invented members must not fill.
      await (isIssuer(anchor) ? direct.catch(() => this.#host.reach(peerId, [], signal)) : direct)
    } catch (error) {
      this.#network.log.debug({ peerId, reason: reasonOf(error) }, 'dial.failed')
    }
    const maxMs = RETRY_MS_MAX[isIssuer(anchor) ? 'issuer' : 'other']
    attempts.dueMs = performance.now() + redialMs(++attempts.failures, maxMs, Math.random)
  }
}

function isIssuer({ tier }: Anchor): boolean {
  return tier <= TIER.delegate
}

function tierOf({ hasRootKey, chain }: MemberView, isDelegate: boolean, before: Anchor | undefined): number {
  if (hasRootKey) return TIER.root
  if (isDelegate) return TIER.delegate
  // A delegate must not demote a member by replacing its certificate.
  return delegatesOf(chain).length === 0 || (before && before.tier < TIER.dependent) ? TIER.independent : TIER.dependent
}
