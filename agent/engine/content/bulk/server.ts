/**
 * Accepts bulk connections (protocols/lane/spec.md), from start() until disposed. It issues keys on control streams,
 * accepts TLS connections that use them and hands those to the piece server. A bulk connection closes with its control
 * stream. At their limits, strangers make room for each other as they do with streams (mesh/limits/served-streams.ts).
 *
 * Clients with a missing, used or expired offer are dropped during the handshake, or before it if no offer is pending.
 * This is logged at debug, because anyone can connect.
 */

import { constants, randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { createServer, type Server, type Socket } from 'node:net'
import type { TLSSocket, Server as TlsServer } from 'node:tls'
import type { Stream } from '@libp2p/interface'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { WireError } from '../../../../protocols/error.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import {
  answerLanes,
  identityOf,
  LANE_BYTES_MAX,
  LANE_GROUP,
  LANE_PROTOCOL,
  LANE_SUITES,
  type LaneOffers,
  type LaneRefusal,
  type LaneRequest,
  OFFER_MS_MAX,
} from '../../../../protocols/lane/lane.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { socketBelow } from '../../../base/node-internals.ts'
import { limitLeftover } from '../../../linux/sockets/socket-buffers.ts'
import { rangeOf } from '../../mesh/addresses.ts'
import { leavingFor, reportedActivity, type Standing } from '../../mesh/limits/served-streams.ts'
import { type Holder, yielding } from '../../mesh/limits/yielding.ts'
import { Deadline } from '../fetch/deadline.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { PieceServer, PieceServerInit } from '../serve/server.ts'
import { BulkFrames } from './frames.ts'
import { HELLO_BYTES_MAX, MeteredSocket, onOverhead } from './metered-socket.ts'

/** Offers plus connections per peer: two in use, and two opening while those close. */
const CONNECTIONS_PER_PEER_MAX = 4
/**
 * Offers plus connections, for members and strangers separately. Each holds a few pieces in memory. Refused peers use
 * streams.
 */
const CONNECTIONS_MAX = 64
/** The share of strangers in one address range. */
const CONNECTIONS_PER_RANGE_MAX = 16
/**
 * Pending handshakes, for those that are expected from members and the others separately; beyond this, one is evicted
 * (mesh/limits/yielding.ts).
 */
const HANDSHAKES_MAX = 32
const HANDSHAKE_MS_MAX = 5_000
/** Unsent when a connection closes: enough for a last error. */
const LEFTOVER_BYTES_MAX = 4 * 1024
/** Idle timeout for a control stream without connections or offers. */
const QUIET_MS_MAX = 60_000
/** A second one is for a peer that opens one while the other is being closed. */
const CONTROL_STREAMS_PER_PEER_MAX = 2
/** A port may be free on one address and taken on the next. */
const PORT_TRIES_MAX = 5
/** Members remembered for their TLS overhead. With more, all members are metered. */
const WASTEFUL_MAX = 64
/** Address ranges that are metered because an oversized handshake came from there, and for how long. */
const NOISY = { max: 1_024, forMs: 10 * 60_000 }

export type BulkServerInit = {
  streams: PieceServerInit['streams']
  pieces: Pick<PieceServer, 'mayGive' | 'serveBulk'>
  /** Whether the peer shares a closed network with this node. */
  isMember: (peerId: string) => boolean
  /** The peer's IP address, unless it is relayed. */
  hostOf?: (peerId: string) => string | undefined
  /** Resolves when more of the peer's input may be processed, so that its cost is charged as it is on streams. */
  turn?: (peerId: string, costMs?: number) => Promise<void>
  /**
   * Calls `begin` in a turn of the strangers' time, and charges for a handshake. Returns a function that cancels it.
   */
  handshake?: (begin: () => void) => () => void
  /** Hosts to listen on. */
  hosts: readonly string[]
  port: number
  log: Log
  /** For tests. */
  offerMs?: number
}

/**
 * The stream on which a peer's bulk connections were offered. `sockets` has the time at which each was opened or last
 * sent a piece.
 */
type ControlStream = {
  peerId: string
  deadline: Deadline
  sockets: Map<TLSSocket, number>
  isOver: boolean
  onActive(): void
}
type Offer = {
  key: Buffer
  control: ControlStream
  madeMs: number
  untilMs: number
  /** Keeps the control stream in memory, so it must end with the offer. */
  expiry: NodeJS.Timeout
  /**
   * A member's address range, until a connection comes from there. That one is not metered, and does not wait behind
   * strangers.
   */
  expected: string | undefined
  /** Looked up once, since every new connection reads these for all offers, and nobody is charged for that. */
  host: string | undefined
  isMember: boolean
}
/** An offer or a connection, as the quotas see it. */
type Slot = Holder & { peerId: string; evict(): void }

export class BulkServer implements AsyncDisposable {
  readonly #init: BulkServerInit
  readonly #servers: Server[] = []
  readonly #offers = new Map<string, Offer>()
  /** The control stream whose offer each handshake used. */
  readonly #used = new WeakMap<TLSSocket, ControlStream>()
  readonly #controlStreams = new Set<ControlStream>()
  readonly #handshakes = new Map<Socket, Holder & { socket: Socket; isExpected: boolean }>()
  readonly #wasteful = new Set<string>()
  /** By address range, until when. */
  readonly #noisy = new BoundedMap<string, number>(NOISY.max)
  readonly #stopping = new AbortController()
  readonly #serving = new Set<Promise<void>>()
  #tls: TlsServer | undefined
  #port = 0
  #sentBytes = 0

  /** Resolves once listening; undefined if no address is usable. */
  static async start(init: BulkServerInit): Promise<BulkServer | undefined> {
    const server = new BulkServer(init)
    if (!(await server.#listen())) return undefined
    await init.streams.handle(LANE_PROTOCOL, (stream, peerId) => server.#accept(stream, peerId), {
      maxInboundStreams: CONTROL_STREAMS_PER_PEER_MAX,
    })
    return server
  }

  private constructor(init: BulkServerInit) {
    this.#init = init
  }

  get port(): number {
    return this.#port
  }

  /** Number of open connections. */
  get size(): number {
    return this.#serving.size
  }

  /** Unused offers, handshakes that have used one, and open connections. */
  get pendingCount(): number {
    return this.#slots().length
  }

  /** Bytes sent since start. */
  get sentBytes(): number {
    return this.#sentBytes
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#init.streams.unhandle(LANE_PROTOCOL)
    this.#stopping.abort(new WireError('closed', 'this node is stopping'))
    for (const control of this.#controlStreams) this.#cut(control)
    for (const socket of this.#handshakes.keys()) socket.destroy()
    for (const server of this.#servers) server.close()
    await Promise.all(this.#serving)
  }

  /** Uses one port for all addresses: the configured one or, if that is taken, an ephemeral one. */
  async #listen(): Promise<boolean> {
    const { hosts, port, log } = this.#init
    for (let tries = 0; tries < PORT_TRIES_MAX; tries++) {
      const taken = await this.#listenOn(hosts, tries === 0 ? port : 0)
      if (!taken) break
      if (tries === 0 && port !== 0) log.warn({ port }, 'bulk.port_taken')
      this.#port = 0
    }
    if (this.#servers.length > 0) log.info({ port: this.#port }, 'bulk.listening')
    else if (hosts.length > 0) log.warn({ port }, 'bulk.listen_failed')
    return this.#servers.length > 0
  }

  /** @returns whether the port is taken, in which case nothing is left listening. */
  async #listenOn(hosts: readonly string[], port: number): Promise<boolean> {
    for (const host of hosts) {
      // Sockets do not read ahead: see MeteredSocket.
      const options = { pauseOnConnect: true, noDelay: true, highWaterMark: 1 }
      const server = createServer(options, (socket) => this.#onConnection(socket))
      server.listen({ host, port: this.#port || port, ipv6Only: host.includes(':'), exclusive: true })
      try {
        await once(server, 'listening')
      } catch (error) {
        const { code } = error as NodeJS.ErrnoException
        if (code === 'EADDRINUSE' || code === 'EACCES') {
          for (const other of this.#servers.splice(0)) other.close()
          return true
        }
        this.#init.log.debug({ host, reason: reasonOf(error) }, 'bulk.address_unusable')
        continue
      }
      this.#servers.push(server)
      const address = server.address()
      if (address !== null && typeof address === 'object') this.#port = address.port
    }
    return false
  }

  async #accept(stream: Stream, peerId: string): Promise<void> {
    const frames = new Frames(stream)
    using deadline = new Deadline(QUIET_MS_MAX, this.#stopping.signal)
    const control: ControlStream = {
      peerId,
      deadline,
      sockets: new Map(),
      isOver: false,
      onActive: reportedActivity(stream),
    }
    this.#controlStreams.add(control)
    // React immediately, not at the next read.
    stream.addEventListener('close', () => this.#cut(control))
    try {
      await answerLanes(frames, (request) => this.#offer(control, request), deadline.signal)
      await frames.close(deadline.signal)
    } catch (error) {
      frames.abort(error instanceof Error ? error : new Error(reasonOf(error)))
      this.#init.log.debug({ peerId, reason: reasonOf(error) }, 'bulk.answer_failed')
    } finally {
      this.#cut(control)
    }
  }

  async #offer(control: ControlStream, { digest, network, count }: LaneRequest): Promise<LaneOffers | LaneRefusal> {
    const { pieces, offerMs = OFFER_MS_MAX } = this.#init
    const { peerId } = control
    const inNetwork = network === undefined ? OPEN_NETWORK_ID : hexOf(network)
    if (!pieces.mayGive(peerId, hexOf(digest), inNetwork)) return { error: 'absent' }
    this.#tls ??= await this.#makeTls()
    if (control.isOver) throw new WireError('closed', 'the stream was closed')
    const room = this.#makeRoom(peerId, count)
    if (room <= 0) return { error: 'busy' }
    const { host, isMember } = this.#standingOf(peerId)
    const range = rangeOf(host ?? '')
    const isNoisy = (this.#noisy.get(range) ?? 0) > performance.now()
    const expected = this.#isUnmetered(peerId) && !isNoisy ? range : undefined
    const lanes = Array.from({ length: room }, () => {
      const [id, key] = [randomBytes(16), randomBytes(32)]
      const identity = identityOf(id)
      const madeMs = performance.now()
      const expiry = setTimeout(() => this.#withdraw(identity), offerMs).unref()
      this.#offers.set(identity, { key, control, madeMs, untilMs: madeMs + offerMs, expiry, expected, host, isMember })
      return { id, key }
    })
    return { port: this.#port, expiresMs: offerMs, lanes }
  }

  #withdraw(identity: string): void {
    clearTimeout(this.#offers.get(identity)?.expiry)
    this.#offers.delete(identity)
  }

  /** Returns how many of the `wanted` offers the peer may have. */
  #makeRoom(peerId: string, wanted: number): number {
    const newcomer = this.#standingOf(peerId)
    const { isMember, group } = newcomer
    const alike = this.#slots().filter((one) => this.#init.isMember(one.peerId) === isMember)
    const most = Math.min(wanted, CONNECTIONS_PER_PEER_MAX - alike.filter((one) => one.peerId === peerId).length)
    for (let room = 0; room < most; room++) {
      const ofRange = alike.filter((one) => one.group === group)
      const isRangeFull = ofRange.length >= CONNECTIONS_PER_RANGE_MAX
      if (isRangeFull || alike.length >= CONNECTIONS_MAX) {
        const leaving = isMember ? undefined : leavingFor(newcomer, isRangeFull ? ofRange : alike)
        if (leaving === undefined) return room
        alike.splice(alike.indexOf(leaving), 1)
        leaving.evict()
      }
      // Stands for the new offer, which is never idle.
      alike.push({ ...newcomer, peerId, activeMs: Number.POSITIVE_INFINITY, evict: () => undefined })
    }
    return most
  }

  #slots(): Slot[] {
    const slots: Slot[] = []
    const add = (peerId: string, activeMs: number, evict: () => void) =>
      slots.push({ ...this.#standingOf(peerId), peerId, activeMs, evict })
    for (const { peerId, sockets } of this.#controlStreams)
      for (const [socket, activeMs] of sockets)
        add(peerId, activeMs, () => {
          sockets.delete(socket)
          socket.destroy()
        })
    for (const [identity, { control, madeMs }] of this.#offers)
      add(control.peerId, madeMs, () => this.#withdraw(identity))
    return slots
  }

  #meter(peerId: string): void {
    if (this.#isUnmetered(peerId)) this.#init.log.warn({ peerId }, 'bulk.excessive_overhead')
    if (this.#wasteful.size < WASTEFUL_MAX) this.#wasteful.add(peerId)
  }

  #isUnmetered(peerId: string): boolean {
    return this.#init.isMember(peerId) && !this.#wasteful.has(peerId) && this.#wasteful.size < WASTEFUL_MAX
  }

  #standingOf(peerId: string): Standing {
    const [isMember, host] = [this.#init.isMember(peerId), this.#init.hostOf?.(peerId)]
    const group = isMember ? peerId : rangeOf(host ?? '')
    return { isMember, group, host }
  }

  #cut(control: ControlStream): void {
    control.isOver = true
    this.#controlStreams.delete(control)
    for (const [identity, offer] of this.#offers) if (offer.control === control) this.#withdraw(identity)
    for (const socket of control.sockets.keys()) socket.destroy()
  }

  /** Handles a new TCP connection. */
  #onConnection(socket: Socket): void {
    socket.on('error', () => undefined)
    const tls = this.#tls
    if (this.#offers.size === 0 || tls === undefined) {
      socket.destroy()
      return
    }
    limitLeftover(socket, LEFTOVER_BYTES_MAX)
    const group = rangeOf(socket.remoteAddress ?? '')
    const offer = this.#offers.values().find(({ expected }) => expected === group)
    const isExpected = offer !== undefined
    const alike = [...this.#handshakes.values()].filter((one) => one.isExpected === isExpected && !one.socket.destroyed)
    if (alike.length >= HANDSHAKES_MAX) this.#yieldingAmong(alike, group)?.socket.destroy()
    this.#handshakes.set(socket, { socket, group, host: socket.remoteAddress, isExpected, activeMs: performance.now() })
    socket.once('close', () => {
      const hasFailed = this.#handshakes.delete(socket)
      // It has proven no key, so it may be the member's neighbour.
      if (hasFailed && isExpected && socket.bytesRead > HELLO_BYTES_MAX)
        this.#noisy.set(group, performance.now() + NOISY.forMs)
    })
    if (isExpected) {
      offer.expected = undefined
      tls.emit('connection', socket)
      return
    }
    const begin = () => void (socket.destroyed || tls.emit('connection', new MeteredSocket(socket)))
    const { handshake } = this.#init
    if (handshake === undefined) begin()
    else socket.once('close', handshake(begin))
  }

  /** Anyone can connect, so handshakes from addresses without an offer go first, then those of strangers. */
  #yieldingAmong<One extends Holder>(handshakes: readonly One[], newcomersGroup: string): One | undefined {
    const offered = [...this.#offers.values()]
    const ofMembers = offered.filter(({ isMember }) => isMember)
    const without = (spared: readonly Offer[]) => {
      const hosts = new Set(spared.map(({ host }) => host))
      return handshakes.filter(({ host }) => !hosts.has(host))
    }
    return (
      yielding(without(offered), newcomersGroup) ??
      yielding(without(ofMembers), newcomersGroup) ??
      yielding(handshakes, newcomersGroup)
    )
  }

  /** TLS is loaded on the first offer, since many agents never need it. */
  async #makeTls(): Promise<TlsServer> {
    const { createServer: createTlsServer } = await import('node:tls')
    const server = createTlsServer({
      minVersion: 'TLSv1.3',
      maxVersion: 'TLSv1.3',
      ciphers: LANE_SUITES,
      ecdhCurve: LANE_GROUP,
      // A session ticket would be a key that was never offered.
      secureOptions: constants.SSL_OP_NO_TICKET,
      handshakeTimeout: HANDSHAKE_MS_MAX,
      pskCallback: (socket, identity) => this.#take(socket, identity),
    })
    server.on('secureConnection', (socket) => this.#secured(socket))
    server.on('tlsClientError', (error, socket) => {
      const from = (MeteredSocket.below(socket)?.socket ?? socket).remoteAddress
      this.#init.log.debug({ from, reason: reasonOf(error) }, 'bulk.handshake_failed')
      socket.destroy()
    })
    return server
  }

  /** Consumes an offer and returns its key. */
  #take(socket: TLSSocket, identity: string): Buffer | null {
    const offer = this.#offers.get(identity)
    if (offer === undefined) return null
    this.#withdraw(identity)
    if (offer.untilMs < performance.now() || offer.control.isOver) return null
    const { peerId } = offer.control
    const metered = MeteredSocket.below(socket)
    if (metered !== undefined) metered.turn = (costMs) => this.#init.turn?.(peerId, costMs)
    // A stranger has taken the place of a member in its address range.
    else if (!this.#isUnmetered(peerId)) return null
    this.#used.set(socket, offer.control)
    // The handshake takes the offer's place in the quotas.
    offer.control.sockets.set(socket, performance.now())
    socket.once('close', () => offer.control.sockets.delete(socket))
    return offer.key
  }

  #secured(socket: TLSSocket): void {
    const metered = MeteredSocket.below(socket)
    // Addresses would not do, since a socket that was reset has none.
    const raw = metered?.socket ?? socketBelow(socket)
    this.#handshakes.delete(raw)
    const control = this.#used.get(socket)
    // Defence in depth: an offered key must remain the only way in.
    if (control === undefined || control.isOver || !socket.isSessionReused()) {
      socket.destroy()
      return
    }
    if (metered === undefined)
      onOverhead(raw, socket, () => {
        this.#meter(control.peerId)
        socket.destroy()
      })
    const serving = this.#serve(socket, control).finally(() => this.#serving.delete(serving))
    this.#serving.add(serving)
  }

  async #serve(socket: TLSSocket, control: ControlStream): Promise<void> {
    const { peerId, deadline } = control
    const frames = new BulkFrames(socket, () => this.#init.turn?.(peerId))
    const onSent = (bytes: number) => {
      this.#sentBytes += bytes
      // Questions are cheap, so only pieces keep a connection from being evicted.
      if (bytes > 0 && control.sockets.has(socket)) control.sockets.set(socket, performance.now())
      if (bytes > 0) control.onActive()
      if (frames.sentBytes >= LANE_BYTES_MAX) socket.destroy()
    }
    this.#init.log.debug({ peerId }, 'bulk.accepted')
    // The control stream is in use for as long as one of its bulk connections is.
    await deadline.hold(this.#init.pieces.serveBulk(frames, peerId, onSent))
    socket.destroy()
  }
}
