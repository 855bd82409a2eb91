/** The service router: the services of each running closed network, the configured services and forwards, and the open tunnels. */
import type { Member } from '../../../protocols/membership/certificate.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import type { Members } from '../../engine/catalog/members.ts'
import type { Audit } from '../../engine/credentials/audit/audit.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import type { NameUse } from '../../engine/credentials/names/naming.ts'
import type { Gate } from '../../engine/mesh/admission/gate.ts'
import type { Link } from '../../engine/mesh/connections.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import type { KnownMembers } from '../../engine/networks/known-members.ts'
import { lapseOf } from '../../engine/networks/lapse.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { HeldSockets } from '../../system/systemd/held-sockets.ts'
import type { Reported } from '../../tools/health/trouble.ts'
import { type DefaultPlaces, forwardPlace } from './default-places.ts'
import { inNetwork, isBare } from './internal-names.ts'
import type { RoutingConfig } from './keys.ts'
import { checkIn } from './offers/health.ts'
import { Instances } from './offers/instances.ts'
import { hasOfferGrant, isSpelledOut, mayOfferSomewhere, takesName } from './offers/member-names.ts'
import { OfferedNames } from './offers/offered-names.ts'
import { type Offering, Offers } from './offers/offers.ts'
import { OfflineServices } from './offers/offline.ts'
import { metadataReason, ownPortReason, type Place } from './offers/own-ports.ts'
import { parseForward, parseOffer, type WrittenOffer } from './service-values.ts'
import { type Instance, preferAllowed, type ServiceSource, Services } from './services.ts'
import { serviceTroubles } from './troubles.ts'
import { Acceptor } from './tunnels/acceptor.ts'
import { Flows } from './tunnels/flows.ts'
import type { ForwardedPorts } from './tunnels/forwarded-ports.ts'
import { Forward, type ForwardOptions } from './tunnels/forwards.ts'
import { type RoutedNetwork, ServiceDialer } from './tunnels/service-dialer.ts'
import {
  forwardWarnings,
  noNetworkWarnings,
  ownPortWarnings,
  strandedForwardWarnings,
  takenNameWarnings,
} from './warnings.ts'

/** Cache lifetime: round-trip times are read for every instance of every answer, but measured only every few seconds. */
const LINKS_KEPT_MS = 500

export type RoutingDeps = {
  host: Pick<Host, 'peerId' | 'links'>
  gate: Pick<Gate, 'memberOf' | 'onProven'>
  audit: Pick<Audit, 'append'>
  networks: Pick<RunningNetworks, 'byDefault' | 'closed'>
  places: Pick<DefaultPlaces, 'keep' | 'of'>
  forwarded: ForwardedPorts
  sockets: Pick<HeldSockets, 'borrow' | 'hasIdle' | 'isService'>
  /** Whether another feature of the agent listens there. */
  isOwnPort: (place: Place) => boolean
  log: Log
}

export type Routed = RoutedNetwork & {
  membership: Membership
  members: Members
  known: KnownMembers
  instances: Instances
  offline: OfflineServices
  /** What to show of a service: without the instances that outlive their member until their lease ends. */
  online: (service: string) => Instance[]
  offers: Offers
  acceptor: Acceptor
}

export class Router implements AsyncDisposable {
  readonly services: Services
  /** For clients that connect by name: a name also resolves while its instances are away, since the dialer waits for them. */
  readonly dialable: Services
  readonly dialer: ServiceDialer
  readonly flows: Flows
  readonly forwarded: ForwardedPorts
  readonly #deps: RoutingDeps
  readonly #networks = new Map<string, Routed>()
  /** The names of the configured forwards that name no network. */
  #bareForwards: readonly string[] = []
  /** Configured forwards by their text, or why they failed to start. */
  readonly #forwards = new Map<string, Forward | Error>()
  #declared: readonly string[] | undefined
  #work: Promise<void> = Promise.resolve()
  #links = new Map<string, Link>()
  #linksMs = Number.NEGATIVE_INFINITY

  constructor(deps: RoutingDeps) {
    this.#deps = deps
    this.forwarded = deps.forwarded
    this.services = new Services(deps.networks)
    this.dialable = new Services(deps.networks, preferAllowed)
    this.flows = new Flows(deps.audit, deps.log)
    this.dialer = new ServiceDialer({
      self: deps.host.peerId,
      network: (name) => this.#networks.get(name),
      pathOf: (peerId) => this.linkOf(peerId).path,
      flows: this.flows,
    })
  }

  /** Serves a network until disposed. */
  async route(closed: ClosedNetwork): Promise<AsyncDisposable> {
    const { membership, scope, db, records, members, known, absences, log } = closed
    await using stack = new AsyncDisposableStack()
    const { host, gate, audit } = this.#deps
    const { name, network } = membership
    const rttMs = (peerId: string) => this.#knownLinks().get(peerId)?.rttMs
    const takes = (member: Member, service: string) =>
      takesName(closed, member, service, sameBytes(member.key, membership.self.key) ? undefined : membership.self)
    const hasGrant = (member: Member, service: string) => hasOfferGrant(closed, member, service)
    const rules = { membership, takesName: takes, hasGrant }
    const instances = stack.use(new Instances({ records, members, ...rules, rttMs }))
    const offline = stack.use(new OfflineServices({ db, records, members, absences, instances, log }))
    const online = (service: string) =>
      instances.of(service).filter(({ peerId }) => peerId === host.peerId || !absences.isAbsent(peerId))
    const isAllowed = (key: Uint8Array, service: string) => {
      const member = members.of(key)
      return member !== undefined && instances.mayOffer(member, service)
    }
    const offeredNames = stack.use(new OfferedNames({ db, records, isAllowed, log }))
    const isOffered: NameUse = (service, except, isSelfChosen) => {
      // Such offers are ignored, so they must not keep the name from passing on.
      if (membership.revocations.names.wasEnded(service) && !isSpelledOut(membership, service)) return false
      const mayOffer = (one: Member) => instances.mayOffer(one, service) || mayOfferSomewhere(closed, one, service)
      const mayReturn = ({ key, wasAllowed }: { key: Uint8Array; wasAllowed: boolean }) => {
        const member = members.of(key)
        return member === undefined ? wasAllowed && !membership.revocations.isRevoked(key) : mayOffer(member)
      }
      return (
        instances.away(service).some(({ peerId }) => peerId !== peerIdOf(except)) ||
        instances.announcing(service).some((one) => !sameBytes(one.key, except) && mayOffer(one)) ||
        (isSelfChosen && offeredNames.offerersOf(service).some((one) => !sameBytes(one.key, except) && mayReturn(one)))
      )
    }
    stack.use(closed.reserveNames(isOffered))
    const refusalOf = (place: Place) => this.refusalOf(place)
    const offers = stack.use(new Offers({ db, records, instanceCount: () => instances.count(), refusalOf, log }))
    const memberOf = (peerId: string): Member | undefined => gate.memberOf(network, peerId)
    const acceptor = stack.use(
      await Acceptor.start({
        self: host.peerId,
        scope,
        membership,
        memberOf,
        nameOf: (peerId, member) => {
          const name = members.nameOf(peerId) ?? known.nameOf(member)
          return known.isStandIn({ ...member, name }) ? peerId : name
        },
        onProven: (listener) => gate.onProven(listener),
        linkOf: (peerId) => this.linkOf(peerId),
        offers,
        refusalOf,
        flows: this.flows,
        audit,
        log,
      }),
    )
    // Ends the offers before the acceptor waits for tunnels to end, so that peers go elsewhere.
    stack.defer(() => offers[Symbol.dispose]())
    const zone = () => membership.self.labels.zone
    const openStream: RoutedNetwork['openStream'] = (peerId, protocol, signal) =>
      scope.openStream(peerId, protocol, signal)
    const mayUse: RoutedNetwork['mayUse'] = ({ peerId, service }) =>
      peerId === host.peerId ||
      (membership.fault() === undefined && closed.missingAt(peerId, `service:connect ${service}`) === undefined)
    const mayOffer: RoutedNetwork['mayOffer'] = ({ peerId, service }) => {
      const member = members.get(peerId)
      return peerId === host.peerId || (member !== undefined && instances.mayOffer(member, service))
    }
    const parts = { membership, members, known, instances, offline, online, offers, acceptor }
    const [ownName, lapse] = [() => membership.self.name, () => lapseOf(closed)]
    const routed: Routed = { name, ...parts, ownName, lapse, zone, openStream, mayUse, mayOffer }
    this.#networks.set(name, routed)
    stack.defer(this.services.add(routed))
    stack.defer(this.dialable.add({ name, instances: withAway(instances) }))
    stack.defer(() => void this.#networks.delete(name))
    this.#declare()
    return stack.move()
  }

  networks(): Routed[] {
    return [...this.#networks.values()]
  }

  get(name: string): Routed | undefined {
    return this.#networks.get(name)
  }

  /** The member behind a peer id in a network. */
  memberIn(network: string, peerId: string): Member | undefined {
    return this.#networks.get(network)?.members.get(peerId)
  }

  /** Applies a configuration; calls run one at a time. Never rejects: failures become warnings. */
  configure(config: RoutingConfig): Promise<void> {
    this.#work = this.#work.then(() => this.#configure(config))
    return this.#work
  }

  async #configure({ services, forwards }: RoutingConfig): Promise<void> {
    this.#declared = services
    this.#bareForwards = forwards.map((text) => parseForward(text).name).filter(isBare)
    this.#declare()
    for (const [text, forward] of this.#forwards) {
      if (forwards.includes(text)) continue
      this.#forwards.delete(text)
      if (forward instanceof Forward) await forward[Symbol.asyncDispose]()
    }
    const borrow = (place: Place) => this.#deps.sockets.borrow(place)
    for (const text of forwards) {
      if (this.#forwards.get(text) instanceof Forward) continue
      try {
        const options = { ...parseForward(text), borrow, onRefused: () => undefined }
        this.#forwards.set(text, await this.forward(options, () => this.#deps.places.of(forwardPlace(options.name))))
      } catch (error) {
        this.#forwards.set(text, error as Error)
        this.#deps.log.error({ forward: text, reason: reasonOf(error) }, 'forward.failed')
      }
    }
  }

  /** Forwards a local port to a service until disposed. A bare name means the default network, and stays in it even if this node leaves it. */
  forward(
    options: Omit<ForwardOptions, 'self' | 'services' | 'dialer' | 'forwarded' | 'defaultNetwork' | 'log'>,
    networkOf?: () => string | undefined,
  ): Promise<Forward> {
    const { host, log } = this.#deps
    let pinned: string | undefined
    const resolve = (name: string) => {
      pinned ??= this.lastingName(options.name, networkOf)
      const full = name === options.name ? pinned : name
      return full === undefined ? undefined : this.dialable.resolve(full)
    }
    const defaultNetwork = () => this.#deps.networks.byDefault()?.name
    return Forward.start({
      ...options,
      self: host.peerId,
      services: { resolve },
      isStarting: () => this.expectsOffers,
      dialer: this.dialer,
      forwarded: this.forwarded,
      defaultNetwork,
      log,
    })
  }

  get expectsOffers(): boolean {
    const isStarting = this.#deps.networks.closed().some(({ catchingUp }) => catchingUp.expectsOffers)
    return isStarting || this.networks().some(({ instances }) => instances.hasJustWoken)
  }

  /**
   * The name to use for something that resolves it again and again. A bare one is completed with the default network, which changes if this node
   * leaves it. Undefined if there is no such network.
   */
  lastingName(name: string, networkOf = () => this.#deps.networks.byDefault()?.name): string | undefined {
    if (!isBare(name)) return name
    const network = networkOf()
    return network && inNetwork(name, network)
  }

  /** The path to a connected peer, and its address if the connection is direct. */
  linkOf(peerId: string): { path: string; address: { host: string; port: number } | undefined } {
    const link = this.#deps.host.links().find((one) => one.peerId === peerId)
    const [, host, port] = /^\/ip[46]\/([^/]+)\/(?:tcp|udp)\/(\d+)/.exec(link?.address ?? '') ?? []
    const path = link?.path ?? 'direct'
    const address = host === undefined || path !== 'direct' ? undefined : { host, port: Number(port) }
    return { path, address }
  }

  /** Whether the agent itself listens there, in which case no tunnel may lead to it. */
  isOwnPort(place: Place): boolean {
    return this.#deps.isOwnPort(place) || Forward.listensAt(place)
  }

  /** Why no service may lead there, if so. */
  refusalOf(place: Place): string | undefined {
    return metadataReason(place) ?? (this.isOwnPort(place) ? ownPortReason(place) : undefined)
  }

  warnings(): Reported[] {
    const declared = this.#declared?.map(parseOffer) ?? []
    const offered = [
      ...declared,
      ...this.networks().flatMap(({ offers }) => offers.list().filter((one) => !one.instancePorts && !one.endedBy)),
    ]
    const refused = offered.flatMap((one) => {
      const reason = this.refusalOf(one)
      return reason === undefined ? [] : [[one.name, reason] as const]
    })
    return [
      ...[...this.#forwards].flatMap(([text, forward]) => forwardWarnings(text, forward, this.#deps.sockets)),
      ...noNetworkWarnings(declared.filter((offer) => this.#placeOf(offer) === undefined)),
      ...strandedForwardWarnings(this.#bareForwards.filter((name) => !this.#deps.places.of(forwardPlace(name)))),
      ...this.networks().flatMap(takenNameWarnings),
      ...ownPortWarnings([...new Map(refused)]),
      ...this.networks().flatMap((one) => serviceTroubles(one, this.#deps.host.peerId)),
    ]
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#work
    for (const forward of this.#forwards.values()) if (forward instanceof Forward) await forward[Symbol.asyncDispose]()
    this.#forwards.clear()
    this.dialer[Symbol.dispose]()
    this.flows[Symbol.dispose]()
  }

  /** Offers each configured service in its network. */
  #declare(): void {
    // Networks start before the configuration is applied.
    if (this.#declared === undefined) return
    const all = this.#declared.map(parseOffer)
    const bare = all.flatMap(({ name, network }) => (network === undefined ? name : []))
    this.#deps.places.keep([...bare, ...this.#bareForwards.map(forwardPlace)])
    const offers = all.filter((offer) => this.refusalOf(offer) === undefined)
    for (const { name, offers: own } of this.#networks.values()) {
      own.declare(offers.filter((offer) => this.#placeOf(offer) === name).map(offeringOf))
    }
  }

  /** Undefined unless that network runs. */
  #placeOf({ name, network = this.#deps.places.of(name) }: WrittenOffer): string | undefined {
    return network !== undefined && this.#networks.has(network) ? network : undefined
  }

  /** Cached for LINKS_KEPT_MS. */
  #knownLinks(): ReadonlyMap<string, Link> {
    const now = performance.now()
    if (now - this.#linksMs > LINKS_KEPT_MS) {
      this.#links = new Map(this.#deps.host.links().map((link) => [link.peerId, link]))
      this.#linksMs = now
    }
    return this.#links
  }
}

function withAway(instances: Instances): ServiceSource['instances'] {
  return {
    services: () => instances.services(),
    of: (service, node) => [...instances.of(service, node), ...instances.away(service, node)],
    onChange: (listener) => instances.onChange(listener),
  }
}

/** Converts a declared offer to its internal form. */
export function offeringOf(written: Omit<WrittenOffer, 'network'>): Offering {
  const { name, host, port, labels, weight, proxyProtocol } = written
  const check = checkIn(written.check) ?? { kind: 'none' }
  const proto = written.proto ?? (check.kind === 'http' ? 'http' : 'tcp')
  const detectsHttp = written.proto === undefined && check.kind === 'tcp' && !proxyProtocol
  return { name, host, port, proto, detectsHttp, check, labels, weight, proxyProtocol }
}
