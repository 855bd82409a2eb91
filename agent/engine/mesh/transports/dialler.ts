/**
 * Dials a peer directly: TCP first, then QUIC in parallel if TCP is slow or fails, like Happy Eyeballs. The losing
 * attempt is cancelled or refused as a duplicate (admission/duplicates.ts).
 *
 * On a path that silently drops large packets, TCP connects and then stalls, whereas QUIC finds a packet size that
 * passes. So QUIC goes first for a peer whose new TCP connections keep stalling.
 *
 * libp2p's dial queue is only for addresses that the user, a token or a member itself gave. All others are unverified,
 * and are dialled beside the queue, within a limit of their own (peering/dial-limit.ts). In the queue they would hold
 * its slots, and be merged with dials to the same peer.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Connection, Libp2p, PeerId } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { onAbort, untilAborted, withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { byReach, hostIn, peerIdIn, withPeer } from '../addresses.ts'
import { duplicateOf } from '../admission/duplicates.ts'
import { refusalIn } from '../admission/refusals.ts'
import { dialBeside } from '../patches/libp2p.ts'
import type { AddressClaims } from '../peering/address-claims.ts'
import { DialLimit } from '../peering/dial-limit.ts'
import { isRelayed } from '../relay/relay-transport.ts'
import { ADDRESSES_PER_PEER_MAX, DIAL_ADDRESS_MS_MAX, DIALS_MAX, type Services } from '../stack.ts'
import { isQuic } from './quic.ts'

/** For a dial whose caller set no narrower limit: several addresses, at DIAL_ADDRESS_MS each. */
const DIAL_MS_MAX = 10_000
/**
 * TCP is faster for bulk data and detects dead peers at once, so it gets a head start long enough for a transoceanic
 * handshake.
 */
const QUIC_AFTER_MS = 400
/** Head start for a member's own addresses, for the same reason. */
const UNVERIFIED_AFTER_MS = 400
/** Head start for known addresses. A lookup cannot wait for them to fail: a stranger may have named silent ones. */
const LOOKUP_AFTER_MS = 1_500
/** Dialled in parallel. */
const QUIC_ADDRESSES_MAX = 4
/** Peers exchange large packets as soon as they meet, so a later stall has another cause. */
const YOUNG_MS = 60_000
/** A single stall may be a pulled cable. */
const STALLS_MIN = 2
/** Paths change, so TCP gets another chance after this long. */
const STALLED_MS = 60 * 60_000
/** Peers whose stalls are remembered; the oldest stranger is evicted, or else the oldest member. */
const STALLED_MAX = 1_024
/** How long QUIC is tried alone for such a peer. */
const QUIC_FIRST_MS = 2_000

export type DiallerOptions = {
  node: Libp2p<Services>
  /** Whether this node can dial QUIC. */
  hasQuic: boolean
  isDirect: (peer: PeerId) => boolean
  addressClaims: Pick<AddressClaims, 'claims'>
  /**
   * The addresses that a member itself gave; undefined for a stranger. libp2p has none for a member that this node has
   * not met since its start.
   */
  announced: (peerId: string) => readonly Multiaddr[] | undefined
  log: Log
}

/** How to dial addresses one after another, and a single one beside that. Both resolve with the peer id. */
type Way = {
  series(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string>
  one(address: Multiaddr, signal: AbortSignal): Promise<string>
}

export class Dialler {
  readonly #options: DiallerOptions
  /** By peer id, with the performance.now() time of the last one. */
  readonly #stalls = new Map<string, { count: number; ms: number; isMember: boolean }>()
  /** Unverified addresses of members, and of peers that the user named, do not wait for those of strangers. */
  readonly #limits = { needed: new DialLimit(), others: new DialLimit() }
  /** Dials to unverified addresses that are under way, by address. */
  readonly #attempts = new Map<string, { done: Promise<string>; signal: AbortSignal }>()
  readonly #queued: Way = {
    series: async (addresses, signal) => String((await this.#options.node.dial([...addresses], { signal })).remotePeer),
    // The queue would merge this with the series.
    one: (address, signal) => this.#dialBeside(address, signal),
  }

  constructor(options: DiallerOptions) {
    this.#options = options
  }

  /** Dials one peer by trusted addresses, and resolves with its peer id, also when it was connected before. */
  dial(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string> {
    // Invented members can fill the queue with silent addresses.
    if (this.#options.node.getDialQueue().length >= DIALS_MAX) return this.dialUnqueued(addresses, signal)
    return this.#dial(addresses, this.#queued, withTimeout(DIAL_MS_MAX, signal))
  }

  /** Like `dial`, but neither waits for other dials nor delays them. The caller limits how many run. */
  dialUnqueued(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string> {
    const one: Way['one'] = (address, limited) => this.#dialBeside(address, withTimeout(DIAL_ADDRESS_MS_MAX, limited))
    return this.#dial(addresses, { one, series: inSeries(one) }, withTimeout(DIAL_MS_MAX, signal))
  }

  /**
   * Dials a member's own addresses first, then `heard` and whatever else was said of the peer. `isNeeded`: the user
   * named it.
   */
  async dialHeard(peer: PeerId, heard: readonly Multiaddr[], outer: AbortSignal, isNeeded = false): Promise<void> {
    const announced = this.#options.announced(peer.toString())
    const own = (announced ?? []).map((address) => withPeer(address, peer))
    const limit = isNeeded || announced !== undefined ? this.#limits.needed : this.#limits.others
    const limited = withTimeout(DIAL_MS_MAX, outer)
    const others = (signal: AbortSignal) => this.#dialClaims(peer, heard, own, limit, signal)
    if (own.length === 0) await others(limited)
    else await staggered((signal) => this.#dial(own, this.#queued, signal), others, UNVERIFIED_AFTER_MS, limited)
  }

  /** For the DHT's queries. Strangers steer them, so even a member's addresses count as unverified. */
  async dialQueried(peer: PeerId, signal: AbortSignal): Promise<void> {
    await this.#dialClaims(peer, await this.#stored(peer), [], this.#limits.others, withTimeout(DIAL_MS_MAX, signal))
  }

  /** Reports a connection that was aborted because it went silent. */
  noteStalled(
    { remotePeer, remoteAddr, timeline }: Pick<Connection, 'remotePeer' | 'remoteAddr' | 'timeline'>,
    isMember: boolean,
  ): void {
    if (isQuic(remoteAddr) || isRelayed(remoteAddr) || Date.now() - timeline.open > YOUNG_MS) return
    const peerId = remotePeer.toString()
    const count = this.#stallsOf(peerId) + 1
    this.#stalls.delete(peerId)
    this.#stalls.set(peerId, { count, ms: performance.now(), isMember })
    if (this.#stalls.size > STALLED_MAX) {
      const all = [...this.#stalls.keys()]
      this.#stalls.delete(all.find((one) => !this.#stalls.get(one)?.isMember) ?? all[0] ?? '')
    }
    if (count === STALLS_MIN)
      this.#options.log.info({ peerId, hint: 'the path may drop large packets' }, 'tcp.stalling')
  }

  /** The addresses that the peer gave or was last seen with, and soon beside them those that the DHT knows. */
  async dialKnown(peer: PeerId, signal: AbortSignal, isNeeded = false): Promise<void> {
    const { isDirect } = this.#options
    const known = async (limited: AbortSignal) => {
      await this.dialHeard(peer, await this.#stored(peer), limited, isNeeded)
      return peer.toString()
    }
    const lookedUp = async (limited: AbortSignal) => {
      await this.#dialByDht(peer, limited, isNeeded)
      if (isDirect(peer)) return peer.toString()
      throw new Error('the DHT knows no address that works')
    }
    try {
      await staggered(known, lookedUp, LOOKUP_AFTER_MS, signal)
    } catch (error) {
      signal.throwIfAborted()
      if (!isDirect(peer)) throw error
    }
  }

  /**
   * Dials over QUIC so that the peer observes our source address. The outcome is ignored, since it may be refused as a
   * duplicate.
   */
  async touch(peer: PeerId, host: string, signal: AbortSignal): Promise<void> {
    const { node, hasQuic, log } = this.#options
    if (!hasQuic) return
    const known = (await this.#stored(peer)).find((one) => isQuic(one) && hostIn(one) === host)
    if (known === undefined) return
    try {
      await dialBeside(node, withPeer(known, peer.toString()), signal)
    } catch (error) {
      log.debug({ peerId: peer.toString(), reason: reasonOf(error) }, 'quic.probe_ended')
    }
  }

  /** The peers that are dialled by QUIC first, members before strangers. */
  stalledPeers(): string[] {
    return [...this.#stalls]
      .sort(([, one], [, other]) => Number(other.isMember) - Number(one.isMember))
      .map(([peerId]) => peerId)
      .filter((peerId) => this.#stallsOf(peerId) >= STALLS_MIN)
  }

  #stallsOf(peerId = ''): number {
    const stalls = this.#stalls.get(peerId)
    return stalls !== undefined && performance.now() - stalls.ms < STALLED_MS ? stalls.count : 0
  }

  async #stored(peer: PeerId): Promise<Multiaddr[]> {
    const { peerStore } = this.#options.node
    return (await peerStore.has(peer)) ? (await peerStore.get(peer)).addresses.map(({ multiaddr }) => multiaddr) : []
  }

  /**
   * For a peer that moved. The first response may be false or out of date, so the lookup goes on until a dial succeeds.
   */
  async #dialByDht(peer: PeerId, signal: AbortSignal, isNeeded: boolean): Promise<void> {
    const { node, isDirect, log } = this.#options
    if (node.services.dht === undefined || isDirect(peer)) return
    const reached = new AbortController()
    const limited = withTimeout(DIAL_MS_MAX, AbortSignal.any([signal, reached.signal]))
    const onError = (error: unknown) => {
      if (!reached.signal.aborted) log.debug({ peerId: peer.toString(), reason: reasonOf(error) }, 'peer.dial_failed')
    }
    const dial = (heard: Multiaddr[]) =>
      this.dialHeard(peer, heard, limited, isNeeded).then(() => reached.abort(), onError)
    const dials = new Map<string, Promise<void>>()
    try {
      for await (const event of node.services.dht.findPeer(peer, { signal: limited, useCache: false })) {
        if (event.name !== 'FINAL_PEER') continue
        const claim = event.peer.multiaddrs.map(String).sort().join()
        if (!dials.has(claim)) dials.set(claim, dial(event.peer.multiaddrs))
      }
    } catch (error) {
      onError(error)
    }
    await Promise.all(dials.values())
  }

  /** Tries each source's addresses in parallel, so that none can hold up another's. */
  async #dialClaims(
    peer: PeerId,
    heard: readonly Multiaddr[],
    except: readonly Multiaddr[],
    limit: DialLimit,
    outer: AbortSignal,
  ): Promise<string> {
    const { node, addressClaims, hasQuic, isDirect } = this.#options
    if (peer.equals(node.peerId)) throw new Error('that is this node')
    if (isDirect(peer)) return peer.toString()
    const over = new AbortController()
    const signal = AbortSignal.any([outer, over.signal])
    const dials = addressClaims.claims(peer.toString(), heard).flatMap(({ addresses }) => {
      const left = addresses.filter((one) => (hasQuic || !isQuic(one)) && !except.some((own) => own.equals(one)))
      const one: Way['one'] = (address, limited) => this.#dialLimited(peer, address, limit, limited)
      return left.length === 0 ? [] : [this.#dial(left, { one, series: inSeries(one) }, signal)]
    })
    if (dials.length === 0) throw new Error('no address is known')
    try {
      return await firstOf(dials)
    } finally {
      over.abort()
    }
  }

  /** Shares a dial to the same address that is under way, since many sources name the same honest peer. */
  async #dialLimited(peer: PeerId, address: Multiaddr, limit: DialLimit, signal: AbortSignal): Promise<string> {
    const key = String(address)
    const attempt = async () => {
      if (this.#options.isDirect(peer)) return peer.toString()
      if (this.#attempts.has(key)) return undefined
      const done = this.#dialBeside(address, withTimeout(DIAL_ADDRESS_MS_MAX, signal))
      this.#attempts.set(key, { done, signal })
      return await done.finally(() => this.#attempts.delete(key))
    }
    for (;;) {
      const other = this.#attempts.get(key)
      try {
        const peerId = await (other ? untilAborted(other.done, signal) : limit.run(signal, attempt))
        if (peerId !== undefined) return peerId
      } catch (error) {
        // Take over if the other caller gave up.
        if (signal.aborted || !other?.signal.aborted) throw error
      }
    }
  }

  async #dial(addresses: readonly Multiaddr[], way: Way, signal: AbortSignal): Promise<string> {
    const { node, hasQuic } = this.#options
    const quic = hasQuic ? addresses.filter(isQuic) : []
    const others = addresses.filter((address) => !isQuic(address))
    const byQuic = (limited: AbortSignal) =>
      Promise.any(nearest(quic, QUIC_ADDRESSES_MAX).map((address) => way.one(address, limited)))
    try {
      if (quic.length === 0 || others.length === 0) return await way.series(addresses, signal)
      if (quic.some((address) => this.#stallsOf(peerIdIn(address)) >= STALLS_MIN)) {
        const peerId = await byQuic(withTimeout(QUIC_FIRST_MS, signal)).catch(() => undefined)
        if (peerId !== undefined) return peerId
      }
      return await staggered((limited) => way.series(others, limited), byQuic, QUIC_AFTER_MS, signal)
    } catch (error) {
      const peerId = duplicateOf(error)
      const isThere = peerId !== undefined && node.getPeers().some((peer) => peer.toString() === peerId)
      if (isThere) return peerId
      throw error
    }
  }

  async #dialBeside(address: Multiaddr, signal: AbortSignal): Promise<string> {
    const { node } = this.#options
    // A TCP socket is destroyed whenever its signal fires, even after the dial.
    const dialling = new AbortController()
    const listening = onAbort(signal, () => dialling.abort(signal.reason))
    const connection = await dialBeside(node, address, dialling.signal).finally(() => listening[Symbol.dispose]())
    // Remember the working address, as libp2p's own dial does.
    await node.peerStore.merge(connection.remotePeer, { multiaddrs: [connection.remoteAddr] })
    return connection.remotePeer.toString()
  }
}

type Dial = (signal: AbortSignal) => Promise<string>

/** Starts `second` when `first` has failed or had its head start, and cancels the loser. */
async function staggered(first: Dial, second: Dial, afterMs: number, outer: AbortSignal): Promise<string> {
  const over = new AbortController()
  const signal = AbortSignal.any([outer, over.signal])
  const leading = first(signal)
  const following = async () => {
    const won = await Promise.race([leading.catch(() => undefined), delay(afterMs, undefined, { signal, ref: false })])
    signal.throwIfAborted()
    return won ?? (await second(signal))
  }
  try {
    return await firstOf([leading, following()])
  } finally {
    over.abort()
  }
}

async function firstOf(dials: Promise<string>[]): Promise<string> {
  try {
    return await Promise.any(dials)
  } catch (error) {
    throw telling(error as AggregateError)
  }
}

/** Dials one address after another, as libp2p's queue does. */
function inSeries(one: Way['one']): Way['series'] {
  return async (addresses, signal) => {
    const errors: unknown[] = []
    for (const address of nearest(addresses, ADDRESSES_PER_PEER_MAX)) {
      try {
        return await one(address, signal)
      } catch (error) {
        errors.push(error)
        if (signal.aborted || duplicateOf(error) !== undefined) break
      }
    }
    throw telling(new AggregateError(errors))
  }
}

/** A refusal is more informative than a closed port. */
function telling(all: AggregateError): unknown {
  return refusalIn(all) ?? (duplicateOf(all) === undefined ? all.errors[0] : all)
}

function nearest(addresses: readonly Multiaddr[], count: number): Multiaddr[] {
  return addresses
    .map((multiaddr) => ({ multiaddr, isCertified: false }))
    .sort(byReach)
    .slice(0, count)
    .map(({ multiaddr }) => multiaddr)
}
