/**
 * Dials a peer directly: TCP first, then QUIC in parallel if TCP is slow or fails, like Happy Eyeballs. The losing attempt is cancelled or refused as a
 * duplicate (admission/duplicates.ts).
 *
 * On a path that silently drops large packets, TCP connects and then stalls, whereas QUIC finds a packet size that passes. So QUIC goes first for a peer
 * whose new TCP connections keep stalling.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Connection, Libp2p, PeerId } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { withTimeout } from '../../abort.ts'
import { reasonOf } from '../../error.ts'
import type { Log } from '../../log.ts'
import { byReach, hostIn, peerIdIn, withPeer } from '../addresses.ts'
import { duplicateOf } from '../admission/duplicates.ts'
import { refusalIn } from '../admission/refusals.ts'
import { isRelayed } from '../relay/relay-transport.ts'
import { dialBeside, type Services } from '../stack.ts'
import { isQuic } from './quic.ts'

/** For a dial whose caller set no narrower limit: several addresses, at DIAL_ADDRESS_MS each. */
const DIAL_MS_MAX = 10_000
/** TCP is faster for bulk data and detects dead peers at once, so it gets a head start long enough for a transoceanic handshake. */
const QUIC_AFTER_MS = 400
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
  /** The addresses that a peer itself gave. libp2p has none for a member that this node has not met since its start. */
  announced: (peerId: string) => readonly Multiaddr[]
  log: Log
}

export class Dialler {
  readonly #options: DiallerOptions
  /** By peer id, with the performance.now() time of the last one. */
  readonly #stalls = new Map<string, { count: number; ms: number; isMember: boolean }>()

  constructor(options: DiallerOptions) {
    this.#options = options
  }

  /** Dials one peer by its addresses, and resolves with its peer id, also when it was connected before. */
  async dial(addresses: readonly Multiaddr[], outer: AbortSignal): Promise<string> {
    const { node, hasQuic } = this.#options
    const signal = withTimeout(DIAL_MS_MAX, outer)
    const quic = hasQuic ? addresses.filter(isQuic) : []
    const others = addresses.filter((address) => !isQuic(address))
    try {
      if (quic.length > 0 && others.length > 0) return await this.#race(others, quic, signal)
      const connection = await node.dial([...addresses], { signal })
      return connection.remotePeer.toString()
    } catch (error) {
      const peerId = duplicateOf(error)
      const isThere = peerId !== undefined && node.getPeers().some((peer) => peer.toString() === peerId)
      if (isThere) return peerId
      throw error
    }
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

  /** The addresses that the peer gave or was last seen with, then those that the DHT knows. */
  async dialKnown(peer: PeerId, signal: AbortSignal): Promise<void> {
    const { node, isDirect, announced } = this.#options
    const limited = withTimeout(DIAL_MS_MAX, signal)
    try {
      const isKnown = await node.peerStore.has(peer)
      const seen = isKnown ? (await node.peerStore.get(peer)).addresses.map(({ multiaddr }) => multiaddr) : []
      const given = announced(peer.toString())
      const named = [...given, ...seen].map((address) => withPeer(address, peer.toString()))
      if (given.length > 0 || seen.some(isQuic))
        await this.dial([...new Map(named.map((address) => [String(address), address])).values()], limited)
      else await node.dial(peer, { signal: limited })
    } catch (error) {
      signal.throwIfAborted()
      await this.#dialByDht(peer, signal)
      if (!isDirect(peer)) throw error
    }
  }

  /** Dials over QUIC so that the peer observes our source address. The outcome is ignored, since it may be refused as a duplicate. */
  async touch(peer: PeerId, host: string, signal: AbortSignal): Promise<void> {
    const { node, hasQuic, log } = this.#options
    if (!hasQuic || !(await node.peerStore.has(peer))) return
    const { addresses } = await node.peerStore.get(peer)
    const known = addresses.map(({ multiaddr }) => multiaddr).find((one) => isQuic(one) && hostIn(one) === host)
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

  /** For a peer that moved. */
  async #dialByDht(peer: PeerId, signal: AbortSignal): Promise<void> {
    const { node, isDirect, log } = this.#options
    if (node.services.dht === undefined || isDirect(peer)) return
    const limited = withTimeout(DIAL_MS_MAX, signal)
    try {
      const { multiaddrs } = await node.peerRouting.findPeer(peer, { signal: limited, useCache: false })
      await this.dial(
        multiaddrs.map((address) => withPeer(address, peer.toString())),
        limited,
      )
    } catch (error) {
      log.debug({ peerId: peer.toString(), reason: reasonOf(error) }, 'peer.dial_failed')
    }
  }

  async #race(others: readonly Multiaddr[], quic: readonly Multiaddr[], outer: AbortSignal): Promise<string> {
    const { node } = this.#options
    if (quic.some((address) => this.#stallsOf(peerIdIn(address)) >= STALLS_MIN)) {
      const peerId = await this.#dialQuic(quic, withTimeout(QUIC_FIRST_MS, outer)).catch(() => undefined)
      if (peerId !== undefined) return peerId
    }
    const over = new AbortController()
    const signal = AbortSignal.any([outer, over.signal])
    const first = node.dial([...others], { signal }).then(({ remotePeer }) => remotePeer.toString())
    const second = async () => {
      await Promise.race([first.catch(() => undefined), delay(QUIC_AFTER_MS, undefined, { signal, ref: false })])
      signal.throwIfAborted()
      return await this.#dialQuic(quic, signal)
    }
    try {
      return await Promise.any([first, second()])
    } catch (error) {
      // A refusal is more informative than a closed port.
      throw refusalIn(error) ?? (duplicateOf(error) === undefined ? (error as AggregateError).errors[0] : error)
    } finally {
      over.abort()
      first.catch(() => undefined)
    }
  }

  /** Bypasses libp2p's dial queue, which would merge this with the TCP dial. */
  async #dialQuic(addresses: readonly Multiaddr[], signal: AbortSignal): Promise<string> {
    const { node } = this.#options
    const sort = byReach()
    const sorted = addresses
      .map((multiaddr) => ({ multiaddr, isCertified: false }))
      .sort(sort)
      .slice(0, QUIC_ADDRESSES_MAX)
    const dialled = sorted.map(async ({ multiaddr }) => {
      const connection = await dialBeside(node, multiaddr, signal)
      // Remember the working address, as libp2p's own dial does.
      await node.peerStore.merge(connection.remotePeer, { multiaddrs: [connection.remoteAddr] })
      return connection.remotePeer.toString()
    })
    return await Promise.any(dialled)
  }
}
