/**
 * Offers the ports of this node's instances as services, while the instances are able to serve.
 *
 * Known gap: they are offered with this node's grants, so an app reaches every member that this node may offer the name
 * to.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { type App, servicesOf } from '../../../../protocols/run/app.ts'
import { OFFERS_PER_NODE_MAX } from '../../../../protocols/service/service.ts'
import { AgentError } from '../../../base/error.ts'
import type { InstanceOffering, Offers } from '../../services/offers/offers.ts'
import type { Flows } from '../../services/tunnels/flows.ts'
import { portKey } from './container-spec.ts'
import type { Instance } from './instance.ts'
import type { Place } from './offered-ports.ts'
import { isServing } from './supervisor.ts'

/** Time for requests in flight before their instance is told to stop. Idle connections would never end by themselves. */
const DRAIN_MS_MAX = 3_000

export type InstanceServicesDeps = {
  network: string
  offers: Pick<Offers, 'get' | 'list' | 'offerInstances'>
  flows: Pick<Flows, 'list'>
}

export class InstanceServices {
  readonly #deps: InstanceServicesDeps

  constructor(deps: InstanceServicesDeps) {
    this.#deps = deps
  }

  /** @throws {AgentError} `usage`, `taken`, `limit` unless this node can offer the app's services beside those of `others` */
  check(name: string, app: App, others: readonly Instance[]): void {
    const { offers } = this.#deps
    const wanted = namesOf(name, app)
    const invalid = wanted.find((one, at) => wanted.indexOf(one) !== at || one.length > 63)
    if (invalid !== undefined)
      throw new AgentError('usage', `"${invalid}" is too long for a service, or names two ports`, {
        next: 'Name each port, as in `--offer admin=9090`.',
      })
    const rivals = others.filter(({ assignment }) => assignment.name !== name)
    const reserved = new Set(rivals.flatMap((one) => namesOf(one.assignment.name, one.app)))
    for (const offer of offers.list()) if (offer.instancePorts === undefined) reserved.add(offer.name)
    const taken = wanted.find((one) => reserved.has(one))
    if (taken !== undefined)
      throw new AgentError('taken', `another program offers the service ${taken} there`, {
        next: 'Choose another name, as in `--offer NAME=PORT`, or another machine with --node.',
      })
    // Other instances of the same app may have other ports.
    const all = new Set([...reserved, ...wanted, ...others.flatMap((one) => namesOf(one.assignment.name, one.app))])
    if (all.size > OFFERS_PER_NODE_MAX)
      throw new AgentError('limit', `a machine can offer at most ${OFFERS_PER_NODE_MAX} services in a network`, {
        next: 'Choose another machine with --node.',
      })
  }

  update(instances: readonly Instance[]): void {
    const offerings = new Map<string, InstanceOffering & { ports: Place[] }>()
    for (const { assignment, app, supervisor, status, isDraining } of instances) {
      if (!isDraining && !isServing(status)) continue
      for (const offer of servicesOf(assignment.name, app)) {
        const { service: name, port, proto } = offer
        const offering = offerings.get(name) ?? { name, port, proto, ports: [] }
        const local = supervisor?.ports.get(portKey(offer))
        if (!isDraining && local !== undefined) offering.ports.push(local)
        offerings.set(name, offering)
      }
    }
    this.#deps.offers.offerInstances([...offerings.values()])
  }

  /** Waits a little for the connections that are open to an instance's services. */
  async drained({ assignment, app }: Instance, msMax = DRAIN_MS_MAX, signal?: AbortSignal): Promise<void> {
    const names = namesOf(assignment.name, app)
    const open = this.#deps.flows
      .list()
      .filter(({ network, service }) => network === this.#deps.network && names.includes(service))
      .map(({ stream }) => new Promise<void>((resolve) => void stream.once('close', resolve)))
    await Promise.race([Promise.all(open), delay(msMax, undefined, { ref: false, signal }).catch(() => undefined)])
  }
}

function namesOf(name: string, app: App): string[] {
  return servicesOf(name, app).map(({ service }) => service)
}
