/**
 * Enforces one connection per peer. Both sides may dial at once, or a restarted peer may dial while its old connection
 * still looks open. libp2p would keep both, and gossip breaks when one of them closes later. So the connection gater
 * checks each new connection before it becomes visible (between muxer and Connection). Both ends apply the same rules,
 * which always leave exactly one:
 *
 * 1. If there is no open connection to the peer, the new one is admitted.
 * 2. If the smaller peer id dialled the new one and the larger the open one, the new one replaces it. Neither end ever
 * refuses such a connection.
 * 3. If the same end dialled both, a new TCP connection replaces a recent QUIC one: that end raced both (dialler.ts)
 * and prefers TCP.
 * 4. Otherwise the open one stays if it responds within PROOF_MS. If not, the peer restarted or lost the link, and it
 * is replaced.
 *
 * A replaced connection is aborted, and all listeners are notified, before the new one opens.
 *
 * These hooks run after the hello (gate.ts), so a peer that was not admitted can neither replace a connection nor
 * trigger a liveness probe, nor take a place in the queue of the peer that it claims to be. A waiting connection's
 * input is left unread (patches/yamux.ts).
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { Connection, ConnectionGater, MultiaddrConnection, PeerId } from '@libp2p/interface'
import type { Log } from '../../../base/log.ts'
import { isRelayed } from '../relay/relay-transport.ts'
import { isQuic } from '../transports/quic.ts'

/** A live peer answers in a round trip; a link slower than this is not worth waiting for at connecting time. */
const PROOF_MS = 1_500
/** Per peer. An honest one dials a few addresses at once, while this node may be dialling it too. */
const WAITING_MAX = 8
/** For a verdict: enough for another connection's probe, and then its own. */
const WAIT_MS_MAX = 3_500
/** Simultaneous dials complete within this time of each other. */
const YOUNG_MS = 5_000
/** libp2p notifies its topologies (gossip, DHT) of a closed connection a few event loop turns later. */
const SETTLE_MS = 20
/** Name of the error that a dial fails with when its peer is connected already. */
const DUPLICATE = 'DuplicateConnection'

type Direction = Connection['direction']

/** What Admission needs to know of the host it guards; the host exists only after its gater. */
export type Guarded = {
  connections(peer: PeerId): Connection[]
  isAlive(connection: Connection, waitMs: number): Promise<boolean>
}

export class Admission {
  readonly #self: string
  readonly #log: Log
  /** The checks in progress for each peer id. Each waits for the one before it. */
  readonly #judging = new Map<string, Promise<boolean>[]>()
  #host: Guarded | undefined

  constructor(self: string, log: Log) {
    this.#self = self
    this.#log = log
  }

  guard(host: Guarded): void {
    this.#host = host
  }

  /** The hooks for libp2p's `connectionGater`. */
  gater(): Required<Pick<ConnectionGater, 'denyInboundUpgradedConnection' | 'denyOutboundUpgradedConnection'>> {
    return {
      denyInboundUpgradedConnection: async (peer, raw) => !(await this.#inTurn(peer, raw, 'inbound')),
      denyOutboundUpgradedConnection: async (peer, raw) => {
        if (await this.#inTurn(peer, raw, 'outbound')) return false
        throw duplicate(peer, raw)
      },
    }
  }

  async #inTurn(peer: PeerId, raw: MultiaddrConnection, direction: Direction): Promise<boolean> {
    const id = peer.toString()
    const queue = this.#judging.get(id) ?? []
    if (queue.length >= WAITING_MAX) return false
    const before = queue.at(-1)
    const deadline = setTimeout(() => raw.abort(new Error('waited too long behind other connections')), WAIT_MS_MAX)
    const verdict = (async () => {
      // The previous connection is registered a few microtasks after its verdict, so wait a full event loop turn.
      if (before !== undefined) await before.then(() => delay(0))
      return (await this.#judge(peer, raw, direction)) && raw.status === 'open'
    })()
    this.#judging.set(id, [...queue, verdict])
    try {
      return await verdict
    } finally {
      clearTimeout(deadline)
      setImmediate(() => this.#forget(id, verdict))
    }
  }

  #forget(id: string, verdict: Promise<boolean>): void {
    const rest = (this.#judging.get(id) ?? []).filter((one) => one !== verdict)
    if (rest.length > 0) this.#judging.set(id, rest)
    else this.#judging.delete(id)
  }

  async #judge(peer: PeerId, raw: MultiaddrConnection, direction: Direction): Promise<boolean> {
    const host = this.#host
    if (host === undefined || raw.status !== 'open') return false
    for (const open of host.connections(peer)) {
      if (open.status !== 'open') continue
      // A direct connection may join a relayed one until it has proven stable (connections.ts), but never the other way
      // round.
      if (isRelayed(open.remoteAddr) && !isRelayed(raw.remoteAddr)) continue
      const wins =
        isRelayed(open.remoteAddr) === isRelayed(raw.remoteAddr) &&
        (direction === open.direction
          ? isQuic(open.remoteAddr) && !isQuic(raw.remoteAddr) && Date.now() - open.timeline.open < YOUNG_MS
          : this.#isPrimary(peer, direction))
      if (!wins && (await host.isAlive(open, PROOF_MS))) {
        this.#log.debug({ peerId: peer.toString(), direction }, 'connection.duplicate')
        return false
      }
      this.#log.debug({ peerId: peer.toString(), direction }, 'connection.replaced')
      open.abort(new Error('replaced by a newer connection of the same peer'))
      await delay(SETTLE_MS)
    }
    return true
  }

  /** Whether a connection of this direction was dialled by the smaller of the two peer ids. */
  #isPrimary(peer: PeerId, direction: Direction): boolean {
    return isFirstToDial(this.#self, peer.toString()) === (direction === 'outbound')
  }
}

/** Whether `self` dials first when two peers discover each other at the same moment. */
export function isFirstToDial(self: string, peer: string): boolean {
  return self < peer
}

/** The peer that a failed dial turned out to be connected to already. */
export function duplicateOf(error: unknown): string | undefined {
  if (error instanceof AggregateError) return error.errors.map(duplicateOf).find((peer) => peer !== undefined)
  return error instanceof Error && error.name === DUPLICATE ? (error.cause as string) : undefined
}

function duplicate(peer: PeerId, raw: MultiaddrConnection): Error {
  const error = new Error(
    `already connected to ${peer.toString()}; refusing a second connection via ${raw.remoteAddr.toString()}`,
    {
      cause: peer.toString(),
    },
  )
  error.name = DUPLICATE
  return error
}
