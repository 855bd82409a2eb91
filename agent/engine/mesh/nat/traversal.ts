/** NAT traversal between members: relays, STUN and hole punching. */
import type { Log } from '../../../base/log.ts'
import type { Gate } from '../admission/gate.ts'
import type { Host } from '../host.ts'
import { Guests } from '../relay/guests.ts'
import { type RelayNetwork, Relays } from '../relay/relays.ts'
import { Puncher } from './puncher.ts'
import { StunClient } from './stun-client.ts'
import { StunServer } from './stun-server.ts'

export type TraversalOptions = {
  host: Host
  gate: Gate
  /** Multiaddrs that libp2p listens on. */
  listen: readonly string[]
  /** Whether to relay for other members. */
  relay: boolean
  /** First UDP port of the STUN server; undefined when off. */
  reflectPort: number | undefined
  /** Whether to upgrade relayed connections by hole punching. */
  punch: boolean
  log: Log
}

type TraversalNetwork = RelayNetwork & { scope: { connected(): string[] } }

export class Traversal implements AsyncDisposable {
  /** Discovers this node's public UDP address. */
  readonly stun: StunClient
  /** Non-members that are admitted only to be relayed to a member, and this node when it is such a guest. */
  readonly guests: Guests
  readonly #relays: Relays
  readonly #stunServer: StunServer
  readonly #puncher: Puncher
  readonly #scopes = new Map<string, RelayNetwork['scope']>()

  private constructor(
    { host, punch, log }: TraversalOptions,
    parts: { relays: Relays; guests: Guests; stunServer: StunServer },
  ) {
    this.#relays = parts.relays
    this.guests = parts.guests
    this.#stunServer = parts.stunServer
    const hostOf = (peerId: string) => host.hostOf(peerId)
    const touchQuic: Host['touchQuic'] = (peerId, at, signal) => host.touchQuic(peerId, at, signal)
    this.stun = new StunClient({ scopes: () => [...this.#scopes.values()], hostOf, touchQuic, log })
    this.#puncher = new Puncher({ host, stun: this.stun, isOn: punch, log })
  }

  static async start(options: TraversalOptions): Promise<Traversal> {
    const { host, listen, reflectPort, log } = options
    const quicFrom = (peerId: string) => host.quic?.cameFrom(peerId)
    const all = new Set(listen.flatMap((address) => /^\/ip[46]\/([^/]+)\//.exec(address)?.[1] ?? []))
    const hosts = reflectPort === undefined ? [] : [...all]
    const { gate, relay } = options
    const relays = new Relays({ host, carries: relay, log })
    const guests = await Guests.start({ host, gate, relays, log })
    const stunServer = await StunServer.start({ hosts, port: reflectPort ?? 0, quicFrom, log })
    return new Traversal(options, { relays, guests, stunServer })
  }

  /** Runs relaying, STUN (both as client and server) and hole punching in a network until disposed. */
  async serve(id: string, network: TraversalNetwork): Promise<AsyncDisposable> {
    await using stack = new AsyncDisposableStack()
    const { scope } = network
    stack.use(await this.#relays.serve(id, network))
    stack.use(await this.#stunServer.serve(scope, (peerId) => scope.connected().includes(peerId)))
    stack.use(await this.#puncher.serve(scope))
    this.#scopes.set(id, scope)
    stack.defer(() => void this.#scopes.delete(id))
    return stack.move()
  }

  get stunPorts(): readonly number[] {
    return this.#stunServer.ports
  }

  /** Streams currently relayed for others. */
  get carriedCount(): number {
    return this.#relays.carriedCount
  }

  /** To be called when a network's policy has changed. */
  recheck(id: string): void {
    this.#relays.recheck(id)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.guests[Symbol.asyncDispose]()
    await this.#puncher[Symbol.asyncDispose]()
    await this.#relays[Symbol.asyncDispose]()
    await this.#stunServer[Symbol.asyncDispose]()
  }
}
