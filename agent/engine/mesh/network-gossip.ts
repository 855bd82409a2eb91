/**
 * A separate gossipsub instance for one network, running over its scope. It sees only members and has no access to the
 * host, so it cannot dial or look up peers. It shares nothing with the gossip of other networks, including the open
 * one.
 *
 * It speaks a single protocol version, which every agent that supports networks has.
 */
import { type GossipSub, type GossipSubComponents, multicodec } from '@libp2p/gossipsub'
import {
  type ComponentLogger,
  type Connection,
  type Logger,
  type PeerId,
  type Stream,
  type StreamHandler,
  start,
  stop,
  type Topology,
} from '@libp2p/interface'
import { peerIdFromPrivateKey, peerIdFromString } from '@libp2p/peer-id'
import { multiaddr } from '@multiformats/multiaddr'
import type { NodeKey } from '../credentials/keys/node-key.ts'
import { makeGossip, type PubSub } from './gossip.ts'
import type { Direction } from './host.ts'
import type { NetworkScope } from './network-streams.ts'
import { speakOnly } from './patches/gossipsub.ts'

/** One round trip on an existing connection. */
const OPEN_MS_MAX = 10_000

type Scope = Pick<NetworkScope, 'onPeer' | 'onPeerGone' | 'connected' | 'openStream' | 'handle' | 'unhandle'>

export class NetworkGossip implements AsyncDisposable {
  readonly #gossip: GossipSub
  readonly #registrar: ScopeRegistrar

  private constructor(gossip: GossipSub, registrar: ScopeRegistrar) {
    this.#gossip = gossip
    this.#registrar = registrar
  }

  static async start(key: Pick<NodeKey, 'libp2pKey'>, scope: Scope): Promise<NetworkGossip> {
    const privateKey = key.libp2pKey
    const registrar = new ScopeRegistrar(scope)
    const parts: Pick<GossipSubComponents, 'privateKey' | 'peerId' | 'logger'> &
      Record<'registrar' | 'connectionManager', unknown> = {
      privateKey,
      peerId: peerIdFromPrivateKey(privateKey),
      registrar,
      connectionManager: registrar,
      logger: SILENT,
    }
    // The peer store and dialling are for peers that other peers recommend: see `doPX`, which is off.
    const gossip = makeGossip(parts as GossipSubComponents)
    speakOnly(gossip, multicodec)
    await start(gossip)
    registrar.begin()
    return new NetworkGossip(gossip, registrar)
  }

  /** For Topic.join. */
  get pubsub(): PubSub {
    return this.#gossip
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await stop(this.#gossip)
    this.#registrar[Symbol.dispose]()
  }
}

/** Stands in for libp2p's registrar and connection manager, with the scope's protocols and members. */
class ScopeRegistrar implements Disposable {
  readonly #scope: Scope
  readonly #topologies = new Map<string, Topology>()
  readonly #unlisten: (() => void)[] = []
  readonly #directions = new Map<string, Direction>()
  readonly #streams = new Set<Stream>()
  #count = 0

  constructor(scope: Scope) {
    this.#scope = scope
  }

  handle(
    protocol: string,
    handler: StreamHandler,
    { maxInboundStreams }: { maxInboundStreams: number },
  ): Promise<void> {
    const answer = (stream: Stream, peerId: string) => {
      this.#add(stream)
      return handler(stream, this.#connection(peerId) as Connection)
    }
    return this.#scope.handle(protocol, answer, { maxInboundStreams })
  }

  unhandle(protocol: string): Promise<void> {
    return this.#scope.unhandle(protocol)
  }

  async register(_protocol: string, topology: Topology): Promise<string> {
    const id = String(this.#count++)
    this.#topologies.set(id, topology)
    return id
  }

  unregister(id: string): void {
    this.#topologies.delete(id)
  }

  getConnections(peer: PeerId): MemberConnection[] {
    const peerId = peer.toString()
    return this.#scope.connected().includes(peerId) ? [this.#connection(peerId)] : []
  }

  /** Starts reporting members, including connected ones. Gossipsub ignores reports while it is starting. */
  begin(): void {
    this.#unlisten.push(
      this.#scope.onPeer((peerId, direction) => {
        this.#directions.set(peerId, direction)
        const connection = this.#connection(peerId)
        for (const topology of this.#topologies.values())
          void topology.onConnect?.(connection.remotePeer, connection as Connection)
      }),
      this.#scope.onPeerGone((peerId) => {
        this.#directions.delete(peerId)
        for (const topology of this.#topologies.values()) void topology.onDisconnect?.(peerIdFromString(peerId))
      }),
    )
  }

  /**
   * Gossipsub only half-closes its streams, so peers would keep sending on them instead of opening new ones to its
   * successor.
   */
  [Symbol.dispose](): void {
    for (const unlisten of this.#unlisten) unlisten()
    for (const stream of this.#streams) stream.abort(new Error('gossip of this network ended'))
  }

  #add(stream: Stream): void {
    this.#streams.add(stream)
    stream.addEventListener('close', () => this.#streams.delete(stream), { once: true })
  }

  /** The parts of a connection that gossipsub uses. */
  #connection(peerId: string): MemberConnection {
    return {
      remotePeer: peerIdFromString(peerId),
      // Used only for scoring, which ignores addresses here.
      remoteAddr: multiaddr(`/p2p/${peerId}`),
      direction: this.#directions.get(peerId) ?? 'inbound',
      status: 'open',
      newStream: async ([protocol = '']) => {
        const stream = await this.#scope.openStream(peerId, protocol, AbortSignal.timeout(OPEN_MS_MAX))
        this.#add(stream)
        return named(stream, protocol)
      },
    }
  }
}

type MemberConnection = Pick<Connection, 'remotePeer' | 'remoteAddr' | 'direction' | 'status'> & {
  readonly remotePeer: PeerId
  newStream(protocols: string[]): Promise<Stream>
}

/** Gives the stream its unprefixed protocol name, from which gossipsub infers the peer's features. */
function named(stream: Stream, protocol: string): Stream {
  return new Proxy(stream, {
    get(target, name) {
      if (name === 'protocol') return protocol
      const value: unknown = Reflect.get(target, name)
      return typeof value === 'function' ? value.bind(target) : value
    },
  })
}

const nothing = () => undefined
const silent: Logger = Object.assign(nothing, {
  enabled: false,
  error: nothing,
  trace: nothing,
  newScope: () => silent,
})
/** Gossipsub's log is only useful to its developers. */
const SILENT: ComponentLogger = { forComponent: () => silent }
