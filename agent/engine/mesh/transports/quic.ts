/**
 * QUIC as the second direct transport: UDP, libp2p's TLS 1.3 profile with the same Ed25519 identities, and native
 * streams. We use only the native code of
 * @chainsafe/libp2p-quic, in a thread of its own (quic-worker.ts). A connection opens only after the hello on its first
 * stream (admission/gate.ts).
 *
 * On platforms without the native code, the agent warns once and uses TCP only.
 *
 * Known gap: a peer that this node dials chooses the session tickets of its next handshakes with anyone, and someone on
 * the path can recognise them.
 */

import { privateKeyToProtobuf } from '@libp2p/crypto/keys'
import {
  type ComponentLogger,
  type Connection,
  type CreateListenerOptions,
  type DialTransportOptions,
  type Listener,
  type MultiaddrConnection,
  type PrivateKey,
  serviceCapabilities,
  type Transport,
  transportSymbol,
  type Upgrader,
} from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import type { Place } from '../../../../protocols/reflect/reflect.ts'
import { untilAborted } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import type { TakenPorts } from '../../../linux/sockets/taken-ports.ts'
import { peerIdIn, rangeOf } from '../addresses.ts'
import type { Gate } from '../admission/gate.ts'
import { STREAMS_MAX } from '../limits/stream-counts.ts'
import { transportOf } from '../patches/connection.ts'
import { QuicConnection } from './quic-connection.ts'
import { DrainingConnections, DrainingInput } from './quic-draining.ts'
import { DRAINING, QuicFilter } from './quic-filter.ts'
import { endpointOf, QuicListener } from './quic-listener.ts'
import { CONNECTION_WINDOW_BYTES, QuicMuxer } from './quic-muxer.ts'
import { disableReceiveOffload, wildcardPorts } from './quic-sockets.ts'
import { STREAM_WINDOW_BYTES } from './quic-stream.ts'
import { QuicThread } from './quic-thread.ts'

/** Multiaddr protocol code: https://github.com/multiformats/multiaddr/blob/master/protocols.csv */
const CODE_QUIC_V1 = 461
const QUIC_ADDRESS = /^\/ip[46]\/[^/]+\/udp\/\d+\/quic-v1(?:\/p2p\/\w+)?$/

/** A peer that is gone is noticed after this. */
const IDLE_MS = 5_000
/** An idle connection costs a datagram in each direction a second; routers forget a UDP mapping after half a minute. */
const KEEP_ALIVE_MS = 1_000
/** Buffer size of dialling sockets; the system may grant less. */
const SOCKET_BYTES = 2 * 1024 * 1024
/** With more dialled connections draining than this, only members' address ranges are dialled. */
const DIALLED_MAX = 256
/** The session tickets that rustls keeps for one server name. All peers have the same name. */
const TICKETS_MAX = 8
/** How long a closing port waits for its connections to end. */
const SHUTDOWN_MS_MAX = 3_000

/** NATs drop an idle UDP mapping sooner than this. */
const FROM_MS_MAX = 60_000
/** How many recent members are remembered. */
const FROM_MAX = 1_024

export type QuicInit = {
  privateKey: PrivateKey
  gate: Pick<Gate, 'streamed' | 'isMember'>
  /** Resolves when the next inbound connection may be set up, and charges for that. */
  turn: () => Promise<void>
  /** The address ranges that members have used, the latest last. */
  memberRanges: () => string[]
  taken?: TakenPorts | undefined
  log: Log
}
type Components = { upgrader: Upgrader; logger: ComponentLogger }

export type PunchedListener = AsyncDisposable & {
  /** Resolves when the peer is admitted. */
  readonly arrived: Promise<Pick<MultiaddrConnection, 'addEventListener' | 'status'>>
}

export class Quic implements AsyncDisposable {
  readonly #init: QuicInit
  readonly #filter: QuicFilter
  readonly #thread: QuicThread
  /** Hole-punched connections, whose addresses cannot be reused. */
  readonly #punched = new WeakSet<MultiaddrConnection>()
  /** Where members' QUIC connections came from, including those that were refused as duplicates. */
  readonly #from = new BoundedMap<string, { place: Place; ms: number }>(FROM_MAX)
  readonly #dialled = new DrainingConnections()
  readonly #accepted = new DrainingConnections(() => this.#restrict())
  readonly #unread = new DrainingInput(() => this.#restrict())
  #counting: Promise<void> | undefined
  #components: Components | undefined

  private constructor(init: QuicInit) {
    this.#init = init
    this.#filter = new QuicFilter(init.log, init.memberRanges)
    const config = {
      privateKeyProto: new Uint8Array(privateKeyToProtobuf(init.privateKey)),
      maxIdleTimeout: IDLE_MS,
      handshakeTimeout: IDLE_MS,
      shutdownTimeout: SHUTDOWN_MS_MAX,
      keepAliveInterval: KEEP_ALIVE_MS,
      maxConcurrentStreamLimit: STREAMS_MAX,
      maxStreamData: STREAM_WINDOW_BYTES,
      maxConnectionData: CONNECTION_WINDOW_BYTES,
      receiveBufferSize: SOCKET_BYTES,
      sendBufferSize: SOCKET_BYTES,
    }
    this.#thread = new QuicThread(config, this.#filter)
  }

  /** Undefined where there is no native code for this platform. */
  static async load(init: QuicInit): Promise<Quic | undefined> {
    // This also keeps the native code loaded while threads come and go.
    const loaded = await import('../patches/quic.ts').catch((error: unknown) =>
      init.log.warn({ reason: reasonOf(error) }, 'quic.load_failed'),
    )
    if (loaded === undefined) return undefined
    loaded.checkNativeQuic()
    return new Quic(init)
  }

  /** For libp2p's `transports`. */
  readonly factory = (components: Components): Transport => {
    this.#components = components
    const filter = (addresses: Multiaddr[]) => addresses.filter((address) => QUIC_ADDRESS.test(address.toString()))
    return Object.assign(
      {
        [transportSymbol]: true as const,
        [Symbol.toStringTag]: 'undernet-quic',
        dial: (address: Multiaddr, { upgrader, signal }: DialTransportOptions) => this.#dial(address, upgrader, signal),
        createListener: ({ upgrader }: CreateListenerOptions) => this.#listener(upgrader),
        listenFilter: filter,
        dialFilter: filter,
      },
      { [serviceCapabilities]: ['@libp2p/transport'] },
    )
  }

  /** The source of a member's last QUIC connection. Disclosed only to that member. */
  cameFrom(peerId: string): Place | undefined {
    const last = this.#from.get(peerId)
    return last !== undefined && performance.now() - last.ms < FROM_MS_MAX ? last.place : undefined
  }

  /**
   * The ports that dials to IPv4 come from. No other user can send from them, since they are bound at every address.
   * Empty if unknown.
   */
  async diallingPorts(): Promise<number[]> {
    await this.#prepareDial('127.0.0.1')
    return wildcardPorts().filter((port) => !this.#filter.guards(port))
  }

  /** Dials through a punched hole. The address must end with the peer id, and is not announced. */
  dialPunched(address: Multiaddr, signal: AbortSignal): Promise<Connection> {
    return this.#dial(address, this.#libp2p.upgrader, signal, true)
  }

  /**
   * Accepts a single connection from one peer on a punched, unannounced port. Disposing the listener also closes the
   * connection.
   */
  async listenPunched(port: number, peer: string): Promise<PunchedListener> {
    const arrived = Promise.withResolvers<MultiaddrConnection>()
    let isTaken = false
    const listener = this.#port(async (raw, signal) => {
      if (isTaken || raw.remotePeer.toString() !== peer) throw new Error('the punched port is for another peer')
      isTaken = true
      this.#punched.add(raw)
      await this.#upgradeInbound(raw, this.#libp2p.upgrader, signal)
      arrived.resolve(raw)
    })
    await listener.listen(multiaddr(`/ip4/0.0.0.0/udp/${port}/quic-v1`))
    return { arrived: arrived.promise, [Symbol.asyncDispose]: () => listener.close() }
  }

  /** Whether a connection was hole-punched. */
  isPunched(connection: Connection): boolean {
    return this.#punched.has(transportOf(connection))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#thread[Symbol.asyncDispose]()
    await this.#counting
    this.#filter[Symbol.dispose]()
  }

  async #dial(address: Multiaddr, upgrader: Upgrader, signal: AbortSignal, isPunched = false): Promise<Connection> {
    signal.throwIfAborted()
    const { address: host, port } = endpointOf(address)
    const isFull = this.#dialled.count >= DIALLED_MAX || this.#unread.fullness >= 1
    if (!isPunched && isFull && !this.#init.memberRanges().includes(rangeOf(host)))
      throw new Error('too many strangers were dialled over QUIC lately')
    const upgrade = async (raw: QuicConnection) => {
      signal.throwIfAborted()
      const [expected, found] = [peerIdIn(address), raw.remotePeer.toString()]
      if (expected !== undefined && expected !== found) throw new Error(`dialled ${expected}, but reached ${found}`)
      if (isPunched) this.#punched.add(raw)
      return await upgrader.upgradeOutbound(raw, this.#upgradeOptions(raw, signal))
    }
    await untilAborted(this.#prepareDial(host), signal)
    // The native dial cannot be cancelled, so a late connection is closed.
    const dialling = this.#handshake(host, port, signal).then(async (number) => {
      this.#dialled.add(1)
      const connection = await this.#adopt(number, 'outbound', upgrade)
      if (this.#isMember(connection)) this.#dialled.takeBack()
      return connection
    })
    return await untilAborted(dialling, signal)
  }

  async #prepareDial(host: string): Promise<void> {
    if (await this.#thread.call('prepareDial', host)) disableReceiveOffload()
  }

  /**
   * The native client offers one peer's session tickets to the next. A huge one fails that handshake, and is then gone.
   */
  async #handshake(host: string, port: number, signal: AbortSignal): Promise<number> {
    for (let tickets = 0; ; tickets++) {
      try {
        return await this.#thread.call('dial', host, port)
      } catch (error) {
        if (tickets === TICKETS_MAX || signal.aborted || !reasonOf(error).includes('HandshakePayloadTooLarge'))
          throw error
      }
    }
  }

  #listener(upgrader: Upgrader): Listener {
    const listener = this.#port((raw, signal) => this.#upgradeInbound(raw, upgrader, signal))
    const listen = listener.listen.bind(listener)
    // Not fatal: only TCP is essential.
    listener.listen = (address) =>
      listen(address).catch((error: unknown) => {
        const { taken, log } = this.#init
        const [text, reason] = [address.toString(), reasonOf(error)]
        if (taken && reason.includes('in use'))
          taken.note(
            'listen',
            Number(/\/udp\/(\d+)/.exec(text)?.[1]),
            `the port of ${text} was in use when the agent started: peers must use TCP`,
          )
        else log.warn({ address: text, reason }, 'quic.listen_failed')
      })
    return listener
  }

  #port(upgrade: (raw: QuicConnection, signal: AbortSignal) => Promise<void>): QuicListener {
    this.#counting ??= this.#countHandshakes()
    const accepted = (number: number, signal: AbortSignal) =>
      this.#adopt(number, 'inbound', (raw) =>
        // A member's upgrade fails if it is connected already.
        upgrade(raw, signal).finally(() => this.#isMember(raw) && this.#accepted.takeBack()),
      )
    return new QuicListener({ thread: this.#thread, filter: this.#filter, accepted })
  }

  /** Until the thread stops. */
  async #countHandshakes(): Promise<void> {
    for (;;) {
      const count = await this.#thread.call('newHandshakes').catch(() => undefined)
      if (count === undefined) return
      this.#accepted.add(count)
    }
  }

  #restrict(): void {
    this.#filter.restrict(Math.max(this.#accepted.count, Math.floor(this.#unread.fullness * DRAINING.reserved)))
  }

  #isMember({ remotePeer }: Pick<Connection, 'remotePeer'>): boolean {
    return this.#init.gate.isMember(remotePeer.toString())
  }

  /** Closes the connection if `upgrade` fails. */
  async #adopt<T>(
    number: number,
    direction: 'inbound' | 'outbound',
    upgrade: (raw: QuicConnection) => Promise<T>,
  ): Promise<T> {
    if (direction === 'inbound') await this.#init.turn()
    const log = this.#libp2p.logger.forComponent(`undernet:quic:${number}`)
    const raw = await QuicConnection.adopt({ thread: this.#thread, number, direction, log })
    try {
      return await upgrade(raw)
    } catch (error) {
      raw.abort(error as Error)
      throw error
    }
  }

  async #upgradeInbound(raw: QuicConnection, upgrader: Upgrader, signal: AbortSignal): Promise<void> {
    // A second connection is refused, and a first one proves membership only during its upgrade.
    this.#note(raw)
    await upgrader.upgradeInbound(raw, this.#upgradeOptions(raw, signal))
    this.#note(raw)
  }

  /** Upgrades with our muxer, behind the gate. */
  #upgradeOptions(raw: QuicConnection, signal: AbortSignal) {
    const { gate } = this.#init
    const { remotePeer } = raw
    const { address } = endpointOf(raw.remoteAddr)
    const muxer = new QuicMuxer(raw, () => this.#isMember(raw), {
      charge: (packedFrames) => this.#filter.charge(address, packedFrames),
      leave: (unreadBytes) => this.#unread.leave(unreadBytes, raw.stats.rttMs),
      isFull: () => this.#unread.fullness >= 1,
    })
    gate.streamed(raw, (within) => muxer.first(within))
    const muxerFactory = { protocol: muxer.protocol, createStreamMuxer: () => muxer }
    return { skipEncryption: true as const, skipProtection: true, remotePeer, muxerFactory, signal }
  }

  #note({ remotePeer, remoteAddr }: QuicConnection): void {
    const peerId = remotePeer.toString()
    if (!this.#init.gate.isMember(peerId)) return
    this.#from.set(peerId, { place: endpointOf(remoteAddr), ms: performance.now() })
  }

  get #libp2p(): Components {
    if (this.#components === undefined) throw new Error('libp2p was not made with this transport')
    return this.#components
  }
}

export function isQuic(address: Multiaddr): boolean {
  return address.getComponents().some(({ code }) => code === CODE_QUIC_V1)
}
