/** Carries the connections that containers open through their gateways: to apps in the same VPC, and to the services that they use. */
import type { Socket } from 'node:net'
import type { Duplex } from 'node:stream'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import { splice } from '../../../engine/tunnels/splice.ts'
import type { Router } from '../../services/router.ts'
import type { Instance } from '../../services/services.ts'
import type { Directory } from '../directory.ts'
import { isServing } from '../host/supervisor.ts'
import type { Supplied, Supply } from '../host/supply.ts'
import type { Resident, VpcCatalog } from './catalog.ts'
import type { Permits } from './permits.ts'
import type { Ports, PortsDeps } from './ports.ts'
import type { OnConnection } from './subnet.ts'

/** Clients typically time out after about a minute. */
const OPEN_MS_MAX = 30_000
/** For one node, while there are others to try. */
const TRY_MS_MAX = 5_000
const HTTP_PORT = 80

export type OutboundDeps = {
  network: ClosedNetwork
  catalog: VpcCatalog
  directory: Directory
  permits: Permits
  router: Pick<Router, 'dialer' | 'get'>
  open: Ports['open']
  instances: PortsDeps['instances']
}

export class Outbound implements Supply {
  readonly #deps: OutboundDeps

  constructor(deps: OutboundDeps) {
    this.#deps = deps
  }

  /** Only an early warning: `toServices` decides each connection. A service that nobody offers yet may come later. */
  check: NonNullable<Supply['check']> = ({ app: { uses = [] }, asker: { member } }) => {
    const { network, router } = this.#deps
    for (const service of uses) {
      for (const user of [member, network.membership.self]) {
        const missing = (router.get(network.name)?.instances.of(service) ?? []).map((one) => this.#missing(user, one))
        const [first] = missing
        if (first !== undefined && !missing.includes(undefined))
          throw new AgentError('not-allowed', first, {
            next: allowHint(network.known.nameOf(user), service, network.name),
          })
      }
    }
  }

  toVpc(vpc: string): OnConnection {
    return (socket, name, port) =>
      void this.#carry(socket, name, port, (signal) => this.#openApp(vpc, name, port, signal))
  }

  /** The service's node checks this node's grant. Those of the app's asker and authors are checked here. */
  toServices({ container }: Supplied): OnConnection {
    const { network, router, permits, instances } = this.#deps
    const isAllowed = (instance: Instance) => {
      // Another member may have deployed the same app since.
      const { askedBy = '', authors = [] } =
        instances().find(({ assignment }) => assignment.container === container)?.assignment ?? {}
      return [askedBy, ...authors].every((one) => {
        const member = one === network.self ? network.membership.self : network.members.get(one)
        return member !== undefined && this.#missing(member, instance) === undefined
      })
    }
    return (socket, service, port) => {
      const admits = (one: Instance) =>
        (one.port === port || (one.proto === 'http' && port === HTTP_PORT)) && one.proto !== 'udp' && isAllowed(one)
      void this.#carry(socket, service, port, async (signal) => {
        const tunnel = await router.dialer.open({ network: network.name, service, admits }, signal)
        permits.add(socket, () => isAllowed(tunnel.instance))
        return tunnel
      })
    }
  }

  /** The grant that a member lacks to connect to an instance. Its own services are always open to it. */
  #missing(from: ClosedNetwork['membership']['self'], { peerId, service }: Instance): string | undefined {
    const { members, membership } = this.#deps.network
    const to = members.get(peerId)
    if (to === undefined) return `the node that offers ${service} is not a member`
    if (Buffer.compare(to.key, from.key) === 0) return undefined
    const decision = membership.decide(from, to, `service:connect ${service}`)
    return decision.allowed ? undefined : decision.missing
  }

  /** Tries the nodes that have the name: those that serve first, and otherwise in random order, which spreads connections over replicas. */
  async #openApp(vpc: string, name: string, port: number, signal: AbortSignal): Promise<Duplex> {
    const { network, catalog, directory, permits, open } = this.#deps
    const rank = ({ name: app, peerId }: Resident) => {
      const isAway = peerId !== network.self && network.stateOf(peerId) !== 'here'
      const serves = directory.current(app).some((one) => one.peerId === peerId && isServing(one))
      return Number(isAway) * 2 + Number(!serves) + Math.random()
    }
    const candidates = catalog
      .residentsOf(vpc)
      .filter((one) => one.name === name || one.aliases.includes(name))
      .map((one) => ({ ...one, rank: rank(one) }))
      .sort((a, b) => a.rank - b.rank)
    let failure: unknown = new AgentError('not-found', `no app in the VPC ${vpc} has that name`)
    for (const [at, { name: app, peerId }] of candidates.entries()) {
      try {
        const limited = at === candidates.length - 1 ? signal : withTimeout(TRY_MS_MAX, signal)
        const stream = await open(peerId, { vpc, app, port }, limited)
        permits.add(stream, () => catalog.residentsOf(vpc).some((one) => one.peerId === peerId))
        return stream
      } catch (error) {
        signal.throwIfAborted()
        failure = error
      }
    }
    throw failure
  }

  /** Never rejects. */
  async #carry(socket: Socket, name: string, port: number, open: (signal: AbortSignal) => Promise<Duplex>) {
    const gone = new AbortController()
    socket.once('close', () => gone.abort(new AgentError('cancelled', 'the container disconnected')))
    try {
      await splice(socket, await open(withTimeout(OPEN_MS_MAX, gone.signal)))
    } catch (error) {
      this.#deps.network.log.debug({ name, port, reason: reasonOf(error) }, 'container.connect_failed')
      socket.destroy()
    }
  }
}
