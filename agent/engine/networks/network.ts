/**
 * A network as it runs on this node: its records, the nodes in it, and streams to them. The open network is a plain `Network`; a closed one
 * adds members and a policy (closed-network.ts). Features take part through `NetworkHooks`.
 */

import { OPEN_NETWORK } from '../../../protocols/records/record.ts'
import { withTimeout } from '../../base/abort.ts'
import type { Log } from '../../base/log.ts'
import type { Names } from '../catalog/nodes.ts'
import { Nodes } from '../catalog/nodes.ts'
import type { PresenceOptions } from '../catalog/presence.ts'
import { Presence } from '../catalog/presence.ts'
import { Records } from '../catalog/records.ts'
import { Renewer } from '../catalog/renewer.ts'
import { Replicator } from '../catalog/replicator.ts'
import type { Sources } from '../content/content.ts'
import { OPEN_NETWORK_ID } from '../content/publication-key.ts'
import type { NodeKey } from '../credentials/keys/node-key.ts'
import { publisherOf } from '../credentials/keys/peer-id.ts'
import { Topic } from '../mesh/gossip.ts'
import type { Host } from '../mesh/host.ts'
import { Providers } from '../mesh/peering/providers.ts'
import type { Streams } from '../mesh/streams.ts'
import type { Database } from '../state/database.ts'
import { OPEN_NETWORK_NAME } from './admission-control.ts'
import { ConnectedKeys } from './connected-keys.ts'
import { type PeerStandings, rankSources } from './source-ranks.ts'

/** A provider that the DHT has not named by then is of no use to the waiting client. */
const PROVIDERS_MS_MAX = 5_000
/** Records that one feature withdraws when this node leaves. Each costs a commit, and the rest expire by themselves. */
export const WITHDRAWN_MAX = 1_000

/** What a feature does in each network. Whatever it puts on `stack` is disposed when the network stops. */
export type NetworkHooks = {
  /** Attaches indexes to the records. Runs before replication starts and is undone after it stops, so an index misses no record. */
  index?(network: Network, stack: AsyncDisposableStack): void
  /** Serves protocols and publishes records. Replication runs for as long as this does. */
  join?(network: Network, stack: AsyncDisposableStack): Promise<void> | void
  /** This node is about to leave: withdraws the feature's records, and returns how many. */
  withdraw?(network: Network): number
  /** Deletes what the feature stores for a network that was left. Repeated at the next start if it was interrupted. */
  forget?(id: string): Promise<void> | void
  /** Ids of the networks that the feature stores something for, so that an interrupted `forget` is noticed. */
  storedFor?(): Iterable<string>
}

export type NetworkInit = Pick<
  Network,
  'id' | 'name' | 'self' | 'db' | 'records' | 'nodes' | 'names' | 'streams' | 'providers' | 'log'
> & { standings?: PeerStandings }

/** Who may hold some content: the publishers that the user chose, and peers that claim to. `claimed` is called only if the former do not suffice. */
export type Leads = { chosen?: readonly string[]; claimed: () => Iterable<string> | Promise<Iterable<string>> }

/** Why nobody in a network would see what this node publishes, and what to do about it. */
export type PublishRefusal = { why: string; next: string }

export class Network {
  /** In hexadecimal. */
  readonly id: string
  /** The local name. */
  readonly name: string
  /** This node's peer id. */
  readonly self: string
  readonly db: Database
  readonly records: Records
  /** Nodes that are online. */
  readonly nodes: Nodes
  readonly names: Names
  readonly streams: Streams
  /** The DHT. Closed networks have none, so that no outsider learns what they hold. */
  readonly providers: Providers | undefined
  readonly log: Log
  /** Undefined in a closed network, where all peers are members. */
  readonly #standings: PeerStandings | undefined
  #replicator: Replicator | undefined

  protected constructor(init: NetworkInit) {
    this.id = init.id
    this.name = init.name
    this.self = init.self
    this.db = init.db
    this.records = init.records
    this.nodes = init.nodes
    this.names = init.names
    this.streams = init.streams
    this.providers = init.providers
    this.log = init.log
    this.#standings = init.standings
  }

  /** Runs the open network, whose records are in the state database, until `stack` is disposed. */
  static async startOpen(
    { db, key, host, parts, log }: { db: Database; key: NodeKey; host: Host; parts: readonly NetworkHooks[]; log: Log },
    presence: PresenceOptions['body'],
    isMember: (publisher: Uint8Array) => boolean,
    stack: AsyncDisposableStack,
  ): Promise<Network> {
    const { dht, pubsub, peerId: self } = host
    if (dht === undefined || pubsub === undefined) throw new Error('the open network is disabled on this host')
    const keys = new ConnectedKeys(() => host.connected())
    const groupOf = (publisher: Uint8Array) => {
      const peerId = keys.peerIdOf(publisher)
      return peerId === undefined ? undefined : host.groupOf(peerId)
    }
    const records = stack.use(new Records(db, { network: OPEN_NETWORK, signer: key, groupOf, isMember, log }))
    const nodes = stack.use(new Nodes(records, { isOpen: true }))
    const providers = stack.use(Providers.start({ dht, host, log }))
    const [id, name] = [OPEN_NETWORK_ID, OPEN_NETWORK_NAME]
    const standings: PeerStandings = {
      // The host knows only the connected ones.
      isMember(peerId) {
        const publisher = publisherOf(peerId)
        return host.isMember(peerId) || (publisher !== undefined && isMember(publisher))
      },
      wasOfUse: (peerId) => records.wasOfUse(peerId),
      groupOf: (peerId) => host.groupOf(peerId),
    }
    host.useWasOfUse(standings.wasOfUse)
    const init = { id, name, self, db, records, nodes, names: nodes, streams: host, providers, standings, log }
    const network = new Network(init)
    await network.run(parts, stack, () => {
      const gossip = stack.use(Topic.join(pubsub, `undernet/records/${id}`, log, (peerId) => host.chargedTurn(peerId)))
      return Replicator.start({ records, gossip, peers: host, log })
    })
    stack.use(Presence.start({ records, body: presence, nodeCount: () => nodes.count, log }))
    return network
  }

  /** Peer ids of the connected peers. */
  connected(): string[] {
    return this.streams.connected()
  }

  /** The peers' clocks minus ours; undefined until one is known. */
  clockOffsetMs(): number | undefined {
    return this.#replicator?.clockOffsetMs()
  }

  /** See `Replicator.follow`. */
  follow(peerId: string): void {
    this.#replicator?.follow(peerId)
  }

  /** See `Replicator.syncNow`. */
  async syncNow(peerId: string): Promise<void> {
    await this.#replicator?.syncNow(peerId)
  }

  /** Undefined when this node may publish with this verb, as it always may in the open network. */
  refusal(_verb: string): PublishRefusal | undefined {
    return undefined
  }

  /** Keeps this node's records of one kind from expiring, until disposed. */
  renew(kind: string, leaseMs: number): Disposable {
    return Renewer.start({ records: this.records, leases: { [kind]: leaseMs }, log: this.log })
  }

  /** The publishers that the user chose, and then the peers that claim to hold some content, best first. Leaves out those that are not worth asking. */
  ranked(claimed: Iterable<string>, chosen: readonly string[] = []): string[] {
    const others = this.#standings ? rankSources(claimed, this.#standings) : claimed
    return [...new Set([...chosen, ...others])].filter((peerId) => peerId !== this.self)
  }

  /** Peers that may hold some content, each once: the chosen ones, those that claim it, then the providers in the DHT or else the connected members. */
  sources(cid: string, leads: Leads, signal: AbortSignal): AsyncIterable<string> & Sources {
    const isTrusted = (peerId: string) => leads.chosen?.includes(peerId) || this.#standings?.isMember(peerId) === true
    return Object.assign(this.#sources(cid, leads, signal), { isTrusted })
  }

  async *#sources(cid: string, { chosen, claimed }: Leads, signal: AbortSignal): AsyncGenerator<string> {
    const { providers, self } = this
    const seen = new Set([self])
    const isNew = (peerId: string) => !seen.has(peerId) && Boolean(seen.add(peerId))
    yield* chosen?.filter(isNew) ?? []
    yield* this.ranked([...(await claimed()), ...(providers === undefined ? this.connected() : [])]).filter(isNew)
    if (providers === undefined) return
    const limited = withTimeout(PROVIDERS_MS_MAX, signal)
    try {
      for await (const peerId of providers.find(cid, limited)) if (isNew(peerId)) yield peerId
    } catch (error) {
      if (signal.aborted || !limited.aborted) throw error
    }
  }

  protected get hasSynced(): boolean {
    return this.#replicator?.hasSynced === true
  }

  protected async run(
    parts: readonly NetworkHooks[],
    stack: AsyncDisposableStack,
    replicate: () => Promise<Replicator>,
  ): Promise<void> {
    for (const part of parts) part.index?.(this, stack)
    this.#replicator = stack.use(await replicate())
    for (const part of parts) await part.join?.(this, stack)
  }
}

/** A feature's state in each network: set in `index` or `join`, and gone with the network. */
export class PerNetwork<T> extends WeakMap<Network, T> {
  of(network: Network): T {
    const value = this.get(network)
    if (value === undefined) throw new Error(`a feature has not joined the network ${network.name}`)
    return value
  }
}
