/** Resolves service names (internal-names.ts) to instances across this node's closed networks. A bare `web` means the default network. */
import { Listeners } from '../../base/listeners.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { normalName, parseServiceName } from './internal-names.ts'

/**
 * How long a node has to come back after it last announced an instance, and so the longest that a connection waits for it. An agent restarts in a
 * few seconds, and clients typically time out after about a minute.
 */
export const AWAY_MS_MAX = 20_000

/** The current state of one node's offer of a service. */
export type Instance = {
  /** Content address of the offer: its CID. */
  readonly id: string
  /** Name of the network, as this node calls it. */
  readonly network: string
  readonly service: string
  readonly peerId: string
  /** Name of the member, or its peer id if the name is contested. */
  readonly node: string
  readonly proto: Proto
  /** Where the application listens on its node. */
  readonly port: number
  readonly labels: Readonly<Record<string, string>>
  /** Share of new streams among equal instances. 0 marks a standby, used only if no other is available. */
  readonly weight: number
  readonly state: InstanceState
  /** Label `zone` of the member's certificate. */
  readonly zone?: string
  /** Measured round-trip time. Absent while the peer is disconnected. */
  readonly rttMs?: number
  /** The policy does not let this node connect to it. */
  readonly isForbidden?: true
}
export type Proto = 'tcp' | 'udp' | 'http'
export type InstanceState = 'healthy' | 'ill' | 'draining' | 'unknown'

export type Resolved = {
  readonly network: string
  readonly service: string
  /** Set if the name selects a single node. Spelled as in its instances. */
  readonly node?: string
  /** Unordered. Includes unhealthy and draining instances. */
  readonly instances: readonly Instance[]
}

export interface ServiceNames {
  /** Undefined when no member offers it. */
  resolve(name: string): Resolved | undefined
  /** One entry per service and network. */
  list(): Resolved[]
  /** Calls the listener when instances are added, removed or changed, once per batch. Returns a function that unsubscribes. */
  onChange(listener: () => void): () => void
}

/** The services of one network. */
export type ServiceSource = {
  /** The network's local name. */
  readonly name: string
  readonly instances: {
    services(): string[]
    /** With `node`, it may leave out the instances of other members. */
    of(service: string, node?: string): Instance[]
    onChange(listener: () => void): () => void
  }
}

export class Services implements ServiceNames {
  readonly #sources = new Map<string, { source: ServiceSource; unlisten: () => void }>()
  readonly #listeners = new Listeners()
  readonly #networks: Pick<RunningNetworks, 'byDefault'>
  readonly #pick: (instances: Instance[]) => Instance[]

  /** `pick` chooses among the instances that a name means. */
  constructor(networks: Pick<RunningNetworks, 'byDefault'>, pick = (instances: Instance[]) => instances) {
    this.#pick = pick
    this.#networks = networks
  }

  /** Adds a network. Returns a function that removes it. */
  add(source: ServiceSource): () => void {
    this.#sources.get(source.name)?.unlisten()
    this.#sources.set(source.name, { source, unlisten: source.instances.onChange(() => this.#listeners.emit()) })
    this.#listeners.emit()
    return () => {
      const known = this.#sources.get(source.name)
      if (known?.source !== source) return
      known.unlisten()
      this.#sources.delete(source.name)
      this.#listeners.emit()
    }
  }

  resolve(name: string): Resolved | undefined {
    const parts = parseServiceName(normalName(name) ?? '')
    if (parts === undefined) return undefined
    const { service, node, network = this.#networks.byDefault()?.name } = parts
    return network === undefined ? undefined : this.#resolved(network, service, node)
  }

  list(): Resolved[] {
    return [...this.#sources].flatMap(([network, { source }]) =>
      source.instances.services().flatMap((service) => this.#resolved(network, service) ?? []),
    )
  }

  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  #resolved(network: string, service: string, label?: string): Resolved | undefined {
    const all = this.#sources.get(network)?.source.instances.of(service, label) ?? []
    // Host names lose the case of a peer id. It goes before a member whose name imitates it.
    const node =
      label && (all.find((one) => one.node === one.peerId && one.node.toLowerCase() === label)?.node ?? label)
    const instances = this.#pick(node === undefined ? all : all.filter((one) => one.node === node))
    if (instances.length === 0) return undefined
    return { network, service, ...(node !== undefined && { node }), instances }
  }
}

/** Whether the instance accepts new connections. */
export function isUsable({ state }: Pick<Instance, 'state'>): boolean {
  return state === 'healthy' || state === 'unknown'
}

/** A forbidden instance must not decide a service's protocol or port, or get a share of its traffic. If all are, a connection shows why. */
export function preferAllowed(instances: readonly Instance[]): Instance[] {
  const allowed = instances.filter(({ isForbidden }) => !isForbidden)
  return allowed.length > 0 ? allowed : [...instances]
}

/** A state as people read it. The wire and the API say `ill`. */
export function showState(state: InstanceState): string {
  return state === 'ill' ? 'unhealthy' : state
}
