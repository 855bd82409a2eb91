/**
 * Streams between members of a network. Each network has a scope, which looks like the host but contains only members,
 * so protocols on a scope (records, gossip, statements) never meet other peers.
 *
 * All scopes share one libp2p protocol (protocols/membership/spec.md, "Streams of a network"). Every node registers it,
 * even without a network, so identify reveals nothing to strangers, and their streams are always reset.
 *
 * Both ends check membership with the gate when a stream opens. When a membership ends, its streams are reset: by the
 * gate along with the connection, or here if the connection may stay.
 */
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../protocols/error.ts'
import { encodeFrame } from '../../../protocols/frame.ts'
import { hexOf } from '../../../protocols/hex.ts'
import {
  decodeHeader,
  encodeHeader,
  HEADER_BYTES_MAX,
  NETWORK_PROTOCOL,
} from '../../../protocols/membership/streams.ts'
import { TUNNEL_PROTOCOL } from '../../../protocols/tunnel/tunnel.ts'
import { AgentError } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { Gate } from './admission/gate.ts'
import type { Direction, Host } from './host.ts'
import { OpeningQueue } from './limits/opening-queue.ts'
import { type HandleOptions, ServedStreams } from './limits/served-streams.ts'
import { BACKLOG_MS_MAX } from './liveness.ts'
import type { StreamHandler, Streams } from './streams.ts'
import { Prelude } from './transports/prelude.ts'

/** For a stranger's header. It takes a round trip, so a member's may wait behind transfers for BACKLOG_MS_MAX. */
const HEADER_MS_MAX = 5_000
/**
 * Per connection, streams whose header has not come yet: three of each of sixteen networks, when two members meet, and
 * some room.
 */
const HEADERS_MAX = 64

export type ScopedHost = Pick<
  Host,
  'onPeer' | 'onPeerGone' | 'links' | 'isConnected' | 'isMember' | 'openStream' | 'handle' | 'unhandle'
>
export type Members = Pick<Gate, 'memberOf' | 'onProven'>

/** The mesh restricted to the members of one network. */
export type NetworkScope = Streams & AsyncDisposable & Pick<Scope, 'onPeer' | 'onPeerGone'>

export class NetworkStreams implements AsyncDisposable {
  readonly #host: ScopedHost
  readonly #gate: Members
  readonly #log: Log
  readonly #scopes = new Map<string, Scope>()
  readonly #openingQueue = new OpeningQueue()
  /** Connected peers that have completed identify. */
  readonly #ready = new Map<string, Direction>()
  readonly #unlisten: (() => void)[] = []

  private constructor(host: ScopedHost, gate: Members, log: Log) {
    this.#host = host
    this.#gate = gate
    this.#log = log
  }

  static async start({ host, gate, log }: { host: ScopedHost; gate: Members; log: Log }): Promise<NetworkStreams> {
    const streams = new NetworkStreams(host, gate, log)
    streams.#unlisten.push(
      host.onPeer((peerId, direction) => streams.#arrived(peerId, direction)),
      host.onPeerGone((peerId) => streams.#gone(peerId)),
      gate.onProven((peerId) => streams.#judge(peerId)),
    )
    for (const { peerId, direction } of host.links()) streams.#ready.set(peerId, direction)
    await host.handle(NETWORK_PROTOCOL, (stream, peerId) => streams.#accept(stream, peerId), {
      maxInboundStreams: HEADERS_MAX,
    })
    return streams
  }

  /** The network's scope: the same one until that is disposed. */
  of(network: Uint8Array): NetworkScope {
    const id = hexOf(network)
    const known = this.#scopes.get(id)
    if (known !== undefined) return known
    const isMember = (peerId: string) => this.#gate.memberOf(network, peerId) !== undefined
    const openingQueue = this.#openingQueue
    const scope = new Scope({ network, host: this.#host, openingQueue, isMember, over: () => this.#scopes.delete(id) })
    this.#scopes.set(id, scope)
    for (const [peerId, direction] of this.#ready) scope.judge(peerId, direction)
    return scope
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const unlisten of this.#unlisten) unlisten()
    await this.#host.unhandle(NETWORK_PROTOCOL)
    for (const scope of this.#scopes.values()) await scope[Symbol.asyncDispose]()
  }

  /** A peer connected or reconnected; any earlier state is discarded. */
  #arrived(peerId: string, direction: Direction): void {
    // The old connection's streams ended with it; streams on a parallel connection continue.
    if (this.#ready.delete(peerId)) for (const scope of this.#scopes.values()) scope.forget(peerId)
    this.#ready.set(peerId, direction)
    this.#judge(peerId)
  }

  #gone(peerId: string): void {
    if (!this.#ready.delete(peerId)) return
    for (const scope of this.#scopes.values()) scope.left(peerId)
  }

  #judge(peerId: string): void {
    for (const scope of this.#scopes.values()) scope.judge(peerId, this.#ready.get(peerId))
  }

  async #accept(stream: Stream, peerId: string): Promise<void> {
    const prelude = new Prelude(stream)
    const late = new AbortController()
    const timer = setTimeout(() => late.abort(), this.#host.isMember(peerId) ? BACKLOG_MS_MAX : HEADER_MS_MAX).unref()
    const header = await prelude.read(late.signal, HEADER_BYTES_MAX).finally(() => clearTimeout(timer))
    const { network, protocol } = decodeHeader(header)
    const handler = this.#scopes.get(hexOf(network))?.take(stream, peerId, protocol)
    // A stranger must not be able to distinguish an unknown network, a missing membership and an unknown protocol.
    if (handler === undefined) throw new WireError('refused', `no stream of ${protocol} for this peer`)
    prelude.release()
    this.#log.debug({ peerId, protocol }, 'network_stream.opened')
    await handler(stream, peerId)
  }
}

type ScopeOptions = {
  network: Uint8Array
  host: ScopedHost
  openingQueue: OpeningQueue
  isMember(peerId: string): boolean
  over(): void
}

type Open = { readonly peerId: string; readonly protocol: string; readonly direction: Direction }

class Scope implements Streams, AsyncDisposable {
  readonly #options: ScopeOptions
  readonly #handlers = new Map<string, { handler: StreamHandler; streamsMax: number; served: ServedStreams }>()
  /** Members that are connected. */
  readonly #members = new Map<string, Direction>()
  readonly #streams = new Map<Stream, Open>()
  readonly #onPeer = new Set<(peerId: string, direction: Direction) => void>()
  readonly #onGone = new Set<(peerId: string) => void>()

  constructor(options: ScopeOptions) {
    this.#options = options
  }

  /**
   * Reports each usable member: those already connected (asynchronously), those that connect, and peers that become
   * members. Returns an unsubscribe function.
   */
  onPeer(listener: (peerId: string, direction: Direction) => void): () => void {
    this.#onPeer.add(listener)
    const present = [...this.#members]
    queueMicrotask(() => {
      for (const [peerId, direction] of present)
        if (this.#onPeer.has(listener) && this.#members.has(peerId)) listener(peerId, direction)
    })
    return () => void this.#onPeer.delete(listener)
  }

  /** Reports each member that disconnects or loses its membership. Returns an unsubscribe function. */
  onPeerGone(listener: (peerId: string) => void): () => void {
    this.#onGone.add(listener)
    return () => void this.#onGone.delete(listener)
  }

  /** Members that are connected. */
  connected(): string[] {
    return [...this.#members.keys()].filter((peerId) => this.#options.isMember(peerId))
  }

  /**
   * Opens a stream to a member, dialling it if needed. Only its first reply shows whether it supports the protocol, and
   * the stream must not be ended before then. The caller closes or aborts it.
   *
   * @throws {AgentError} `not-allowed` if the peer is not a member; any error of Host.openStream
   */
  async openStream(peerId: string, protocol: string, signal: AbortSignal): Promise<Stream> {
    if (this.#options.host.isConnected(peerId)) this.#expectMember(peerId)
    // Only tunnels are queued: they can be numerous, while the network's own streams are few and tunnels depend on
    // them.
    if (protocol !== TUNNEL_PROTOCOL) return await this.#open(peerId, protocol, signal)
    return await this.#options.openingQueue.inTurn(peerId, signal, () => this.#open(peerId, protocol, signal))
  }

  async #open(peerId: string, protocol: string, signal: AbortSignal): Promise<Stream> {
    const { host, network } = this.#options
    const stream = await host.openStream(peerId, NETWORK_PROTOCOL, signal)
    try {
      this.#expectMember(peerId)
      stream.send(encodeFrame(encodeHeader({ network, protocol })))
    } catch (error) {
      stream.abort(error as Error)
      throw error
    }
    this.#add(stream, { peerId, protocol, direction: 'outbound' })
    return stream
  }

  /** Like Host.handle, but for members only. `maxInboundStreams` is per member. */
  async handle(protocol: string, handler: StreamHandler, options: HandleOptions): Promise<void> {
    if (this.#handlers.has(protocol)) throw new Error(`${protocol} has a handler in this network`)
    const served = new ServedStreams(options)
    this.#handlers.set(protocol, { handler, streamsMax: options.maxInboundStreams, served })
  }

  async unhandle(protocol: string): Promise<void> {
    this.#handlers.delete(protocol)
  }

  /** Resets this network's streams. Connections stay open, since they may have other uses. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#options.over()
    this.#handlers.clear()
    for (const peerId of this.#members.keys()) this.left(peerId)
    for (const stream of this.#streams.keys()) stream.abort(new Error('this node left the network'))
    this.#onPeer.clear()
    this.#onGone.clear()
  }

  /** The handler for an inbound stream; undefined if the stream is refused. */
  take(stream: Stream, peerId: string, protocol: string): StreamHandler | undefined {
    const known = this.#handlers.get(protocol)
    if (known === undefined || !this.#options.isMember(peerId)) return undefined
    const isSame = (one: Open) => one.peerId === peerId && one.protocol === protocol && one.direction === 'inbound'
    if (this.#streams.values().filter(isSame).toArray().length >= known.streamsMax) return undefined
    const standing = { isMember: true, group: peerId }
    if (!known.served.admits(stream, standing)) return undefined
    this.#add(stream, { peerId, protocol, direction: 'inbound' })
    return () => known.served.run(stream, standing, () => known.handler(stream, peerId))
  }

  /**
   * Rechecks a peer's membership and notifies listeners of a change. `direction` is undefined before identify, when it
   * may have streams already.
   */
  judge(peerId: string, direction: Direction | undefined): void {
    if (!this.#options.isMember(peerId)) {
      this.left(peerId)
      return
    }
    if (direction === undefined || this.#members.has(peerId)) return
    this.#members.set(peerId, direction)
    for (const listener of this.#onPeer) listener(peerId, direction)
  }

  left(peerId: string): void {
    for (const [stream, open] of this.#streams)
      if (open.peerId === peerId) stream.abort(new Error('the peer is not a member of the network any more'))
    this.forget(peerId)
  }

  /** Reports the peer as gone without resetting its streams. */
  forget(peerId: string): void {
    if (!this.#members.delete(peerId)) return
    for (const listener of this.#onGone) listener(peerId)
  }

  /**
   * Renames the stream's protocol, so that libp2p's limit for NETWORK_PROTOCOL counts only streams that still await
   * their header.
   */
  #add(stream: Stream, open: Open): void {
    stream.protocol = NETWORK_PROTOCOL + open.protocol
    if (stream.status !== 'open') return
    this.#streams.set(stream, open)
    stream.addEventListener('close', () => this.#streams.delete(stream), { once: true })
  }

  #expectMember(peerId: string): void {
    if (!this.#options.isMember(peerId)) throw new AgentError('not-allowed', `${peerId} is not a member of the network`)
  }
}
