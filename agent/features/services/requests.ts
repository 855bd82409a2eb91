/** Handles the local API's requests about services: offers, forwards, traces and open tunnels. */

import { isGoodName } from '../../../protocols/membership/words.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { addressesOf } from '../../base/lookups.ts'
import { allowHint } from '../../engine/credentials/missing-right.ts'
import type { RunningNetworks, Spelled } from '../../engine/networks/running-networks.ts'
import { userName } from '../../linux/account-files.ts'
import { acceptingOnLoopback } from '../../linux/sockets/bound-sockets.ts'
import { intended } from '../../tools/config/nearest.ts'
import { parseServiceName, serviceName } from './internal-names.ts'
import { checkText } from './offers/health.ts'
import { takenNameRefusal, takesName } from './offers/member-names.ts'
import type { Offer } from './offers/offers.ts'
import { metadataReason } from './offers/own-ports.ts'
import { offeringOf, type Routed, type Router } from './router.ts'
import type {
  AddServiceRequest,
  ConnectionList,
  DrainRequest,
  ForwardEvent,
  ForwardRequest,
  InstanceView,
  OfferView,
  PortList,
  ServiceDetail,
  ServiceList,
  ServiceView,
  TraceResult,
  TraceStep,
} from './schemas.ts'
import { type Instance, preferAllowed, type Resolved, showState } from './services.ts'
import { forwardUntil } from './tunnels/forwards.ts'

/** For all steps together. */
const TRACE_MS_MAX = 20_000
/** More than anybody would choose from. */
const PORTS_MAX = 100

export type RoutingApiDeps = {
  router: Router
  networks: Pick<RunningNetworks, 'joined' | 'byDefault' | 'missingByDefault' | 'absenceFrom' | 'expectDefault'>
  self: string
  /** Resolves user input to a network's local name. @throws {AgentError} `not-found` */
  networkName: (network: string | undefined) => string | undefined
  /** Connects to the peer if necessary and measures the round-trip time. */
  ping: (peerId: string, signal: AbortSignal) => Promise<{ rttMs: number; address: string }>
  log: Log
}

export class ServiceRequests {
  readonly #deps: RoutingApiDeps

  constructor(deps: RoutingApiDeps) {
    this.#deps = deps
  }

  services(network?: string): ServiceList {
    const only = this.#deps.networkName(network)
    const shown = this.#deps.router.networks().filter(({ name }) => only === undefined || name === only)
    // First, since it brings up to date who is absent.
    const offline = shown.flatMap(({ name, offline }) =>
      offline.list().map(({ service, node, silentMs }) => ({
        address: serviceName({ service, network: name }),
        node,
        seconds: Math.round(silentMs / 1_000),
      })),
    )
    const services = shown.flatMap((one) => {
      const names = new Set([...one.instances.services(), ...one.offers.list().map(({ name }) => name)])
      return [...names].flatMap((name) => this.#view(one, name) ?? [])
    })
    services.sort((a, b) => a.network.localeCompare(b.network) || a.name.localeCompare(b.name))
    return { services, ...(offline.length > 0 && { offline }) }
  }

  /** Across all networks. */
  instances(): InstanceView[] {
    return this.#deps.router
      .networks()
      .flatMap((routed) => routed.instances.services().flatMap((service) => routed.online(service)))
      .map((one) => this.#instance(one))
  }

  service(name: string, network?: string): ServiceDetail {
    const only = this.#deps.networkName(network)
    const found = this.#deps.router.services.resolve(only === undefined ? name : `${name}.${only}`)
    const routed = found && this.#deps.router.get(found.network)
    if (found !== undefined && routed?.online(found.service).length) return this.#detail(routed, found.service, found)
    const offering = this.#offering(name, only ?? this.#deps.networks.byDefault()?.name)
    if (offering !== undefined) return this.#detail(offering, name)
    throw this.#missing(name, only)
  }

  async add(request: AddServiceRequest): Promise<ServiceDetail> {
    const routed = this.#place(request.network)
    const lapse = routed.lapse()
    if (lapse !== undefined) throw lapse
    const { name, host = '127.0.0.1', port, proto, labels = {}, weight = 1, proxyProtocol = false } = request
    if (!isGoodName(name)) throw new AgentError('usage', `a service cannot be called ${name}: it looks like an id`)
    const check = request.check ?? (proto === 'udp' ? 'none' : 'tcp')
    if (proto === 'udp' && (check !== 'none' || proxyProtocol))
      throw new AgentError('usage', 'UDP services support neither health checks nor the PROXY protocol')
    const [found] = await addressesOf(host).catch(() => [])
    const place = { host: found?.address ?? host, port, proto }
    const refusal = metadataReason({ host, port }) ?? this.#deps.router.refusalOf(place)
    if (refusal !== undefined)
      throw new AgentError('usage', refusal, { next: 'Specify the address and port of the application.' })
    const unseen = unseenIn(routed, name)
    if (unseen !== undefined) {
      throw new AgentError('not-allowed', `no member of "${routed.name}" would see the service: ${unseen.why}`, {
        next: unseen.next,
      })
    }
    routed.offers.add(offeringOf({ name, host, port, proto, check, labels, weight, proxyProtocol }))
    this.#deps.log.info({ service: name, network: routed.name }, 'service.added')
    // One failure does not make a service unhealthy yet, but a mistyped port should show at once.
    const why = await routed.offers.examine(name)
    const detail = this.#detail(routed, name)
    return why === undefined || detail.offer === null ? detail : { ...detail, offer: { ...detail.offer, why } }
  }

  drain({ name, undo = false, network }: DrainRequest): ServiceDetail {
    const routed = this.#offeringOf(name, network)
    routed.offers.drain(name, !undo)
    this.#deps.log.info({ service: name, network: routed.name, draining: !undo }, 'service.drained')
    return this.#detail(routed, name)
  }

  /** A service that this node does not offer is forgotten, if its member is offline. */
  remove(name: string, network?: string): ServiceDetail {
    const forgotten = this.#offering(name, this.#deps.networkName(network)) ? undefined : this.#forget(name, network)
    if (forgotten !== undefined) return forgotten
    const routed = this.#offeringOf(name, network)
    const before = this.#detail(routed, name)
    routed.offers.remove(name)
    this.#deps.log.info({ service: name, network: routed.name }, 'service.removed')
    return before
  }

  #forget(name: string, named: string | undefined): ServiceDetail | undefined {
    const network = this.#deps.networkName(named) ?? this.#deps.networks.byDefault()?.name ?? ''
    const [gone] = this.#deps.router.get(network)?.offline.forget(name) ?? []
    if (gone === undefined) return undefined
    this.#deps.log.info({ service: name, network }, 'service.forgotten')
    const address = serviceName({ service: name, network })
    return { network, name, address, proto: gone.proto, instanceCount: 0, healthyCount: 0, offer: null, instances: [] }
  }

  connections(): ConnectionList {
    const now = performance.now()
    const seconds = (sinceMs: number) => Math.max(0, Math.round((now - sinceMs) / 1_000))
    const connections = this.#deps.router.flows.list().map((flow) => ({
      direction: flow.direction,
      network: flow.network,
      service: flow.service,
      ...(flow.port !== undefined && { port: flow.port }),
      peerId: flow.peerId,
      node: flow.node,
      carrier: flow.carrier,
      path: flow.path,
      rule: flow.rule ?? null,
      seconds: seconds(flow.openedMs),
      idleSeconds: seconds(flow.stream.activeMs),
      sentBytes: flow.stream.sentBytes,
      receivedBytes: flow.stream.receivedBytes,
    }))
    return { connections }
  }

  ports(): PortList {
    const { router } = this.#deps
    const offers = router.networks().flatMap((one) => one.offers.list())
    const users = new Map(acceptingOnLoopback().map(({ port, uid }) => [port, uid]))
    const ports = [...users]
      .filter(([port]) => !router.isOwnPort({ host: '127.0.0.1', port }))
      .sort(([a], [b]) => a - b)
      .slice(0, PORTS_MAX)
      .map(([port, uid]) => ({
        port,
        user: userName(uid),
        service: offers.find((one) => one.port === port)?.name ?? null,
      }))
    return { ports }
  }

  async trace(name: string, signal: AbortSignal): Promise<TraceResult> {
    const steps: TraceStep[] = []
    const limited = withTimeout(TRACE_MS_MAX, signal)
    const step = async <T>(what: TraceStep['step'], work: () => Promise<[T, string]> | [T, string]): Promise<T> => {
      const startMs = performance.now()
      const done = (ok: boolean, text: string) => steps.push({ step: what, ms: performance.now() - startMs, ok, text })
      try {
        const [value, text] = await work()
        done(true, text)
        return value
      } catch (error) {
        done(false, reasonOf(error))
        throw error
      }
    }
    try {
      await this.#trace(name, step, limited)
      return { name, ok: true, steps }
    } catch (error) {
      signal.throwIfAborted()
      if (steps.at(-1)?.ok !== false) throw error
      return { name, ok: false, steps, ...(error instanceof AgentError && error.next && { next: error.next }) }
    }
  }

  async #trace(
    name: string,
    step: <T>(what: TraceStep['step'], work: () => Promise<[T, string]> | [T, string]) => Promise<T>,
    signal: AbortSignal,
  ): Promise<void> {
    const { router, ping, self } = this.#deps
    const found = await step('resolve', () => {
      const resolved = router.services.resolve(name)
      if (resolved === undefined) throw this.#missing(name, undefined, (full) => `\`agent trace ${full}\``)
      const states = resolved.instances.map(({ node, state }) => `${node} ${showState(state)}`).join(', ')
      return [resolved, `${serviceName({ ...resolved, node: undefined })}: ${states}`]
    })
    const { network, service, node } = found
    const target = { network, service, ...(node !== undefined && { node }) }
    const instance = await step('choose', () => {
      const [first] = router.dialer.candidates(target)
      if (first === undefined) throw notFound(name)
      const rtt = first.rttMs === undefined ? 'not connected yet' : `${first.rttMs.toFixed(1)} ms away`
      return [first, `${first.node}, ${first.peerId === self ? 'this node' : rtt}`]
    })
    if (instance.peerId !== self) {
      await step('rule', () => [undefined, this.#ruleFor(instance)])
      await step('reach', async () => {
        const { rttMs, address } = await ping(instance.peerId, signal)
        return [undefined, `${router.linkOf(instance.peerId).path}, ${address}, round trip ${rttMs.toFixed(2)} ms`]
      })
    }
    await step('open', async () => {
      const isDatagrams = instance.proto === 'udp'
      const tunnel = isDatagrams
        ? await router.dialer.openDatagrams(target, signal)
        : await router.dialer.open(target, signal)
      const { path, instance: taken } = tunnel
      if ('close' in tunnel) tunnel.close()
      else tunnel.destroy()
      return [undefined, `${taken.node} accepted the tunnel, ${path}`]
    })
  }

  /** Evaluated locally. The remote node decides by the same policy. */
  #ruleFor({ network, peerId, service }: Instance): string {
    const membership = this.#deps.router.get(network)?.membership
    const member = this.#deps.router.memberIn(network, peerId)
    if (membership === undefined || member === undefined) throw new AgentError('failed', `${peerId} is not a member`)
    const decision = membership.decide(membership.self, member, `service:connect ${service}`)
    if (!decision.allowed) throw new AgentError('not-allowed', decision.missing)
    return decision.rule.text
  }

  async forward(
    { name, host = '127.0.0.1', port, sticky = false, webHosts = [], isolated = false }: ForwardRequest,
    emit: (event: ForwardEvent) => void,
    signal: AbortSignal,
  ): Promise<void> {
    const { router } = this.#deps
    const wanted = port ?? preferAllowed(router.services.resolve(name)?.instances ?? [])[0]?.port
    if (wanted === undefined) throw this.#missing(name)
    const options = { name, host, isSticky: sticky, webHosts, isIsolated: isolated }
    const ports = { asked: port, preferred: wanted }
    await forwardUntil((rest) => router.forward({ ...options, ...rest }), name, ports, emit, signal)
  }

  #detail(routed: Routed, name: string, found?: Resolved): ServiceDetail {
    const instances = routed.online(name).filter(({ node }) => node === (found?.node ?? node))
    const view = this.#view(routed, name)
    if (view === undefined) throw notFound(name)
    const refusal = refusalOf(routed, instances, this.#deps.self)
    return {
      ...view,
      instances: instances.map((one) => this.#instance(one)),
      ...(refusal !== undefined && { refusal }),
      ...(view.offer !== null && { access: accessTo(routed, name, this.#deps.self) }),
    }
  }

  /** The error for a name that does not resolve. `typed` says what to type for a full name. */
  #missing(name: string, only?: string, typed = (full: string) => full): AgentError {
    const { router, networks } = this.#deps
    const { service, node, network: named = only } = parseServiceName(name.toLowerCase()) ?? {}
    const meant = named === undefined ? networks.byDefault() : networks.joined().find((one) => one.name === named)
    if (service === undefined || meant === undefined) return notFound(name)
    const absence = networks.absenceFrom(meant)
    const offline = router
      .get(meant.name)
      ?.offline.list()
      .find((one) => one.service === service && (node === undefined || one.node.toLowerCase() === node))
    if (offline !== undefined && absence === undefined)
      return new AgentError('not-found', `${service} runs on ${offline.node}, which is offline`, {
        next: `Check that ${offline.node} is switched on and its agent is running.`,
      })
    const all = this.services().services
    const has = (network: { name: string }) => all.some((one) => one.network === network.name && one.name === service)
    const spelled: Spelled = (network) => typed(`${service}.${network}`)
    const known = all.flatMap((one) => (one.network === meant.name ? one.name : []))
    const missing = named === undefined ? networks.missingByDefault(`service ${service}`, has, spelled) : absence
    return missing ?? notFound(name, known.includes(service) ? undefined : intended(service, known))
  }

  #view(routed: Routed, name: string): ServiceView | undefined {
    const instances = routed.online(name)
    const offer = routed.offers.get(name)
    const proto = offer?.proto ?? instances[0]?.proto
    if (proto === undefined) return undefined
    const refusal = refusalOf(routed, instances, this.#deps.self)
    return {
      network: routed.name,
      name,
      address: serviceName({ service: name, network: routed.name }),
      proto,
      instanceCount: instances.length,
      healthyCount: instances.filter(({ state }) => state === 'healthy').length,
      ...(refusal !== undefined && { refusal }),
      offer: offer === undefined ? null : offerView(offer, unseenIn(routed, name)?.why),
    }
  }

  #instance({ zone, rttMs, labels, ...rest }: Instance): InstanceView {
    return {
      ...rest,
      labels: { ...labels },
      zone: zone ?? null,
      rttMs: rttMs ?? null,
      own: rest.peerId === this.#deps.self,
    }
  }

  /** The network in which to offer a service. @throws {AgentError} `usage`, `not-found` */
  #place(network: string | undefined): Routed {
    const named = this.#deps.networkName(network)
    const all = this.#deps.router.networks().filter(({ name }) => named === undefined || name === named)
    const [only, ...others] = all
    if (only !== undefined && others.length === 0) return only
    if (only === undefined) {
      throw new AgentError('usage', 'cannot offer a service: this node is not in any closed network', {
        next: 'Create one with `agent network create NAME`, or join one with `agent join`.',
      })
    }
    throw new AgentError('usage', `this node is in ${all.length} networks: ${all.map(({ name }) => name).join(', ')}`, {
      next: 'Choose one with --network.',
    })
  }

  #offeringOf(name: string, network: string | undefined): Routed {
    const routed = this.#offering(name, this.#deps.networkName(network))
    if (routed !== undefined && network === undefined)
      this.#deps.networks.expectDefault(routed.membership.id, `offers ${name}`)
    if (routed !== undefined) return routed
    throw new AgentError('not-found', `this node offers no service ${JSON.stringify(name)}`, {
      next: '`agent service ls` shows what it offers.',
    })
  }

  /** The network in which this node offers the service. @throws {AgentError} `usage` if there are several */
  #offering(name: string, network: string | undefined): Routed | undefined {
    const all = this.#deps.router
      .networks()
      .filter((one) => (network === undefined || one.name === network) && one.offers.get(name) !== undefined)
    if (all.length <= 1) return all[0]
    throw new AgentError('usage', `this node offers ${name} in ${all.length} networks`, {
      next: `Choose one with --network: ${all.map((one) => one.name).join(' or ')}.`,
    })
  }
}

/** Why an offer is hidden from all members. Undefined if this node or any known member would see it. */
function unseenIn(routed: Routed, service: string): { why: string; next: string } | undefined {
  const { name, membership, members } = routed
  if (takesName(routed, membership.self, service)) return takenNameRefusal(name, service)
  const verb = `service:offer ${service}`
  const own = membership.decide(membership.self, membership.self, verb)
  const isSeen = members.list().some((member) => membership.decide(membership.self, member, verb).allowed)
  return own.allowed || isSeen ? undefined : { why: own.missing, next: allowHint(membership.self.name, verb, name) }
}

/** Evaluated locally. The remote nodes decide by the same policy. */
function refusalOf(
  { name, membership, members }: Routed,
  instances: readonly Instance[],
  self: string,
): ServiceDetail['refusal'] {
  const service = instances[0]?.service
  const isRefused = ({ peerId }: Instance) => {
    const member = peerId === self ? undefined : members.get(peerId)
    return member !== undefined && !membership.decide(membership.self, member, `service:connect ${service}`).allowed
  }
  if (service === undefined || !instances.every(isRefused)) return undefined
  return {
    message: `this machine is not allowed to use ${service}: the policy does not give it service:connect ${service}`,
    next: allowHint(membership.self.name, service, name),
  }
}

function accessTo(routed: Routed, service: string, self: string) {
  const { membership, members } = routed
  const access = { allowed: [] as string[], denied: [] as string[] }
  for (const member of members.list()) {
    if (member.peerId === self) continue
    const isAllowed =
      !takesName(routed, membership.self, service, member) &&
      membership.decide(membership.self, member, `service:offer ${service}`).allowed &&
      membership.decide(member, membership.self, `service:connect ${service}`).allowed
    access[isAllowed ? 'allowed' : 'denied'].push(members.nameOf(member.peerId) ?? member.peerId)
  }
  return { allowed: access.allowed.sort(), denied: access.denied.sort() }
}

function offerView(offer: Offer, unseen: string | undefined): OfferView {
  const { host, port, check, proxyProtocol, isDeclared, state, why } = offer
  return {
    host,
    port,
    check: checkText(check),
    proxyProtocol,
    declared: isDeclared,
    state,
    ...(why !== undefined && { why }),
    ...(unseen !== undefined && { unseen }),
  }
}

function notFound(name: string, similar?: string): AgentError {
  return new AgentError('not-found', `no member offers a service ${JSON.stringify(name)} to this node`, {
    next: similar === undefined ? '`agent service ls` shows the available services.' : `Did you mean ${similar}?`,
  })
}
