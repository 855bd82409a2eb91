/**
 * Maps this node's ports on a home or office router, by NAT-PMP (nat-pmp.ts) or else UPnP (upnp.ts).
 *
 * This is opt-in (`port_mapping`), because it opens a firewall. Only the default gateway is contacted. Leases are short and renewed early, so mappings
 * expire after a crash and return soon after a router restart. They are released on shutdown.
 *
 * Mapped addresses are announced only in closed networks, and only if they are public. A router with a private external address is behind another NAT,
 * which has no mapping.
 */

import { setTimeout as delay } from 'node:timers/promises'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { WireError } from '../../../../protocols/error.ts'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import { Listeners } from '../../../base/listeners.ts'
import type { Log } from '../../../base/log.ts'
import { backoffMs } from '../../../base/loop.ts'
import { isPublicHost } from '../addresses.ts'
import { defaultGateway, type Gateway } from './gateway.ts'
import { NatPmp, type Transport } from './nat-pmp.ts'
import { findUpnp, PortTaken, type Upnp } from './upnp.ts'

const LEASE_SECONDS = 20 * 60
/** A restarted router has lost its mappings; this bounds how long that goes unnoticed. */
const RENEW_MS = 5 * 60_000
/** How often the route is polled, in case the machine has moved. */
const LOOK_MS = 5_000
/** Retry delay: the router may have been starting, or its owner may have just enabled mapping. */
const RETRY = { firstMs: 2 * 60_000, longestMs: 30 * 60_000 }
/** For a whole round: two protocols, each with its own timeouts, and several ports. */
const ROUND_MS_MAX = 20_000
const GIVE_BACK_MS_MAX = 1_000
/** Consecutive external ports to try when one is taken. */
const PORTS_TRIED_MAX = 8

/** `isDialled`: peers open mesh connections to this port. */
export type Port = { readonly transport: Transport; readonly port: number; readonly isDialled: boolean }
type Mapping = Port & { readonly externalPort: number }

type MappingState =
  /** Disabled by the user. */
  | 'off'
  | 'asking'
  | 'mapped'
  /** There is no router to ask, or it does not answer. */
  | 'none'
  /** The router refuses the mapping. */
  | 'refused'

export type MappingView = {
  readonly state: MappingState
  readonly gateway?: string
  readonly protocol?: 'nat-pmp' | 'upnp'
  /** As reported by the router. */
  readonly externalAddress?: string
  /** Whether that address is public. */
  readonly isPublic?: boolean
  readonly ports: readonly Mapping[]
  /** Why it is not mapped. */
  readonly reason?: string
}

/** Only NAT-PMP reports the lease. */
type Granted = { externalPort: number; leaseSeconds?: number }

/** One of the two protocols, once it has answered. */
type Router = {
  readonly protocol: 'nat-pmp' | 'upnp'
  externalAddress(signal: AbortSignal): Promise<string>
  map(wish: Mapping & { leaseSeconds: number }, signal: AbortSignal): Promise<Granted>
  unmap(mapping: Mapping, signal: AbortSignal): Promise<unknown>
  [Symbol.dispose](): void
}

export type PortMappingOptions = {
  /** The ports to map. */
  ports: () => readonly Port[]
  log: Log
  /** Finds the default gateway. */
  gateway?: () => Promise<Gateway | undefined>
  connect?: (gateway: Gateway, signal: AbortSignal) => Promise<Router>
}

export class PortMapping implements AsyncDisposable {
  readonly #options: PortMappingOptions
  readonly #stopping = new AbortController()
  readonly #listeners = new Listeners()
  #work: Promise<void> = Promise.resolve()
  #view: MappingView = { state: 'asking', ports: [] }

  private constructor(options: PortMappingOptions) {
    this.#options = options
  }

  /** Begins, and does not wait for the router. */
  static start(options: PortMappingOptions): PortMapping {
    const mapping = new PortMapping(options)
    mapping.#work = mapping.#run()
    return mapping
  }

  get view(): MappingView {
    return this.#view
  }

  /** Where members can dial a port of this node from outside, as multiaddrs without a peer id. */
  addresses(): Multiaddr[] {
    const { externalAddress, isPublic: isUsable, ports } = this.#view
    if (isUsable !== true) return []
    return ports
      .filter(({ isDialled }) => isDialled)
      .map(({ transport, externalPort: port }) =>
        multiaddr(`/ip4/${externalAddress}/${transport}/${port}${transport === 'udp' ? '/quic-v1' : ''}`),
      )
  }

  /** Reports changes of the mapped addresses. Returns an unsubscribe function. */
  onChange(listener: () => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Releases the ports if the router responds promptly. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort()
    await this.#work
  }

  async #run(): Promise<void> {
    const { signal } = this.#stopping
    const { gateway: find = defaultGateway } = this.#options
    let failures = 0
    while (!signal.aborted) {
      const gateway = await find()
      const restMs = await this.#hold(gateway)
      if (signal.aborted) return
      failures = restMs === undefined ? failures + 1 : 0
      await this.#rest(restMs ?? backoffMs(RETRY, failures), gateway)
    }
  }

  /** Keeps the ports mapped while the route and the router are unchanged. Resolves with the delay before the next round; undefined after a failure. */
  async #hold(gateway: Gateway | undefined): Promise<number | undefined> {
    const { connect = connectRouter, log } = this.#options
    if (gateway === undefined) {
      this.#tell({ state: 'none', ports: [], reason: 'there is no default gateway (IPv4)' })
      return LOOK_MS
    }
    let router: Router | undefined
    try {
      router = await connect(gateway, this.#limited())
      for (;;) {
        await this.#map(router, gateway)
        await this.#rest(RENEW_MS, gateway)
        if (this.#stopping.signal.aborted || !(await this.#isStill(gateway))) return 0
      }
    } catch (error) {
      if (!this.#stopping.signal.aborted) {
        log.info({ gateway: gateway.address, reason: reasonOf(error) }, 'ports.map_failed')
        const state = router === undefined ? 'none' : 'refused'
        this.#tell({ state, gateway: gateway.address, ports: [], reason: reasonOf(error) })
      }
      return undefined
    } finally {
      if (router !== undefined) await this.#giveBack(router)
    }
  }

  async #map(router: Router, gateway: Gateway): Promise<void> {
    const signal = this.#limited()
    const externalAddress = await router.externalAddress(signal)
    const ports: Mapping[] = []
    for (const port of this.#options.ports()) ports.push(await this.#mapOne(router, port, ports, signal))
    const view: MappingView = {
      state: 'mapped',
      gateway: gateway.address,
      protocol: router.protocol,
      externalAddress,
      isPublic: isPublicHost(externalAddress),
      ports,
    }
    const isNews = JSON.stringify(view) !== JSON.stringify(this.#view)
    if (isNews) this.#options.log.info({ externalAddress, protocol: router.protocol, ports }, 'ports.mapped')
    this.#tell(view)
  }

  /** Tries the previous external port, the local port number, and then the following ones. */
  async #mapOne(router: Router, port: Port, taken: readonly Mapping[], signal: AbortSignal): Promise<Mapping> {
    const before = this.#view.ports.find((one) => one.port === port.port && one.transport === port.transport)
    let externalPort = before?.externalPort ?? port.port
    for (let tries = 1; ; tries++) {
      try {
        const isOurs = taken.some((one) => one.transport === port.transport && one.externalPort === externalPort)
        if (isOurs) throw new PortTaken('mapped to another port of ours')
        const granted = await router.map({ ...port, externalPort, leaseSeconds: LEASE_SECONDS }, signal)
        if (granted.externalPort === 0 || granted.leaseSeconds === 0)
          throw new WireError('refused', `the router granted no mapping for port ${port.port}`)
        return { ...port, externalPort: granted.externalPort }
      } catch (error) {
        if (!(error instanceof PortTaken) || tries === PORTS_TRIED_MAX) throw error
        externalPort = externalPort < 65_535 ? externalPort + 1 : 1_024
      }
    }
  }

  async #giveBack(router: Router): Promise<void> {
    const signal = AbortSignal.timeout(GIVE_BACK_MS_MAX)
    const { ports } = this.#view
    // A mapping that cannot be released expires with its lease.
    for (const one of ports) await router.unmap(one, signal).catch(() => undefined)
    router[Symbol.dispose]()
    if (ports.length > 0) this.#tell({ ...this.#view, state: 'asking', ports: [] })
  }

  /** Waits, and stops early when the route changes or the agent stops. */
  async #rest(ms: number, gateway: Gateway | undefined): Promise<void> {
    const { signal } = this.#stopping
    for (const endMs = performance.now() + ms; performance.now() < endMs && !signal.aborted;) {
      await delay(Math.min(LOOK_MS, ms), undefined, { signal, ref: false }).catch(() => undefined)
      if (signal.aborted || !(await this.#isStill(gateway))) return
    }
  }

  async #isStill(gateway: Gateway | undefined): Promise<boolean> {
    const { gateway: find = defaultGateway } = this.#options
    const now = await find()
    return now?.address === gateway?.address && now?.localAddress === gateway?.localAddress
  }

  #limited(): AbortSignal {
    return withTimeout(ROUND_MS_MAX, this.#stopping.signal)
  }

  #tell(view: MappingView): void {
    const before = String(this.addresses())
    this.#view = view
    if (String(this.addresses()) !== before) this.#listeners.emit()
  }
}

/** Uses the first protocol that the router answers. Maps nothing yet. @throws {WireError} the UPnP error */
export async function connectRouter(gateway: Gateway, signal: AbortSignal): Promise<Router> {
  const pmp = await NatPmp.to(gateway.address)
  try {
    await pmp.externalAddress(signal)
    return byNatPmp(pmp)
  } catch {
    pmp[Symbol.dispose]()
    signal.throwIfAborted()
  }
  return byUpnp(await findUpnp(gateway, signal))
}

function byNatPmp(pmp: NatPmp): Router {
  return {
    protocol: 'nat-pmp',
    externalAddress: (signal) => pmp.externalAddress(signal),
    map: (wish, signal) => pmp.map(wish, signal),
    unmap: ({ transport, port }, signal) => pmp.map({ transport, port, externalPort: 0, leaseSeconds: 0 }, signal),
    [Symbol.dispose]: () => pmp[Symbol.dispose](),
  }
}

function byUpnp(upnp: Upnp): Router {
  return {
    protocol: 'upnp',
    externalAddress: (signal) => upnp.externalAddress(signal),
    map: (wish, signal) => upnp.map(wish, signal),
    unmap: (mapping, signal) => upnp.unmap(mapping, signal),
    [Symbol.dispose]: () => undefined,
  }
}
