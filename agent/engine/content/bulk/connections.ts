/**
 * Outgoing bulk connections, which carry large blobs (protocols/lane/spec.md). They are requested on a control stream
 * and close with it. All fetches from a peer share them; they open when demand is high and linger for a few seconds.
 * Nothing here fails a fetch: without a bulk connection, it uses the slower libp2p stream.
 */

import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import {
  askLanes,
  identityOf,
  LANE_PROTOCOL,
  type LaneOffers,
  type LaneRequest,
} from '../../../../protocols/lane/lane.ts'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { rangeOf, siteOf } from '../../mesh/addresses.ts'
import type { Streams } from '../../mesh/streams.ts'
import { OpenAndClosed } from '../open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { Hasher } from '../store/whole-hash.ts'
import type { BulkEnd } from './bulk-worker.ts'
import { type BulkConnection, type BulkUser, BulkWorkers } from './workers.ts'

/** One per worker thread. */
const CONNECTIONS_PER_PEER = 2
/** Below this, starting threads and handshaking is not worth the time. */
const OPEN_BYTES_MIN = 16 * 2 ** 20
/** Smaller blobs count if they add up to that much within this time. */
const WANTED_MS = 5_000
const WANTED_MAX = 1_000
/** For the open network, and again for closed ones. Each holds one piece in memory. */
const CONNECTIONS_MAX = 16
/** Of the open network's, to one address range. */
const RANGE_CONNECTIONS_MAX = 8
/** How long a connection stays open between blobs. */
const IDLE_MS = 5_000
/** Timeout for an offer; the handshake has its own. */
const ASK_MS_MAX = 5_000
/** Backoff after a failure to connect: a firewall may be blocking the port for good. */
const REST_MS = 5 * 60_000
/** Backoff after a connection broke or the peer was at its limit. */
const SHORT_REST_MS = 30_000
/** Peers remembered, for the open network and again for closed ones. */
const BACKOFFS_MAX = 1_000

/** `bytes` is the amount to fetch now; `moreBytes` is the amount expected from the peer soon. */
export type BulkWant = { peerId: string; network: string; digest: string; bytes: number; moreBytes?: number }

/** The pool from which fetches borrow bulk connections. */
export type BulkSource = {
  hasOpen(peerId: string): boolean
  /** Borrows all open connections. The caller must return each with `give`. */
  takeOpen(peerId: string): BulkConnection[]
  /** Opens connections if there are none and demand justifies it. Resolves on success or failure. */
  open(want: BulkWant): Promise<void>
  /** Returns a connection. Resolves once nothing more will be written for the user. */
  give(connection: BulkConnection, user: BulkUser | undefined): Promise<void>
  /** Hashes a file in a worker thread; undefined if none is running. */
  hasher(fd: number): Hasher | undefined
}

export type BulkConnectionsInit = {
  streams: Pick<Streams, 'openStream'>
  /** The remote host of the direct connection to a peer, if there is one. */
  hostOf(peerId: string): string | undefined
  log: Log
  now?: () => number
  /** How long a piece may take. For tests. */
  pieceMs?: number
}

type ControlStream = {
  peerId: string
  stream: Stream
  frames: Frames
  connections: Set<BulkConnection>
  /** Serialises requests. */
  asking: Promise<unknown>
  isOver: boolean
  wasClosedByPeer: boolean
}

export class BulkConnections implements BulkSource, AsyncDisposable {
  readonly #init: BulkConnectionsInit
  readonly #now: () => number
  readonly #workers: BulkWorkers
  readonly #controlStreams = new Map<string, Promise<ControlStream>>()
  /** By peer: open, or being opened. */
  readonly #byPeer = new Map<string, Set<BulkConnection>>()
  /** Borrow counts. */
  readonly #taken = new Map<BulkConnection, number>()
  readonly #idle = new Map<BulkConnection, NodeJS.Timeout>()
  readonly #opening = new Map<string, Promise<void>>()
  /** Recent demand per peer, from blobs too small to justify a connection alone. */
  readonly #wanted = new OpenAndClosed(() => new Map<string, { bytes: number; sinceMs: number }>())
  readonly #backoffs = new OpenAndClosed(() => new Map<string, number>())
  readonly #stopping = new AbortController()
  /** The address range of each connection that is open or requested. */
  readonly #used = new OpenAndClosed(() => new Set<{ range: string }>())

  constructor(init: BulkConnectionsInit) {
    this.#init = init
    this.#now = init.now ?? Date.now
    this.#workers = new BulkWorkers(init.log, init.pieceMs)
  }

  /** Number of running worker threads. */
  get threads(): number {
    return this.#workers.size
  }

  hasOpen(peerId: string): boolean {
    return this.#openOf(peerId).length > 0
  }

  takeOpen(peerId: string): BulkConnection[] {
    const connections = this.#openOf(peerId)
    for (const connection of connections) {
      clearTimeout(this.#idle.get(connection))
      this.#idle.delete(connection)
      this.#taken.set(connection, (this.#taken.get(connection) ?? 0) + 1)
    }
    return connections
  }

  async open(want: BulkWant): Promise<void> {
    const { peerId } = want
    if (this.#openOf(peerId).length > 0 || !this.#isWorth(want)) return
    const opening = this.#opening.get(peerId) ?? this.#openAll(want).finally(() => this.#opening.delete(peerId))
    this.#opening.set(peerId, opening)
    await opening
  }

  hasher(fd: number): Hasher | undefined {
    return this.#workers.hasher(fd)
  }

  async give(connection: BulkConnection, user: BulkUser | undefined): Promise<void> {
    const isOwing = user !== undefined && connection.owes(user)
    if (user !== undefined) connection.leave(user)
    if (!connection.isOpen) return await connection.close()
    const taken = (this.#taken.get(connection) ?? 1) - 1
    this.#taken.set(connection, taken)
    // Data for a departed user must not be written, so close; other users fall back to the stream.
    if (isOwing || (taken === 0 && (connection.isSpent || this.#stopping.signal.aborted))) await connection.close()
    else if (taken === 0) this.#idle.set(connection, this.#closeLater(connection))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new WireError('closed', 'this node is stopping'))
    for (const timer of this.#idle.values()) clearTimeout(timer)
    const controlStreams = await Promise.allSettled(this.#controlStreams.values())
    for (const control of controlStreams) if (control.status === 'fulfilled') this.#end(control.value)
    await this.#workers[Symbol.asyncDispose]()
  }

  #openOf(peerId: string): BulkConnection[] {
    return [...(this.#byPeer.get(peerId) ?? [])].filter(
      (connection) => connection.isOpen && connection.wasOpen && !connection.isSpent,
    )
  }

  #closeLater(connection: BulkConnection): NodeJS.Timeout {
    return setTimeout(() => {
      this.#idle.delete(connection)
      void connection.close()
    }, IDLE_MS)
  }

  /** Whether this and other recent demand justify opening connections. */
  #isWorth({ peerId, network, bytes, moreBytes = 0 }: BulkWant): boolean {
    const demand = this.#wanted.of(network)
    if (demand.size >= WANTED_MAX) demand.clear()
    const before = demand.get(peerId)
    const isLate = before === undefined || this.#now() - before.sinceMs > WANTED_MS
    const wanted = isLate ? { bytes, sinceMs: this.#now() } : { ...before, bytes: before.bytes + bytes }
    demand.set(peerId, wanted)
    return wanted.bytes + moreBytes >= OPEN_BYTES_MIN
  }

  async #openAll(want: BulkWant): Promise<void> {
    if (this.#stopping.signal.aborted || this.#rests(want.peerId)) return
    const host = this.#init.hostOf(want.peerId)
    if (host === undefined || !this.#hasRoom(want.network, host)) return
    using requested = new DisposableStack()
    for (let nth = 0; nth < CONNECTIONS_PER_PEER; nth++) requested.defer(this.#count(want.network, host))
    try {
      this.#workers.start()
      await this.#open(want, host)
    } catch (error) {
      if (!this.#stopping.signal.aborted) this.#failed(want, error)
    }
  }

  #hasRoom(network: string, host: string): boolean {
    const used = [...this.#used.of(network)]
    const ofRange = network === OPEN_NETWORK_ID ? used.filter(({ range }) => range === siteOf(rangeOf(host))) : []
    return Math.min(CONNECTIONS_MAX - used.length, RANGE_CONNECTIONS_MAX - ofRange.length) >= CONNECTIONS_PER_PEER
  }

  /** Counts a connection until the result is called. */
  #count(network: string, host: string): () => void {
    const [used, one] = [this.#used.of(network), { range: siteOf(rangeOf(host)) }]
    used.add(one)
    return () => void used.delete(one)
  }

  async #open({ peerId, network, digest }: BulkWant, host: string): Promise<void> {
    const signal = withTimeout(ASK_MS_MAX, this.#stopping.signal)
    const control = await this.#control(peerId, signal)
    const named = network === OPEN_NETWORK_ID ? {} : { network: fromHex(network) }
    const offers = await this.#ask(control, { digest: fromHex(digest), count: CONNECTIONS_PER_PEER, ...named }, signal)
    if (control.isOver || this.#stopping.signal.aborted) return
    const connections = offers.lanes.map(({ id, key }) => {
      const connection = this.#workers.open({ host, port: offers.port, identity: identityOf(id), key })
      control.connections.add(connection)
      this.#byPeer.set(peerId, control.connections)
      const uncount = this.#count(network, host)
      void connection.ended.then((end) => {
        uncount()
        this.#ended(control, network, connection, end)
      })
      return connection
    })
    await Promise.allSettled(connections.map(({ opened }) => opened))
    const open = connections.filter(({ isOpen }) => isOpen)
    if (open.length === 0) return
    this.#init.log.debug({ peerId, count: open.length, port: offers.port }, 'bulk.opened')
    // The fetch that wanted them may have ended.
    for (const connection of open) this.#idle.set(connection, this.#closeLater(connection))
  }

  /** The peer's control stream, opened on demand. */
  async #control(peerId: string, signal: AbortSignal): Promise<ControlStream> {
    const known = this.#controlStreams.get(peerId)
    if (known !== undefined) return known
    const opening = this.#openControl(peerId, signal)
    this.#controlStreams.set(peerId, opening)
    try {
      const control = await opening
      if (control.isOver) throw new WireError('closed', 'the stream was closed')
      return control
    } catch (error) {
      if (this.#controlStreams.get(peerId) === opening) this.#controlStreams.delete(peerId)
      throw error
    }
  }

  async #openControl(peerId: string, signal: AbortSignal): Promise<ControlStream> {
    const stream = await this.#init.streams.openStream(peerId, LANE_PROTOCOL, signal)
    const frames = new Frames(stream)
    const control: ControlStream = {
      peerId,
      stream,
      frames,
      connections: new Set(),
      asking: Promise.resolve(),
      isOver: false,
      wasClosedByPeer: false,
    }
    for (const event of ['close', 'end'] as const)
      stream.addEventListener(event, () => {
        control.wasClosedByPeer ||= !control.isOver
        this.#end(control)
      })
    if (stream.status !== 'open') this.#end(control)
    return control
  }

  async #ask(control: ControlStream, request: LaneRequest, signal: AbortSignal): Promise<LaneOffers> {
    const asking = control.asking.then(() => askLanes(control.frames, request, signal))
    control.asking = asking.catch((error: unknown) => {
      // A refusal leaves the stream usable; after any other error, responses may be out of step.
      const isNo = error instanceof WireError && (error.code === 'absent' || error.code === 'refused')
      if (!isNo) this.#end(control)
    })
    return await asking
  }

  /** Closes a control stream and its bulk connections. */
  #end(control: ControlStream): void {
    if (control.isOver) return
    control.isOver = true
    this.#controlStreams.delete(control.peerId)
    if (this.#byPeer.get(control.peerId) === control.connections) this.#byPeer.delete(control.peerId)
    for (const connection of control.connections) void connection.close()
    control.stream.abort(new WireError('closed', 'bulk connections are no longer needed'))
  }

  #ended(control: ControlStream, network: string, connection: BulkConnection, end: BulkEnd): void {
    control.connections.delete(connection)
    clearTimeout(this.#idle.get(connection))
    this.#idle.delete(connection)
    this.#taken.delete(connection)
    const { peerId, isOver } = control
    const isFault = end.why === 'lost' || end.why === 'wrong'
    if (isFault && !isOver)
      this.#rest(peerId, network, connection.wasOpen && end.why === 'lost' ? SHORT_REST_MS : REST_MS)
    // Otherwise the peer could have handshakes without end, by closing the stream during each.
    else if (!connection.wasOpen && control.wasClosedByPeer) this.#rest(peerId, network, SHORT_REST_MS)
    this.#init.log.debug({ peerId, why: end.why, reason: end.reason }, 'bulk.closed')
    if (control.connections.size === 0 && !isOver) this.#end(control)
  }

  #failed({ peerId, network }: BulkWant, error: unknown): void {
    this.#init.log.debug({ peerId, reason: reasonOf(error) }, 'bulk.refused')
    if (error instanceof WireError && error.code === 'absent') return
    const isForGood = error instanceof Error && error.name === 'UnsupportedProtocolError'
    this.#rest(peerId, network, isForGood ? REST_MS : SHORT_REST_MS)
  }

  #rest(peerId: string, network: string, ms: number): void {
    const backoffs = this.#backoffs.of(network)
    if (backoffs.size >= BACKOFFS_MAX) backoffs.clear()
    backoffs.set(peerId, Math.max(backoffs.get(peerId) ?? 0, this.#now() + ms))
  }

  #rests(peerId: string): boolean {
    return this.#backoffs.both.some((backoffs) => (backoffs.get(peerId) ?? 0) > this.#now())
  }
}
