/**
 * Presents the host's connections as one link per peer. A peer has two only while a direct connection replaces a
 * relayed one: new streams use the direct one, and the relayed one closes once it is idle.
 */
import { once } from 'node:events'
import type { Connection, Libp2p, PeerId } from '@libp2p/interface'
import { withTimeout } from '../../base/abort.ts'
import { limitLeftover } from '../../linux/sockets/socket-buffers.ts'
import { hostIn, isOurs, rangeOf } from './addresses.ts'
import type { Gate } from './admission/gate.ts'
import { isDelivering, type Standing } from './limits/served-streams.ts'
import { type Holder, yielding } from './limits/yielding.ts'
import type { Liveness } from './liveness.ts'
import { transportOf } from './patches/connection.ts'
import { socketOf } from './patches/tcp.ts'
import { isRelayed, relayIn } from './relay/relay-transport.ts'

/**
 * Peers allowed in each direction, as a multiple of max_peers; the connection manager trims the surplus later. A
 * bootstrap node needs the headroom, because every new node connects to it first and leaves once it knows others.
 */
const EACH_WAY_FACTOR = 4
/** Unsent when a stranger's connection closes: enough for this node's last records. */
const LEFTOVER_BYTES_MAX = 32 * 1024
const EACH_WAY_MAX_LEAST = 100

/** How long a direct connection must last to count as stable; and a hole-punched one, which a NAT may still close. */
const PROVEN_MS = 10_000
const PUNCHED_PROVEN_MS = 30_000
/** A round trip, on a machine that has just found a new network or woken up. */
const ALIVE_MS = 1_500

/** libp2p gives streams half a second when it closes a connection gracefully. */
const CLOSING_MS_MAX = 1_000

/** The connection with a peer: the direct one, where there is one. */
export type Link = {
  readonly peerId: string
  /** The other end's address. */
  readonly address: string
  readonly direction: Connection['direction']
  /** Unix time. */
  readonly connectedMs: number
  /** Undefined until measured once. */
  readonly rttMs: number | undefined
  readonly path: 'direct' | 'punched' | 'relay'
  /** The relay's peer id. */
  readonly relay: string | undefined
  /** The remote address range, or the relay. */
  readonly group: string
  /**
   * Whether any stream other than background streams is open. One that a stranger has opened counts only while it
   * delivers content.
   */
  readonly busy: boolean
}

export type ConnectionsInit = {
  node: Pick<Libp2p, 'getConnections' | 'getPeers'>
  liveness: Pick<Liveness, 'rttMs' | 'isAlive' | 'activeMs'>
  /** Whether the connection was hole-punched. */
  isPunched: (connection: Connection) => boolean
  gate: Pick<Gate, 'isMember'>
  isBootstrap: (peerId: string) => boolean
  maxPeers: number
}

export class Connections {
  readonly #node: ConnectionsInit['node']
  readonly #liveness: ConnectionsInit['liveness']
  readonly #isPunched: ConnectionsInit['isPunched']
  readonly #gate: ConnectionsInit['gate']
  readonly #isBootstrap: ConnectionsInit['isBootstrap']
  readonly #eachWayMax: number
  /** Evicted connections, which report 'open' until their streams have closed. */
  readonly #leaving = new WeakSet<Connection>()

  constructor({ node, liveness, isPunched, gate, isBootstrap, maxPeers }: ConnectionsInit) {
    this.#node = node
    this.#liveness = liveness
    this.#isPunched = isPunched
    this.#gate = gate
    this.#isBootstrap = isBootstrap
    this.#eachWayMax = Math.max(EACH_WAY_MAX_LEAST, maxPeers * EACH_WAY_FACTOR)
  }

  /** The most direct open connection, if any. */
  open(peer: PeerId): Connection | undefined {
    const open = this.#node.getConnections(peer).filter(({ status }) => status === 'open')
    const direct = open.filter(({ remoteAddr }) => !isRelayed(remoteAddr))
    return direct.find((one) => !this.#isPunched(one)) ?? direct[0] ?? open[0]
  }

  isDirect(peer: PeerId): boolean {
    const open = this.open(peer)
    return open !== undefined && !isRelayed(open.remoteAddr)
  }

  /** One for each peer. */
  links(): Link[] {
    const best = this.#node.getPeers().map((peer) => this.open(peer))
    return best.flatMap((connection) => (connection === undefined ? [] : [this.#linkOf(connection)]))
  }

  /**
   * Call when a peer connects: evicts another of its direction if there are too many. Members and strangers are counted
   * separately, so strangers can never lock out a member. Dialled strangers count too, since they can bring a dial
   * about. Dialled members and bootstraps are left to the connection manager.
   */
  makeRoomFor(newcomer: Connection): void {
    const { direction } = newcomer
    const isMember = this.#gate.isMember(newcomer.remotePeer.toString())
    if (isMember && direction === 'outbound') return
    const socket = isMember ? undefined : socketOf(transportOf(newcomer))
    if (socket !== undefined) limitLeftover(socket, LEFTOVER_BYTES_MAX)
    const others = this.#node
      .getConnections()
      .filter(
        (one) => one !== newcomer && one.direction === direction && one.status === 'open' && !this.#leaving.has(one),
      )
      .filter(({ remotePeer }) => this.#gate.isMember(remotePeer.toString()) === isMember)
      .filter(({ remotePeer }) => direction === 'inbound' || !this.#isBootstrap(remotePeer.toString()))
    if (others.length < this.#eachWayMax) return
    const holders = others.map((connection) => this.#holderOf(connection))
    const leaving = yielding(holders, groupOf(newcomer))?.connection
    if (leaving === undefined) return
    this.#leaving.add(leaving)
    const signal = AbortSignal.timeout(CLOSING_MS_MAX)
    leaving.close({ signal }).catch((error: unknown) => leaving.abort(error as Error))
  }

  /** Closes idle relayed connections to peers that have a stable direct one. */
  dropSpare(): void {
    for (const connection of this.#node.getConnections()) {
      if (!isRelayed(connection.remoteAddr) || connection.status !== 'open' || isBusy(connection)) continue
      const direct = this.open(connection.remotePeer)
      if (direct === undefined || isRelayed(direct.remoteAddr)) continue
      const provenMs = this.#isPunched(direct) ? PUNCHED_PROVEN_MS : PROVEN_MS
      if (Date.now() - direct.timeline.open < provenMs) continue
      void connection.close().catch((error: unknown) => connection.abort(error as Error))
    }
  }

  /** Aborts connections that do not respond, or whose local address this machine no longer has. */
  dropDead(): void {
    for (const connection of this.#node.getConnections()) {
      const local = socketOf(transportOf(connection))?.localAddress
      if (local !== undefined && !isOurs(local)) {
        connection.abort(new Error(`this machine no longer has the address ${local}`))
        continue
      }
      void this.#liveness.isAlive(connection, ALIVE_MS).then((isAlive) => {
        if (!isAlive) connection.abort(new Error('no response after a network change'))
      })
    }
  }

  #isActive(connection: Connection): boolean {
    return this.#gate.isMember(connection.remotePeer.toString()) ? isBusy(connection) : isInUse(connection)
  }

  #holderOf(connection: Connection): Holder & { connection: Connection } {
    const openedMs = connection.timeline.open - performance.timeOrigin
    const activeMs = this.#isActive(connection)
      ? performance.now()
      : Math.max(openedMs, this.#liveness.activeMs(connection))
    return {
      connection,
      group: groupOf(connection),
      host: hostIn(connection.remoteAddr),
      activeMs,
    }
  }

  #linkOf(connection: Connection): Link {
    const relay = relayIn(connection.remoteAddr)
    return {
      peerId: connection.remotePeer.toString(),
      address: connection.remoteAddr.toString(),
      direction: connection.direction,
      connectedMs: connection.timeline.open,
      rttMs: this.#liveness.rttMs(connection),
      path: relay !== undefined ? 'relay' : this.#isPunched(connection) ? 'punched' : 'direct',
      relay,
      group: groupOf(connection),
      busy: this.#isActive(connection),
    }
  }
}

/** How a peer is counted for quotas: strangers by address range, members individually. */
export function standingOf(connection: Connection, gate: Pick<Gate, 'isMember'>): Standing {
  const peerId = connection.remotePeer.toString()
  const isMember = gate.isMember(peerId)
  if (isMember) return { isMember, group: peerId }
  return { isMember, group: groupOf(connection), host: hostIn(connection.remoteAddr) }
}

/** The key for sharing slots and time: the remote address range, or the relay. */
export function groupOf({ remoteAddr }: Connection): string {
  const host = hostIn(remoteAddr)
  return host === undefined ? (relayIn(remoteAddr) ?? '') : rangeOf(host)
}

/** Whether any stream other than background streams is open. */
export function isBusy(connection: Connection): boolean {
  return connection.streams.some(({ protocol }) => protocol !== '' && !isBackground(protocol))
}

/** Like `isBusy`, for a stranger, who can open streams and leave them silent. */
function isInUse({ streams }: Connection): boolean {
  return streams.some(
    (one) => isDelivering(one) || (one.direction === 'outbound' && one.protocol !== '' && !isBackground(one.protocol)),
  )
}

/** Housekeeping protocols. Within a network, their names are prefixed with the network protocol. */
function isBackground(protocol: string): boolean {
  return /^(\/undernet\/network\/1)?\/(meshsub|ipfs)\//.test(protocol) || protocol.startsWith('/undernet/kad/')
}

/** Whether opening a stream failed because the connection is closing. If so, waits until it has closed. */
export async function isGone(connection: Connection, cause: unknown, signal: AbortSignal): Promise<boolean> {
  if (connection.status !== 'open' && connection.status !== 'closing') return true
  // A connection still reports 'open' while its muxer closes gracefully.
  const isClosing =
    connection.status === 'closing' || (cause instanceof Error && cause.name === 'ConnectionClosedError')
  if (!isClosing) return false
  try {
    await once(connection, 'close', { signal: withTimeout(CLOSING_MS_MAX, signal) })
    return true
  } catch {
    return connection.status !== 'open' && !signal.aborted
  }
}
