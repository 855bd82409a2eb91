/** Reachability from outside: port mappings on the router, the addresses announced in closed networks, and reacting to network changes. */

import { multiaddr } from '@multiformats/multiaddr'
import { Listeners } from '../../../base/listeners.ts'
import type { Log } from '../../../base/log.ts'
import { portIn } from '../addresses.ts'
import type { Host } from '../host.ts'
import type { MeshConfig } from '../keys.ts'
import { watchNetwork } from './network-change.ts'
import { type MappingView, type Port, PortMapping } from './port-mapping.ts'

/** A node normally listens on one port of each kind. */
const PORTS_MAX = 8

export type ReachDeps = {
  host: Pick<Host, 'peerId' | 'addresses' | 'dropDead'>
  config: Pick<MeshConfig, 'portMapping'>
  /** The port for bulk connections; undefined when they are off. */
  lanePort: () => number | undefined
  log: Log
}

/** Something that must start over when the machine's network changes. */
type NetworkListener = { networkChanged(): void }

export class Reach implements AsyncDisposable {
  readonly #deps: ReachDeps
  readonly #mapping: PortMapping | undefined
  readonly #change: Disposable
  readonly #networkListeners = new Listeners()
  readonly #addressListeners = new Listeners()

  constructor(deps: ReachDeps) {
    const { config, log } = deps
    this.#deps = deps
    this.#mapping = config.portMapping ? PortMapping.start({ ports: () => this.#ports(), log }) : undefined
    this.#mapping?.onChange(() => this.#addressListeners.emit())
    this.#change = watchNetwork({ onChange: () => this.#begin(), log })
  }

  /** Addresses, with peer id, at which members can dial this node. External ones come first, since there are few of them. */
  addresses(): string[] {
    const { host } = this.#deps
    const outside = this.#mapping?.addresses() ?? []
    return [...outside.map((address) => `${address.toString()}/p2p/${host.peerId}`), ...host.addresses()]
  }

  mapping(): MappingView {
    return this.#mapping?.view ?? { state: 'off', ports: [] }
  }

  /** Calls the listener when the addresses may have changed. Returns a function that unsubscribes. */
  onAddresses(listener: () => void): () => void {
    return this.#addressListeners.add(listener)
  }

  /** Notifies the listener whenever the machine changes networks or wakes from sleep. */
  onNetworkChange(listener: NetworkListener): void {
    this.#networkListeners.add(() => listener.networkChanged())
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#change[Symbol.dispose]()
    await this.#mapping?.[Symbol.asyncDispose]()
  }

  #begin(): void {
    this.#deps.host.dropDead()
    this.#networkListeners.emit()
    this.#addressListeners.emit()
  }

  /** The distinct IPv4 listening ports. */
  #ports(): Port[] {
    const own = this.#deps.host.addresses().flatMap((address) => portIn(multiaddr(address)) ?? [])
    const lanePort = this.#deps.lanePort()
    const lanes = lanePort ? [{ transport: 'tcp', port: lanePort, isDialled: false } as const] : []
    const all: Port[] = [...own.map((one) => ({ ...one, isDialled: true })), ...lanes]
    return [...new Map(all.map((one) => [`${one.transport} ${one.port}`, one])).values()].slice(0, PORTS_MAX)
  }
}
