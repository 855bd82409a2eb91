/**
 * QUIC as the second direct transport: UDP, libp2p's TLS 1.3 profile with the same Ed25519 identities, and native streams. @chainsafe/libp2p-quic
 * handles handshakes and datagrams in native code; the stream wrappers are ours (see quic-stream.ts). A connection opens only after the hello on its
 * first stream (admission/gate.ts).
 *
 * On platforms without the native code, the agent warns once and uses TCP only.
 */

import { networkInterfaces } from 'node:os'
import {
  type Connection,
  type CreateListenerOptions,
  type DialTransportOptions,
  type Listener,
  type MultiaddrConnection,
  type PeerId,
  serviceCapabilities,
  type Transport,
  transportSymbol,
  type Upgrader,
} from '@libp2p/interface'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import type { Place } from '../../../protocols/reflect/reflect.ts'
import { untilAborted } from '../../abort.ts'
import { reasonOf } from '../../error.ts'
import type { Log } from '../../log.ts'
import type { Gate } from '../admission/gate.ts'
import { STREAMS_MAX } from '../limits/stream-room.ts'
import type { NativeServer, QuicIntake } from './quic-intake.ts'
import { CONNECTION_WINDOW_BYTES, type NativeConnection, QuicMuxer } from './quic-muxer.ts'
import { STREAM_WINDOW_BYTES } from './quic-stream.ts'

/** Multiaddr protocol code: https://github.com/multiformats/multiaddr/blob/master/protocols.csv */
const CODE_QUIC_V1 = 461

/** A peer that is gone is noticed after this. */
const IDLE_MS = 5_000
/** An idle connection costs a datagram in each direction a second; routers forget a UDP mapping after half a minute. */
const KEEP_ALIVE_MS = 1_000
/** Buffer size of dialling sockets; the system may grant less. */
const SOCKET_BYTES = 2 * 1024 * 1024
/**
 * Concurrent inbound handshakes. A stalled one holds its slot for IDLE_MS, so locking others out takes about 200 per second, and they can still use TCP.
 * The native code reveals no address before a handshake completes, so slots cannot be shared fairly as in admission/newcomers.ts.
 */
const HANDSHAKES_MAX = 1_024

/** NATs drop an idle UDP mapping sooner than this. */
const FROM_MS_MAX = 60_000
/** How many recent members are remembered. */
const FROM_MAX = 1_024

type QuicGate = Pick<Gate, 'streamed' | 'isMember'>
type QuicPackage = typeof import('@chainsafe/libp2p-quic')
type Components = Parameters<ReturnType<QuicPackage['quic']>>[0] & { upgrader: Upgrader }
/** What the package hands to the upgrader: the native connection is in its muxer's factory. */
type UpgradeOptions = Parameters<Upgrader['upgradeInbound']>[1]
/** The package's listener, public in its class (2.1). */
type PackageListener = Listener & {
  constructor: new (init: object) => PackageListener
  init: object
  state: { listenAddr?: Multiaddr; listener: NativeServer; controller: AbortController }
  onInboundConnection(connection: unknown): Promise<void>
}

/** A hole-punched connection, reserved for one peer. */
type Punched = { peer: string; arrived?: (raw: MultiaddrConnection) => void }

export type PunchedListener = AsyncDisposable & {
  /** Resolves when the peer is admitted. */
  readonly arrived: Promise<Pick<MultiaddrConnection, 'addEventListener' | 'status'>>
}

export class Quic {
  readonly #package: QuicPackage
  readonly #gate: QuicGate
  readonly #log: Log
  /** Hole-punched connections, whose addresses cannot be reused. */
  readonly #punched = new WeakSet<MultiaddrConnection>()
  /** Where members' QUIC connections came from, including those that were refused as duplicates. */
  readonly #from = new Map<string, { place: Place; ms: number }>()
  readonly #intake: QuicIntake
  #inner: Transport | undefined
  #upgrader: Upgrader | undefined
  /** The package keeps every listener that it creates, so those of punched ports are copies of this one. */
  #template: PackageListener | undefined

  private constructor(loaded: QuicPackage, gate: QuicGate, intake: QuicIntake, log: Log) {
    this.#intake = intake
    this.#package = loaded
    this.#gate = gate
    this.#log = log
  }

  /** Undefined where there is no native code for this platform. */
  static async load(gate: QuicGate, intake: QuicIntake, log: Log): Promise<Quic | undefined> {
    try {
      return new Quic(await import('@chainsafe/libp2p-quic'), gate, intake, log)
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'quic.load_failed')
      return undefined
    }
  }

  /** For libp2p's `transports`. */
  readonly factory = (components: Components): Transport => {
    const inner = this.#package.quic({
      maxIdleTimeout: IDLE_MS,
      handshakeTimeout: IDLE_MS,
      keepAliveInterval: KEEP_ALIVE_MS,
      maxConcurrentStreamLimit: STREAMS_MAX,
      maxStreamData: STREAM_WINDOW_BYTES,
      maxConnectionData: CONNECTION_WINDOW_BYTES,
      receiveBufferSize: SOCKET_BYTES,
      sendBufferSize: SOCKET_BYTES,
    })(components)
    this.#inner = inner
    this.#upgrader = components.upgrader
    const startable = inner as unknown as { start(): Promise<void>; stop(): Promise<void> }
    return Object.assign(
      {
        [transportSymbol]: true as const,
        [Symbol.toStringTag]: 'undernet-quic',
        start: () => startable.start(),
        stop: () => startable.stop(),
        dial: (address: Multiaddr, options: DialTransportOptions) => this.#dial(address, options),
        createListener: (options: CreateListenerOptions) => this.#listener(options.upgrader),
        listenFilter: (addresses: Multiaddr[]) => inner.listenFilter(addresses),
        dialFilter: (addresses: Multiaddr[]) => inner.dialFilter(addresses),
      },
      { [serviceCapabilities]: ['@libp2p/transport'] },
    )
  }

  /** The source of a member's last QUIC connection. Disclosed only to that member. */
  cameFrom(peerId: string): Place | undefined {
    const last = this.#from.get(peerId)
    return last !== undefined && performance.now() - last.ms < FROM_MS_MAX ? last.place : undefined
  }

  /** Dials through a punched hole. The address is not announced. */
  dialPunched(address: Multiaddr, peer: string, signal: AbortSignal): Promise<Connection> {
    return this.#dial(address, { upgrader: this.#expectUpgrader(), signal }, { peer })
  }

  /** Accepts a single connection from one peer on a punched, unannounced port. Disposing the listener also closes the connection. */
  async listenPunched(port: number, peer: string): Promise<PunchedListener> {
    const arrived = Promise.withResolvers<MultiaddrConnection>()
    const upgrader = this.#wrapped(this.#expectUpgrader(), { peer, arrived: arrived.resolve })
    this.#template ??= this.#expectInner().createListener({ upgrader: this.#expectUpgrader() }) as PackageListener
    const listener = new this.#template.constructor({ ...this.#template.init, options: { upgrader } })
    await listener.listen(multiaddr(`/ip4/0.0.0.0/udp/${port}/quic-v1`))
    this.#intake.limit(listener.state.listener)
    return { arrived: arrived.promise, [Symbol.asyncDispose]: () => listener.close() }
  }

  /** Whether a connection was hole-punched. */
  isPunched(connection: Connection): boolean {
    return this.#punched.has((connection as unknown as { maConn: MultiaddrConnection }).maConn)
  }

  async #dial(address: Multiaddr, options: DialTransportOptions, punched?: Punched): Promise<Connection> {
    const { signal } = options
    signal.throwIfAborted()
    const upgrader = this.#wrapped(options.upgrader, punched, signal)
    const dialling = this.#expectInner().dial(address, { ...options, upgrader })
    // The package waits for its own timeout; the wrapped upgrader refuses a late connection.
    return await untilAborted(dialling, signal)
  }

  #listener(upgrader: Upgrader): Listener {
    const listener = this.#expectInner().createListener({ upgrader: this.#wrapped(upgrader) }) as PackageListener
    const listen = listener.listen.bind(listener)
    return Object.assign(listener, {
      listen: async (address: Multiaddr) => {
        try {
          await listen(address)
        } catch (error) {
          // Not fatal: only TCP is essential.
          this.#log.warn({ address: address.toString(), reason: reasonOf(error) }, 'quic.listen_failed')
          return
        }
        this.#intake.limit(listener.state.listener)
        // The package accepts handshakes serially, so one stalled handshake would block the rest.
        for (let nth = 1; nth < HANDSHAKES_MAX; nth++) void acceptUntilClosed(listener)
      },
      // The package caches the machine's addresses at load time.
      getAddrs: () => (listener.state.listenAddr === undefined ? [] : addressesNow(listener.state.listenAddr)),
    })
  }

  /** Upgrades with our muxer, behind the gate. `punched` restricts the connection to one peer. */
  #wrapped(inner: Upgrader, punched?: Punched, signal?: AbortSignal): Upgrader {
    let isTaken = false
    const prepared = (raw: MultiaddrConnection, options: UpgradeOptions) => {
      signal?.throwIfAborted()
      const peerId = String((options as { remotePeer?: PeerId }).remotePeer)
      const isOthers = punched !== undefined && peerId !== punched.peer
      if (isOthers || (punched !== undefined && isTaken))
        throw new Error('the punched port is reserved for another peer')
      isTaken = true
      const { init } = options.muxerFactory as unknown as { init: { connection: NativeConnection } }
      const muxer = new QuicMuxer(init.connection, raw, () => this.#gate.isMember(peerId), this.#intake)
      this.#gate.streamed(raw, (within) => muxer.first(within))
      if (punched !== undefined) this.#punched.add(raw)
      return { ...options, muxerFactory: { protocol: muxer.protocol, createStreamMuxer: () => muxer } }
    }
    const upgrades = {
      upgradeInbound: async (raw: MultiaddrConnection, options: UpgradeOptions) => {
        const { remotePeer } = options as { remotePeer?: PeerId }
        // A second connection is refused, and a first one proves membership only during its upgrade.
        this.#note(remotePeer, raw.remoteAddr)
        await inner.upgradeInbound(raw, prepared(raw, options))
        this.#note(remotePeer, raw.remoteAddr)
        punched?.arrived?.(raw)
      },
      upgradeOutbound: async (raw: MultiaddrConnection, options: UpgradeOptions) =>
        inner.upgradeOutbound(raw, prepared(raw, options)),
    }
    return Object.assign(Object.create(inner) as Upgrader, upgrades)
  }

  #note(peer: PeerId | undefined, address: Multiaddr): void {
    const [, host, port] = /^\/ip[46]\/([^/]+)\/udp\/(\d+)\//.exec(address.toString()) ?? []
    if (peer === undefined || host === undefined || !this.#gate.isMember(peer.toString())) return
    this.#from.delete(peer.toString())
    if (this.#from.size >= FROM_MAX) this.#from.delete(this.#from.keys().next().value ?? '')
    this.#from.set(peer.toString(), { place: { address: host, port: Number(port) }, ms: performance.now() })
  }

  #expectInner(): Transport {
    if (this.#inner === undefined) throw new Error('libp2p was not made with this transport')
    return this.#inner
  }

  #expectUpgrader(): Upgrader {
    if (this.#upgrader === undefined) throw new Error('libp2p was not made with this transport')
    return this.#upgrader
  }
}

export function isQuic(address: Multiaddr): boolean {
  return address.getComponents().some(({ code }) => code === CODE_QUIC_V1)
}

/** Like the package's own loop, which keeps its last connection in memory while it waits for the next. */
async function acceptUntilClosed(listener: PackageListener): Promise<void> {
  const { listener: server, controller } = listener.state
  // A failed handshake or upgrade concerns only that peer.
  const ignore = () => undefined
  const upgrade = (connection: unknown) => void listener.onInboundConnection(connection).catch(ignore)
  while (!controller.signal.aborted) await server.inboundConnection().then(upgrade, ignore)
}

/** Expands a wildcard listen address to the machine's current addresses. */
function addressesNow(listening: Multiaddr): Multiaddr[] {
  const [, family, host, rest] = /^\/ip([46])\/([^/]+)(\/.*)$/.exec(listening.toString()) ?? []
  if (host !== '0.0.0.0' && host !== '::') return [listening]
  const all = Object.values(networkInterfaces()).flatMap((one) => one ?? [])
  const own = all.filter((one) => one.family === `IPv${family}`)
  return own.map(({ address }) => multiaddr(`/ip${family}/${address}${rest}`))
}
