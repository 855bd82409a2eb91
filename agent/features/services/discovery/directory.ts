/**
 * The services that discovery publishes: each usable instance, with the loopback address at which this machine reaches it. Unhealthy and draining
 * instances are filtered out here, so no client ever sees them.
 */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { AgentError } from '../../../base/error.ts'
import { serviceName } from '../internal-names.ts'
import type { Listed } from '../names/name-listeners.ts'
import { type Instance, isUsable, preferAllowed, type Resolved, type ServiceNames } from '../services.ts'
import { ENDPOINTS_MAX, listedServices } from './listing.ts'

export type Endpoint = Listed & { instance: Instance }
export type Service = {
  /** `web.home.internal`. */
  name: string
  network: string
  service: string
  /** Whether all its usable instances use the `http` protocol; if none is usable, whether all the others do. */
  isHttp: boolean
  /** Usable instances only. */
  instances: readonly Instance[]
}

type Init = {
  services: ServiceNames
  /** Clients keep asking for a name, which must not pass from one network to another. */
  lastingName: (name: string) => string | undefined
  /** Returns a name's address and port, and starts listening there. */
  hold: (name: string) => Promise<Listed | undefined>
  /** Zone of this node in a network. */
  zoneIn: (network: string) => string | undefined
  /** Called for each list, with the services for which it had no room. */
  onListed: (leftOut: Resolved[]) => void
}

export class Directory {
  readonly #init: Init
  readonly #isWanted: () => boolean

  constructor(init: Init, isWanted = () => true) {
    this.#init = init
    this.#isWanted = isWanted
  }

  /** The same directory for one client. Its work stops once `isWanted` is false, so that abandoned requests end. */
  for(isWanted: () => boolean): Directory {
    return new Directory(this.#init, isWanted)
  }

  /** Sorted by name, and short enough for one request to name them all. */
  list(): Service[] {
    const { services, onListed } = this.#init
    const all = services.list().flatMap((resolved) => streamsOf(resolved) ?? [])
    const listed = listedServices(all)
    onListed(all.slice(listed.length))
    return listed.map(serviceOf).sort((a, b) => (a.name < b.name ? -1 : 1))
  }

  /** Accepts any form of the name. Undefined if no member offers the service. */
  async find(name: string): Promise<Service | undefined> {
    if (!(await this.#isWantedNextTurn())) return undefined
    try {
      const lasting = this.#init.lastingName(name)
      const resolved = lasting === undefined ? undefined : this.#init.services.resolve(lasting)
      const streams = resolved && streamsOf(resolved)
      return streams && serviceOf(streams)
    } catch (error) {
      if (error instanceof AgentError) return undefined
      throw error
    }
  }

  /** Starts listening for a service's instances and returns their addresses. Omits instances whose port could not be bound. */
  async endpointsOf({ instances }: Service): Promise<Endpoint[]> {
    const endpoints: Endpoint[] = []
    for (const instance of instances.slice(0, ENDPOINTS_MAX)) {
      if (!(await this.#isWantedNextTurn())) break
      const held = await this.#init.hold(serviceName(instance))
      if (held !== undefined) endpoints.push({ instance, ...held })
    }
    return endpoints
  }

  zoneIn(network: string): string | undefined {
    return this.#init.zoneIn(network)
  }

  onChange(listener: () => void): () => void {
    return this.#init.services.onChange(listener)
  }

  /** Lets other work run, since one request can cover thousands of names and instances. */
  async #isWantedNextTurn(): Promise<boolean> {
    await nextTurn()
    return this.#isWanted()
  }
}

/** UDP instances are omitted, because Envoy and similar clients connect over TCP. Undefined if no other remains. */
function streamsOf(resolved: Resolved): Resolved | undefined {
  const instances = preferAllowed(resolved.instances).filter(({ proto }) => proto !== 'udp')
  return instances.length === 0 ? undefined : { ...resolved, instances }
}

function serviceOf({ network, service, node, instances: streams }: Resolved): Service {
  const usable = streams.filter(isUsable)
  return {
    name: serviceName({ service, node, network }),
    network,
    service,
    isHttp: (usable.length > 0 ? usable : streams).every(({ proto }) => proto === 'http'),
    instances: usable.sort((a, b) => (a.peerId < b.peerId ? -1 : 1)),
  }
}
