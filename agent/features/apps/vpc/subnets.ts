/**
 * Supplies containers with their networks: a subnet for each VPC, and a private one for the services that an app uses. That one has its own
 * gateway, so no other container can borrow the app's rights.
 *
 * Every name leads to the subnet's gateway, which passes it on: in the kernel to a container of this node, or through the agent to another machine.
 * Each container has the names in its /etc/hosts, and its gateway tells it the same by DNS. All but the way to other machines works while the agent is
 * down.
 */
import type { Socket } from 'node:net'
import { type App, ITEMS_MAX } from '../../../../protocols/run/app.ts'
import { instanceId } from '../../../../protocols/run/instance.ts'
import { ALIAS_PATTERN } from '../../../../protocols/vpc/vpc.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Loop } from '../../../base/loop.ts'
import { isReservedHost, LOOPBACK_HOSTS } from '../../../base/reserved-names.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Directory } from '../directory.ts'
import { OWNER_LABEL } from '../host/container-spec.ts'
import { hostsOf } from '../host/host-gateway.ts'
import { isServing } from '../host/supervisor.ts'
import type { Supplied, Supply } from '../host/supply.ts'
import { type Container, inspect, listContainers, removeContainer, stopContainer } from '../podman/containers.ts'
import { Addresses, type AddressesDeps } from './addresses.ts'
import type { Plan, Sockets } from './gateway/greeting.ts'
import { GATEWAY_LABEL, Gateway } from './gateway.ts'
import { hostsText, type View } from './hosts-file.ts'
import { Roster } from './roster.ts'
import {
  createNetwork,
  gatewayOf,
  listNetworks,
  type OnConnection,
  type PodmanNetwork,
  removeNetwork,
  resolverIn,
  resolvers,
  Subnet,
  type SubnetShape,
} from './subnet.ts'
import { type Way, waysOf } from './ways.ts'

/** Collects a burst of changes. */
const REFRESH_MS = 20
/** Before a gateway that has ended is started again. */
const RETRY_MS = 500
/** Configurations name it, as in nginx's `resolver`. */
const DOCKER_DNS = '127.0.0.11'
/** Podman's reply to `init` for a container that has been through it. */
const NOT_MODIFIED = 304
/** Members choose how many names and addresses there are, and a hosts file has a line for each pair. */
const ADDRESSES_PER_NAME_MAX = 8
const ROOM_ADVICE = 'Use fewer or shorter aliases, or remove apps with `agent rm`.'

export type SubnetsDeps = AddressesDeps & {
  network: Pick<ClosedNetwork, 'stateOf'>
  directory: Directory
  toVpc: (vpc: string) => OnConnection
  toServices: (instance: Supplied) => OnConnection
}

/** An instance's place in a subnet. `vpc` is undefined for its private one. */
type Seat = { subnet: string; vpc: string | undefined; aliases: string[] }
/** What is known of a subnet at one moment. `tenants` are its containers on this node. */
type Survey = Pick<View, 'names'> & {
  routes: Plan['routes']
  tenants: { instance: Supplied; seat: Seat; address: string | undefined }[]
}

export class Subnets implements Supply, AsyncDisposable {
  readonly #deps: SubnetsDeps
  readonly #inVpn: Addresses
  readonly #stack = new DisposableStack()
  readonly #stopping = new AbortController()
  /** By Podman's name. */
  readonly #subnets = new Map<string, Subnet>()
  /** By container: its address in each subnet, the gateway in its own namespace, and the text of its hosts file. */
  readonly #addresses = new Map<string, Record<string, string>>()
  readonly #inside = new Map<string, Promise<Gateway>>()
  readonly #hosts = new Map<string, string>()
  /** The containers that `beforeStart` is working on. */
  readonly #starting = new Set<string>()
  /** Networks are created and removed one at a time. */
  #turn: Promise<unknown> = Promise.resolve()
  readonly #refreshing = new Loop(() => void this.#refresh())
  /** A loop of its own, so that an earlier refresh does not replace the retry of a gateway. */
  readonly #retrying = new Loop(() => void this.#refresh())
  /** Whether Podman is known to hold no networks or gateways of this owner. */
  #isEmpty = false
  /** Why the last refresh failed. */
  #fault: string | undefined
  /** Why the records leave out an instance or its aliases, by container. */
  #unlisted = new Map<string, string>()

  constructor(deps: SubnetsDeps) {
    this.#deps = deps
    const refresh = () => this.#refreshing.wake(REFRESH_MS)
    this.#inVpn = new Addresses(deps, refresh)
    this.#stack.defer(deps.catalog.onChange(refresh))
    this.#stack.defer(deps.directory.onChange(() => this.#subnets.size > 0 && refresh()))
  }

  /** Leaves the networks as they are. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    this.#stack.dispose()
    this.#refreshing[Symbol.dispose]()
    this.#retrying[Symbol.dispose]()
    await this.#inVpn[Symbol.asyncDispose]()
    await this.#turn
    await Promise.all(this.#subnets.values().map((one) => one.close()))
    await Promise.allSettled(this.#inside.values().map(async (one) => (await one).close()))
  }

  check: NonNullable<Supply['check']> = ({ name, app }) => {
    const { vpcs = [], hostname = '' } = app
    const invalid = vpcs
      .flatMap(({ aliases = [] }) => [name, ...aliases])
      .find((one) => !ALIAS_PATTERN.test(one.toLowerCase()) || LOOPBACK_HOSTS.has(one.toLowerCase()))
    if (invalid !== undefined)
      throw new AgentError('usage', `${JSON.stringify(invalid)} cannot be the host name of a container`, {
        next: 'Use letters, digits, dashes, underscores and dots, and no name of the loopback address.',
      })
    const reserved = vpcs.flatMap(({ aliases = [] }) => [...aliases, hostname]).find((one) => this.#isReserved(one))
    if (reserved !== undefined)
      throw new AgentError('usage', `the name ${reserved} is reserved, so an app in a VPC cannot have it`, {
        next: 'Choose another alias or hostname.',
      })
    if (vpcs.length > 0) this.#expectListed({ name, app })
  }

  prepare: NonNullable<Supply['prepare']> = async (instance, spec) => {
    const seats = this.#seatsOf(instance)
    // The sweep also removes the files of shared-networks.ts.
    if (instance.app.networkOf) this.#isEmpty = false
    if (seats.length === 0) return
    // Before any network is created, since other apps may have come after `check`.
    this.#announce()
    const unlisted = this.#unlisted.get(instance.container)
    if (unlisted !== undefined) throw new AgentError('limit', unlisted, { next: ROOM_ADVICE })
    for (const [vpc, fault] of this.#deps.catalog.faults) if (seats.some((seat) => seat.vpc === vpc)) throw fault
    for (const seat of seats) await this.#subnetOf(instance, seat, { mustFit: true })
    this.#setAddresses(instance.container)
    this.#deps.files.write(instance.container, 'hosts', '')
    this.#hosts.delete(instance.container)
    spec.netns = { nsmode: 'bridge' }
    const isOld = ({ subnet }: Seat) => this.#subnets.get(subnet)?.hasPodmanDns
    spec.networks = Object.fromEntries(seats.map((one) => [one.subnet, isOld(one) ? { aliases: one.aliases } : {}]))
    if (!seats.some(isOld)) spec.dns_server = [this.#resolverOf(instance)?.address]
    // Newer versions of Podman make the hostname an alias.
    if (this.#isReserved(instance.app.hostname ?? '')) spec.hostname = instance.name
    spec.use_image_hosts = true
    spec.hostadd = undefined
    const source = this.#deps.files.pathOf(instance.container, 'hosts')
    spec.mounts.push({ type: 'bind', source, destination: '/etc/hosts', options: ['bind', 'ro'] })
  }

  /** Has Podman create the container's network first, so that its program finds all in place. */
  async beforeStart(instance: Supplied, signal: AbortSignal): Promise<void> {
    const { container, app } = instance
    await this.#leave(container)
    const seats = this.#seatsOf(instance)
    if (seats.length === 0) return
    using starting = new DisposableStack()
    starting.adopt(this.#starting.add(container), (all) => void all.delete(container))
    this.#hosts.delete(container)
    this.#setAddresses(container, {})
    await this.#connect([instance])
    await this.#initialise(container)
    const { Networks, SandboxKey } = (await inspect(this.#deps.podman, container))?.NetworkSettings ?? {}
    const addresses = this.#setAddresses(container, Networks)
    await this.#connect([instance])
    const resolver = this.#resolverOf(instance)
    if (resolver === undefined || app.vpcs === undefined) return
    const place = { netns: { nsmode: 'path', value: SandboxKey } }
    await using inside = await Gateway.start(
      this.#deps,
      { container: gatewayOf(container), place, setsUpLinks: true },
      signal,
    )
    await inside.call('divert', DOCKER_DNS, resolver.address, addresses[resolver.name] ?? '')
  }

  /** Never rejects: the next refresh repeats what has failed. */
  async changed(instance: Supplied): Promise<void> {
    if (this.#seatsOf(instance).length === 0) return
    this.#refreshing.wake(REFRESH_MS)
    if (this.#isUsing(instance.container)) await this.#connect([instance]).catch(() => undefined)
  }

  async sockets(instance: Supplied): Promise<Sockets | undefined> {
    const ask = async () => await (await this.#enter(instance)).call('sockets')
    // A sweep may just be removing the gateway.
    return instance.app.vpcs && (await ask().catch(ask))
  }

  async sweep(): Promise<void> {
    const { podman, owner, files, instances } = this.#deps
    this.#announce()
    const containers = new Set(instances().map(({ container }) => container))
    for (const known of [this.#addresses, this.#hosts])
      for (const container of known.keys()) if (!containers.has(container)) known.delete(container)
    for (const [container, gateway] of this.#inside)
      if (!containers.has(container) || (await gateway.catch(() => undefined))?.isIdle) await this.#leave(container)
    if (this.#isEmpty) return
    await this.#inTurn(async () => {
      const wanted = () => instances().flatMap((one) => this.#seatsOf(one).map(({ subnet }) => subnet))
      const forVpn = () => (wanted().length > 0 ? [this.#inVpn.gateway] : [])
      const gateways = () => [...[...wanted(), ...this.#inside.keys(), ...this.#starting].map(gatewayOf), ...forVpn()]
      // An instance that goes during this sweep may leave its network to the next.
      const wasUnused = gateways().length === 0
      for (const { name, labels } of await listNetworks(podman))
        if (labels?.[OWNER_LABEL] === owner && !wanted().includes(name)) await this.#remove(name)
      for (const { name } of await listContainers(podman, `${GATEWAY_LABEL}=${owner}`))
        if (!gateways().includes(name)) await removeContainer(podman, name)
      files.keep([...wanted(), ...gateways(), ...instances().map(({ container }) => container)])
      this.#isEmpty = wasUnused && gateways().length === 0 && !instances().some(({ app }) => app.networkOf)
    })
    this.#refreshing.wake(REFRESH_MS)
  }

  refresh(): void {
    this.#refreshing.wake(REFRESH_MS)
  }

  warnings(): Warning[] {
    const others = [...this.#recordWarnings(), ...this.#resolverWarnings()]
    if (this.#fault === undefined) return [...others, ...this.#inVpn.warnings()]
    const message = `containers of ${this.#deps.network.name} may not reach each other: ${this.#fault}`
    return [{ code: 'vpc.unreachable', message, next: '`agent doctor` checks the setup.' }, ...others]
  }

  /** The first of each kind, since members choose how many there are. */
  #recordWarnings(): Warning[] {
    const { catalog, instances, network } = this.#deps
    const failed = [...catalog.faults].slice(0, 1).map(([vpc, fault]) => ({
      code: 'vpc.unannounced',
      message: `other machines do not see changes to the VPC ${vpc} of ${network.name}: ${reasonOf(fault)}`,
      next: (fault instanceof AgentError && fault.next) || '`agent doctor` checks the setup.',
    }))
    const one = instances().find(({ container }) => this.#unlisted.has(container))
    if (one === undefined) return failed
    const message = `other machines may not find ${one.name} in its VPCs of ${network.name}: ${this.#unlisted.get(one.container)}`
    return [...failed, { code: 'vpc.unlisted', message, next: ROOM_ADVICE }]
  }

  /** For a VPC that an older agent has created, or that was here before the machine got its DNS server. */
  #resolverWarnings(): Warning[] {
    const servers = this.#subnets.size === 0 ? [] : resolvers()
    return [...this.#subnets.values()].flatMap(({ name, range }) => {
      const covered = resolverIn(range, servers)
      if (covered === undefined) return []
      const users = this.#deps.instances().filter((one) => this.#seatsOf(one).some(({ subnet }) => subnet === name))
      const ids = users.map((one) => this.#idOf(one))
      if (ids.length === 0) return []
      return {
        code: 'vpc.covers_resolver',
        message: `a VPC of ${this.#deps.network.name} covers this machine’s DNS server (${covered}), so its apps can read and answer the lookups of other VPCs`,
        next: `Remove them with \`agent rm ${[...new Set(ids)].join(' ')}\`, and use a VPC with another --cidr.`,
      }
    })
  }

  /** Connects to a port of a container: at its address in a VPC, or else on its own loopback. @throws {AgentError} */
  async dial(instance: Supplied, vpc: string | undefined, port: number, signal: AbortSignal): Promise<Socket> {
    const { container } = instance
    if (vpc === undefined) return await (await this.#enter(instance)).dial('127.0.0.1', port, signal)
    const subnet = await this.#subnetOf(instance, { subnet: this.#nameOf(vpc), vpc })
    const address = (await this.#addressesOf(container))[subnet.name]
    if (!address) throw new AgentError('failed', 'its container has no address in the VPC')
    return await (await this.#gatewayOf(subnet)).dial(address, port, signal)
  }

  /** For advice, since a member may have given its app the name of another. */
  #idOf({ name, slot, cid }: Supplied & { cid: string }): string {
    return instanceId(this.#deps.network.membership.self.key, { name, slot, app: cid })
  }

  #seatsOf({ name, container, app: { vpcs = [], uses = [] } }: Pick<Supplied, 'name' | 'container' | 'app'>): Seat[] {
    const seats = [...Map.groupBy(vpcs, (one) => one.name)].map(([vpc, all]) => {
      const aliases = all.flatMap((one) => one.aliases ?? []).map((one) => one.toLowerCase())
      // A stored app has not passed `check` with today's reserved names.
      const free = aliases.filter((one) => !this.#isReserved(one))
      return { subnet: this.#nameOf(vpc), vpc, aliases: [...new Set([name, ...free])] }
    })
    return uses.length === 0 ? seats : [...seats, { subnet: `${container}_uses`, vpc: undefined, aliases: [name] }]
  }

  /** @throws {AgentError} unless this node's records have room for the app beside the others */
  #expectListed({ name, app }: Pick<Supplied, 'name' | 'app'>): void {
    const { roster } = this.#roster()
    for (const { vpc, aliases: names } of this.#seatsOf({ name, app, container: '' })) {
      if (vpc === undefined) continue
      const aliases = names.slice(1)
      if (aliases.length > ITEMS_MAX) throw new AgentError('usage', `an app has at most ${ITEMS_MAX} aliases in a VPC`)
      const fault = roster.add({ vpc, name, aliases })
      if (fault !== undefined) throw new AgentError('limit', fault, { next: ROOM_ADVICE })
    }
  }

  #isReserved(host: string): boolean {
    return isReservedHost(host, this.#deps.network.name)
  }

  #nameOf(vpc: string): string {
    return `${this.#deps.owner}_vpc_${vpc}`
  }

  /** Finds or creates it. With `mustFit`, one that is left from an earlier definition is replaced. */
  async #subnetOf(instance: Supplied, { subnet: name, vpc }: Omit<Seat, 'aliases'>, { mustFit = false } = {}) {
    const { podman, catalog, instances, toVpc, toServices } = this.#deps
    const known = this.#subnets.get(name)
    if (known !== undefined && !mustFit) return known
    return await this.#inTurn(async () => {
      const definition = vpc === undefined ? undefined : catalog.definitionOf(vpc)
      // The private subnet must not be a way out of an internal VPC.
      const { vpcs = [] } = instance.app
      const isAsked = vpcs.some((one) => one.name === vpc && one.internal)
      const internal = vpc === undefined ? vpcs.length > 0 : isAsked || definition?.internal === true
      const shape: SubnetShape = { cidr: definition?.cidr, internal }
      const adopt = (network: PodmanNetwork) => {
        const subnet = new Subnet(this.#deps, network, vpc === undefined ? toServices(instance) : toVpc(vpc))
        this.#subnets.set(name, subnet)
        return subnet
      }
      this.#isEmpty = false
      const found = await podman.find<PodmanNetwork>('GET', `/networks/${name}/json`)
      const subnet = found && (this.#subnets.get(name) ?? adopt(found))
      if (subnet !== undefined && (!mustFit || subnet.fits(shape))) return subnet
      const other = instances().find(
        (one) => one.container !== instance.container && this.#seatsOf(one).some((seat) => seat.subnet === name),
      )
      if (subnet !== undefined && other !== undefined)
        throw new AgentError('taken', `${other.name} still uses the VPC ${vpc} with its earlier settings`, {
          next: `Remove it with \`agent rm ${this.#idOf(other)}\`, and run it again.`,
        })
      if (!instances().some(({ container }) => container === instance.container))
        throw new AgentError('not-found', `${instance.name} was removed`)
      if (this.#subnets.has(name)) await this.#remove(name)
      const reserved = catalog.names().flatMap((one) => catalog.definitionOf(one)?.cidr ?? [])
      return adopt(await createNetwork(this.#deps, name, shape, reserved))
    })
  }

  async #remove(name: string): Promise<void> {
    const { podman, files } = this.#deps
    const subnet = this.#subnets.get(name)
    this.#subnets.delete(name)
    await subnet?.close()
    await removeContainer(podman, gatewayOf(name))
    await removeNetwork(podman, name)
    if (subnet?.hasAddresses) files.write(name, 'json', '[]')
  }

  /** Starts the gateways of these instances, and brings them and the hosts files of all their containers up to date. */
  async #connect(instances: readonly Supplied[]): Promise<void> {
    const seats = new Map(
      instances.flatMap((one) => this.#seatsOf(one).map((seat) => [seat.subnet, [one, seat] as const])),
    )
    const connect = async ([instance, seat]: readonly [Supplied, Seat]) => {
      const subnet = await this.#subnetOf(instance, seat)
      const gateway = await this.#gatewayOf(subnet)
      const given = new Map<string, NonNullable<App['hosts']>>()
      for (const one of this.#deps.instances().filter((one) => this.#seatIn(one, subnet))) {
        given.set(one.container, await hostsOf(one.app, this.#deps.podman))
        for (const other of this.#seatsOf(one)) await this.#subnetOf(one, other).catch(() => undefined)
        await this.#addressesOf(one.container)
      }
      await subnet.follow(gateway, this.#planOf(subnet, given))
    }
    await Promise.all(seats.values().map(connect))
  }

  /** Also writes the hosts files. `given` are the lines that each container's app asks for. */
  #planOf(subnet: Subnet, given: ReadonlyMap<string, NonNullable<App['hosts']>>): Plan {
    const surveys = new Map<Subnet, Survey>()
    const survey = (one: Subnet) => surveys.getOrInsertComputed(one, () => this.#survey(one))
    const { routes, names, tenants } = survey(subnet)
    const containers = tenants.flatMap(({ instance, seat: { aliases }, address }) => {
      const { container, name, app } = instance
      const views = this.#seatsOf(instance).flatMap((seat): View[] => {
        const one = this.#subnets.get(seat.subnet)
        if (one === undefined) return []
        const own = [
          // `hostname -f` prints the first.
          ...new Set([...(app.hostname && !this.#isReserved(app.hostname) ? [app.hostname] : []), ...seat.aliases]),
        ]
        const address = this.#addresses.get(container)?.[seat.subnet]
        return [{ vpc: seat.vpc, address, own, names: survey(one).names, ipv6: this.#ipv6Names(instance, seat) }]
      })
      const hosts = hostsText(this.#deps.network.name, given.get(container) ?? [], views)
      if (this.#hosts.get(container) !== hosts) this.#deps.files.write(container, 'hosts', hosts)
      this.#hosts.set(container, hosts)
      // In a compose project, the first alias is the name of the service.
      return address === undefined
        ? []
        : { address, as: names.get(aliases[1] ?? name)?.address, hosts, servers: app.dns }
    })
    return { routes, containers }
  }

  #survey(subnet: Subnet): Survey {
    const { catalog, directory, network, instances } = this.#deps
    const tenants = instances().flatMap((instance) => {
      const seat = this.#seatIn(instance, subnet)
      return seat ? { instance, seat, address: this.#addresses.get(instance.container)?.[subnet.name] } : []
    })
    const vpc = tenants[0]?.seat.vpc
    const residents = vpc === undefined ? [] : catalog.residentsOf(vpc).filter(({ peerId }) => peerId !== network.self)
    const far = residents.map(({ name, aliases, peerId }) => ({
      // Another member must not decide where the names of this machine's other networks lead.
      names: [name, ...aliases].filter((one) => !one.endsWith('.internal')),
      isServing:
        network.stateOf(peerId) === 'here' &&
        directory.current(name).some((one) => one.peerId === peerId && isServing(one)),
    }))
    const near = tenants.map(({ instance, seat, address }) => ({
      names: seat.aliases,
      address,
      standing: instance.standing,
    }))
    const ways =
      vpc === undefined
        ? new Map<string, Way>(tenants[0]?.instance.app.uses?.map((name) => [name, 'agent']))
        : waysOf(near, far)
    const assigned = subnet.assign(new Set(ways.keys()))
    const names = new Map<string, { address: string; isFar: boolean }>()
    const routes: Plan['routes'] = []
    for (const [name, to] of ways) {
      // When a small range has run out, the name leads straight to a container.
      const address = assigned.get(name) ?? (to === 'agent' ? undefined : to[0])
      if (address !== undefined) names.set(name, { address, isFar: to === 'agent' })
      if (address !== undefined && assigned.has(name)) routes.push({ address, to })
    }
    return { tenants, names, routes }
  }

  #seatIn(instance: Supplied, { name }: Subnet): Seat | undefined {
    return this.#seatsOf(instance).find(({ subnet }) => subnet === name)
  }

  /** The subnet whose gateway answers the instance's DNS. One that has a route out, if possible. */
  #resolverOf(instance: Supplied): Subnet | undefined {
    const all = this.#seatsOf(instance).flatMap(({ subnet }) => this.#subnets.get(subnet) ?? [])
    return all.find(({ isInternal }) => !isInternal) ?? all[0]
  }

  #isUsing(container: string): boolean {
    return this.#deps.instances().some((one) => one.container === container && !one.hasEnded)
  }

  /** One that is left from an interrupted start may hold mounts that are out of date. */
  async #initialise(container: string): Promise<void> {
    const { podman } = this.#deps
    if ((await podman.stream('POST', `/containers/${container}/init`)).resume().statusCode !== NOT_MODIFIED) return
    await stopContainer(podman, container, { seconds: 0 })
    await podman.call('POST', `/containers/${container}/init`)
  }

  /** By subnet. Podman is asked only about a container that an older agent has started, since it may hang on one. */
  async #addressesOf(container: string): Promise<Record<string, string>> {
    const known = () => this.#addresses.get(container) ?? this.#deps.files.read<Record<string, string>>(container)
    const seen = known() ? undefined : await inspect(this.#deps.podman, container)
    const addresses = known() ?? this.#setAddresses(container, seen?.NetworkSettings.Networks)
    this.#addresses.set(container, addresses)
    return addresses
  }

  /** Podman may have given it the address of a container that has stopped. */
  #setAddresses(container: string, networks: Container['NetworkSettings']['Networks'] = {}): Record<string, string> {
    const store = (one: string, entries: [string, string][]) => {
      this.#addresses.set(one, Object.fromEntries(entries))
      this.#deps.files.write(one, 'json', JSON.stringify(this.#addresses.get(one)))
    }
    for (const [other, addresses] of this.#addresses) {
      const kept = Object.entries(addresses).filter(([subnet, address]) => networks[subnet]?.IPAddress !== address)
      if (kept.length < Object.keys(addresses).length) store(other, kept)
    }
    store(
      container,
      Object.entries(networks).flatMap(([subnet, { IPAddress }]) => (IPAddress ? [[subnet, IPAddress]] : [])),
    )
    return this.#addresses.get(container) ?? {}
  }

  #gatewayOf(subnet: Subnet): Promise<Gateway> {
    return subnet.gateway(this.#stopping.signal, () => this.#retrying.wake(RETRY_MS))
  }

  /** The addresses in the VPN of each name in a VPC. None unless the instance has one too. */
  #ipv6Names({ container }: Supplied, { vpc }: Seat): Map<string, string[]> {
    const names = new Map<string, string[]>()
    if (vpc === undefined || this.#inVpn.numberOf(container, vpc) === undefined) return names
    for (const { name, aliases, address } of this.#deps.catalog
      .hostsOf(vpc)
      .values()
      .flatMap(({ containers }) => containers))
      for (const one of [name, ...aliases])
        names.set(one, [...(names.get(one) ?? []), address].slice(0, ADDRESSES_PER_NAME_MAX))
    return names
  }

  #announce(): void {
    this.#inVpn.update()
    const { roster, unlisted } = this.#roster()
    this.#unlisted = unlisted
    this.#deps.catalog.announce(roster.hosted)
  }

  /** Instances that are being deployed come last, so they displace none. */
  #roster(): { roster: Roster; unlisted: Map<string, string> } {
    const roster = new Roster()
    const unlisted = new Map<string, string>()
    for (const instance of this.#deps.instances()) {
      const { name, slot, container } = instance
      for (const { vpc, aliases } of this.#seatsOf(instance)) {
        if (vpc === undefined) continue
        const number = this.#inVpn.numberOf(container, vpc)
        const address = number === undefined ? undefined : { slot, number }
        const fault = roster.add({ vpc, name, aliases: aliases.slice(1), address })
        if (fault !== undefined) unlisted.set(container, fault)
      }
    }
    return { roster, unlisted }
  }

  /** Never rejects. The next sweep repeats what has failed. */
  async #refresh(): Promise<void> {
    const { instances, network } = this.#deps
    // One that is being stopped may still need the others.
    const running = instances().filter(({ hasEnded, standing }) => !hasEnded || standing !== 'down')
    const used = new Set(running.flatMap((one) => this.#seatsOf(one).map(({ subnet }) => subnet)))
    for (const [name, subnet] of this.#subnets) if (!used.has(name)) subnet.idle()
    try {
      this.#announce()
      await this.#connect(running)
      this.#fault = undefined
    } catch (error) {
      if (this.#stopping.signal.aborted || this.#fault === reasonOf(error)) return
      this.#fault = reasonOf(error)
      network.log.warn({ reason: this.#fault }, 'vpc.refresh_failed')
    }
  }

  /** The gateway in a container's own network namespace, which lasts until it is idle at a sweep. */
  #enter({ container, app }: Supplied): Promise<Gateway> {
    const known = this.#inside.get(container)
    if (known !== undefined) return known
    const gateway = this.#running(container).then(({ SandboxKey }) => {
      const value = app.networkOf ? this.#deps.files.pathOf(container, 'net') : SandboxKey
      if (app.noNetwork) throw new AgentError('failed', 'its container has no network')
      const place = { netns: app.hostNetwork ? { nsmode: 'host' } : { nsmode: 'path', value } }
      return Gateway.start(this.#deps, { container: gatewayOf(container), place }, this.#stopping.signal)
    })
    const forget = () => this.#inside.get(container) === gateway && this.#inside.delete(container)
    gateway.then(({ ended }) => ended.addEventListener('abort', forget), forget)
    this.#inside.set(container, gateway)
    this.#isEmpty = false
    return gateway
  }

  async #leave(container: string): Promise<void> {
    await (await this.#inside.get(container)?.catch(() => undefined))?.[Symbol.asyncDispose]()
  }

  async #running(container: string) {
    const seen = await inspect(this.#deps.podman, container)
    if (!seen?.State.Running) throw new AgentError('failed', 'its container is not running')
    return seen.NetworkSettings
  }

  #inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = this.#turn.then(() => {
      this.#stopping.signal.throwIfAborted()
      return work()
    })
    this.#turn = result.catch(() => undefined)
    return result
  }
}
