/**
 * The VPN while it is up: keeps the helper's state in line with records and grants, and WireGuard's endpoints on the best paths. Disposing
 * of it changes nothing on the machine, so the tunnel goes on while the agent restarts.
 */
import { isDeepStrictEqual } from 'node:util'
import { hexOf } from '../../../protocols/hex.ts'
import { CIRCUIT_LEASE_MS, decodeVpnRequest, MESSAGE_BYTES_MAX } from '../../../protocols/vpn/exchange.ts'
import { PROBE_ID_AT, probeIdOf, probeKeys, publicKeyOf } from '../../../protocols/vpn/probe.ts'
import { type DeviceBody, LINKS_MAX, RTT_MS_MAX } from '../../../protocols/vpn/records.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { every } from '../../base/loop.ts'
import { Turns } from '../../base/turns.ts'
import type { NodeKey } from '../../engine/credentials/keys/node-key.ts'
import { inTurns } from '../../engine/mesh/limits/yielding.ts'
import type { StunClient } from '../../engine/mesh/nat/stun-client.ts'
import type { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'
import { allows } from '../../system/helpers/vpn/allowed.ts'
import { connectNet, type Net } from '../../system/helpers/vpn/client.ts'
import {
  type Endpoints,
  HOLES_MAX,
  ITEMS_MAX,
  type NetStatus,
  placeText,
  type Wanted,
} from '../../system/helpers/vpn/wanted.ts'
import { Attempts } from './attempts.ts'
import { type Candidate, chosenDevices } from './chosen-devices.ts'
import { Circuits } from './circuits.ts'
import { fitsHelper, loadOf } from './fits.ts'
import { Holes } from './holes.ts'
import { isUnrelayed } from './link.ts'
import { Peer, SETTLED_MS } from './peer.ts'
import { breadthOf, contestedAddresses, type Joined, planOf, type Route, routesOf } from './plan.ts'
import { Roaming } from './roaming.ts'
import type { Paths, Settings } from './settings.ts'
import { hasPublicIpv4, interfaceAddresses, SharedPort } from './shared-port.ts'
import type { Device, Site } from './site.ts'
import { writeReply } from './streams.ts'
import { type VpcPlan, withVpcs } from './vpc-plan.ts'

const TICK_MS = 250
/** Between two looks at WireGuard's counters and endpoints. Each runs a program in the helper. */
const LOOK_MS = { busy: 1_000, idle: 2_000 }
/** Leases, delegations and the machine's addresses change without notice. */
const PLAN_MS = 30_000
/** The helper ends circuits one lease after it was last told, so it is told again even if nothing has changed. */
const RETELL_MS = CIRCUIT_LEASE_MS / 4
/** For probes to find a direct path, before holes and circuits are tried. */
const DIRECT_MS = 1_000
/** Peers whose paths are kept open without traffic, besides routers and the exit. */
const WARM_MAX = 16
const REQUEST_MS_MAX = 15_000

export type TunnelDeps = {
  key: NodeKey
  settings: Settings
  /** Every closed network that runs, by its id. */
  sites: ReadonlyMap<string, Site>
  /** By network id. */
  vpcs: ReadonlyMap<string, VpcPlan>
  config: { vpnHelper: string | undefined; relay: boolean; punch: boolean }
  stun: Pick<StunClient, 'askFrom'>
  log: Log
}

export class Tunnel implements AsyncDisposable {
  readonly peers = new Map<string, Peer>()
  /** By subnet, the peer id of the member that takes its traffic. */
  routers: ReadonlyMap<string, string> = new Map()
  /** The names of the networks with devices that have no place. */
  crowded: ReadonlySet<string> = new Set()
  /** IPv4 addresses that two keys derive, as of the last plan. */
  contested: ReadonlySet<string> = new Set()
  /** The networks that are closed because their rules are too large, and those with routes that were left out. */
  readonly overloaded = new Map<Site, { policy: unknown; sinceMs: number }>()
  readonly lackingRoutes = new Set<Site>()
  readonly roaming = new Roaming<Peer>()
  /** The helper's latest. */
  status: NetStatus | undefined
  /** Why the helper's state may not be what it should. */
  fault: AgentError | undefined
  outside: DeviceBody['outside']
  readonly #deps: TunnelDeps
  readonly #port: SharedPort
  readonly #net: Net
  readonly #holes: Holes
  readonly #circuits: Circuits
  readonly #byProbeId: Map<string, Peer>
  readonly #stopping = new AbortController()
  readonly #turns = new Turns()
  readonly #ticks = every(TICK_MS, () => this.#tick())
  readonly #stunning = new Attempts({ firstMs: 2_000, longestMs: 60_000 })
  /** The turn that has not begun yet. */
  #next: Promise<void> | undefined
  /** What the helper was last told. */
  #told = ''
  #toldSources: Wanted['sources']
  #lookedMs = 0
  #plannedMs = Number.NEGATIVE_INFINITY

  private constructor(deps: TunnelDeps, port: SharedPort, byProbeId: Map<string, Peer>) {
    const { signal } = this.#stopping
    const apply = () => this.apply()
    this.#deps = deps
    this.#port = port
    this.#byProbeId = byProbeId
    this.#net = connectNet(deps.config.vpnHelper, signal)
    this.#holes = new Holes({ port, apply, signal })
    const siteOf = (id: string) => (deps.settings.choices.networks[id] ? deps.sites.get(id) : undefined)
    const own = { self: deps.key.peerId, isRelay: deps.config.relay }
    this.#circuits = new Circuits(
      { ...own, port, peers: this.peers, siteOf, apply, signal },
      deps.settings.paths.relayed,
    )
  }

  /** The UDP ports of the agent's own sockets. */
  get ports(): number[] {
    return [this.#port.number, ...this.peers.values().map(({ meshPlace }) => meshPlace.port)]
  }

  /** @throws {AgentError} `taken` */
  static async start(deps: TunnelDeps): Promise<Tunnel> {
    const byProbeId = new Map<string, Peer>()
    const ids = { at: PROBE_ID_AT, list: () => byProbeId.keys() }
    const port = await SharedPort.open({ ids, log: deps.log }, (bytes, from) => {
      const peer = byProbeId.get(probeIdOf(bytes) ?? '')
      if (peer?.isReady) peer.link.receive(bytes, from)
    })
    return new Tunnel(deps, port, byProbeId)
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ticks[Symbol.dispose]()
    this.#stopping.abort(new AgentError('cancelled', 'the VPN is stopping'))
    await this.#turns.take(() => undefined)
    for (const peer of this.peers.values()) peer[Symbol.dispose]()
    this.#port[Symbol.dispose]()
  }

  get publicKey(): Uint8Array {
    return publicKeyOf(Buffer.from(this.#deps.settings.privateKey(), 'base64'))
  }

  get isPublicRelay(): boolean {
    return this.#deps.config.relay && hasPublicIpv4(interfaceAddresses())
  }

  get relayedCount(): number {
    return this.#circuits.relayed().length
  }

  /** The networks in which the VPN is up, with the devices that this node has as peers. */
  joined(): Joined[] {
    const { settings, sites } = this.#deps
    return Object.entries(settings.choices.networks).flatMap(([id, choice]) => {
      const site = sites.get(id)
      const devices = site?.devices().filter(({ member, key }) => this.#hasPeer(member.peerId, key)) ?? []
      if (site && this.overloaded.has(site)) return [{ site, choice: { ...choice, guests: [] }, devices: [] }]
      return site ? [{ site, choice, devices }] : []
    })
  }

  /** Resolves when the helper has been told the present state, or `fault` is set. */
  apply(): Promise<void> {
    this.#plannedMs = Number.NEGATIVE_INFINITY
    return this.look()
  }

  /** Resolves when `status` is fresh, or `fault` is set. */
  look(): Promise<void> {
    this.#next ??= this.#turns.take(async () => {
      this.#next = undefined
      if (this.#stopping.signal.aborted) return
      try {
        await this.#turn()
        this.fault = undefined
      } catch (error) {
        if (this.#stopping.signal.aborted) return
        if (this.fault?.message !== reasonOf(error))
          this.#deps.log.warn({ reason: reasonOf(error) }, 'vpn.setup_failed')
        this.fault = error instanceof AgentError ? error : new AgentError('failed', reasonOf(error))
        this.#told = ''
      } finally {
        this.#lookedMs = performance.now()
      }
    })
    return this.#next
  }

  /** It may be the first that can tell this machine's outside address. */
  memberArrived(): void {
    if (this.outside === undefined) this.#stunning.succeeded()
  }

  networkChanged(): void {
    this.#stunning.succeeded()
    for (const peer of this.peers.values()) peer.link.retryNow()
    void this.apply()
  }

  /** Serves a member's stream. */
  async accept(site: Site, peerId: string, stream: TunnelStream): Promise<void> {
    const signal = withTimeout(REQUEST_MS_MAX, this.#stopping.signal)
    const request = decodeVpnRequest(await stream.readFrame(MESSAGE_BYTES_MAX, signal))
    const peer = site.deviceOf(peerId) && this.peers.get(peerId)
    if (!peer?.isReady) writeReply(stream, { error: 'unknown' })
    else if (request.op === 'packets') {
      writeReply(stream)
      return peer.accept(stream)
    } else if (request.op !== 'punch') await this.#circuits.answer(site, peerId, request, stream)
    else
      writeReply(
        stream,
        this.#deps.config.punch ? await this.#holes.answer(peer, request.tags, signal) : { error: 'off' },
      )
    // The opener resets the stream when it has read the last reply.
    await stream.readFrame(0, signal).catch(() => undefined)
    stream.destroy()
  }

  #tick(): void {
    let isBusy = false
    for (const peer of this.peers.values()) {
      peer.tick()
      const { best, awakeMs = 0 } = peer.link
      isBusy ||= peer.link.isBusy
      const isDirect = best !== undefined && isUnrelayed(best)
      if (isDirect && performance.now() - (best.aliveSinceMs ?? 0) > SETTLED_MS) peer.punches.succeeded()
      // A dead relay may have taken the mesh's connection with it, so traffic counts as well.
      const isThere = peer.link.isBusy || peer.site.network.stateOf(peer.peerId) === 'here'
      const lacksDirect = !isDirect && awakeMs > DIRECT_MS && isThere
      const isSymmetric = this.outside !== undefined && this.outside.port === undefined
      if (lacksDirect && isSymmetric && this.#deps.config.punch) this.#holes.punch(peer)
      this.#circuits.keep(peer, lacksDirect && best?.kind !== 'carried')
    }
    if (this.status?.engine !== undefined && this.peers.size > 0) this.#stunning.start(() => this.#findOutside())
    if (performance.now() - this.#lookedMs >= (isBusy ? LOOK_MS.busy : LOOK_MS.idle)) {
      this.#lookedMs = Number.POSITIVE_INFINITY
      void this.look()
    }
  }

  async #findOutside(): Promise<void> {
    const outside = await this.#port.outside(this.#deps.stun, this.#stopping.signal).catch(() => undefined)
    if (outside === undefined || JSON.stringify(outside) === JSON.stringify(this.outside)) return
    this.outside = outside
    await this.apply()
  }

  async #turn(): Promise<void> {
    let status = await this.#net.status()
    if (status.engine === undefined) this.#told = ''
    const isDue = performance.now() - this.#plannedMs > PLAN_MS || status.allowed.join() !== this.status?.allowed.join()
    const isPlanning = isDue || this.#told === '' || !isDeepStrictEqual(this.#sources(), this.#toldSources)
    if (isPlanning) {
      this.#plannedMs = performance.now()
      status = (await this.#tell(status.allowed)) ?? status
    }
    this.#observe(status)
    for (const peer of this.peers.values()) this.roaming.check(peer)
    const endpoints = this.#endpoints()
    if (endpoints.length > 0) this.#observe(await this.#net.setEndpoints(endpoints))
    if (isPlanning) this.#record(status.allowed)
  }

  /** Undefined if the helper knows it already. A state that cannot be applied closes the VPN, since it may hold a revocation. */
  async #tell(allowed: readonly string[]): Promise<NetStatus | undefined> {
    try {
      await this.#matchPeers()
      const wanted = this.#fitting(allowed)
      const text = JSON.stringify([wanted, Math.floor(Date.now() / RETELL_MS)])
      const status = text === this.#told ? undefined : await this.#net.want(wanted)
      this.#told = text
      return status
    } catch (error) {
      await this.#net.close().catch(() => undefined)
      throw error
    }
  }

  #observe(status: NetStatus): void {
    this.status = status
    const byKey = new Map(status.peers.map((one) => [one.key, one]))
    for (const peer of this.peers.values()) peer.observe(byKey.get(peer.key))
  }

  /** A path is left only for one that answers: the peer's agent may be down while its tunnel goes on. */
  #endpoints(): Endpoints {
    return [...Map.groupBy(this.peers.values(), ({ key }) => key)].flatMap(([key, claimants]) => {
      const peer = claimants.find(({ link }) => link.best) ?? (claimants[0] as Peer)
      const { best, endpoint } = peer.link
      const isStale = endpoint === undefined || endpoint.address === peer.meshPlace.address
      const place = best?.place ?? (isStale ? peer.meshPlace : endpoint)
      return peer.status === undefined || (endpoint && placeText(endpoint) === placeText(place)) ? [] : [{ key, place }]
    })
  }

  #sources(): Wanted['sources'] {
    const { networks } = this.#deps.settings.choices
    const keys = new Set(Object.values(networks).flatMap(({ guests }) => guests.map(({ key }) => key)))
    const guests = this.status?.peers.flatMap(({ key, endpoint }) => (endpoint && keys.has(key) ? endpoint : []))
    return this.roaming.sources(this.peers.values(), guests ?? [])
  }

  #hasPeer(peerId: string, key: Uint8Array): boolean {
    return this.peers.get(peerId)?.key === Buffer.from(key).toString('base64')
  }

  #candidateOf({ network }: Site, { member: { peerId } }: Device): Candidate {
    const peer = this.peers.get(peerId)
    if (peerId === this.#deps.settings.choices.exit?.peerId) return { peerId, use: 'exit' }
    if (peer?.link.isBusy || network.memberOf(peerId) !== undefined) return { peerId, use: 'connected' }
    return { peerId, use: peer ? 'placed' : 'none' }
  }

  /** Gives each chosen device a `Peer`, and drops the others. */
  async #matchPeers(): Promise<void> {
    const { settings, sites, key } = this.#deps
    const own = { node: key.publicKey, privateKey: Buffer.from(settings.privateKey(), 'base64') }
    const ownKey = hexOf(this.publicKey)
    const all = Object.keys(settings.choices.networks).flatMap((id) => {
      const site = sites.get(id)
      return site?.devices().map((device) => [device.member.peerId, { site, device }] as const) ?? []
    })
    const others = all.filter(([, { device }]) => hexOf(device.key) !== ownKey)
    const chosen = chosenDevices(others.map(([, { site, device }]) => this.#candidateOf(site, device)))
    const wanted = new Map(others.filter(([peerId]) => chosen.has(peerId)))
    this.crowded = new Set(others.flatMap(([peerId, { site }]) => (chosen.has(peerId) ? [] : site.network.name)))
    for (const [peerId, peer] of this.peers) {
      if (this.#hasPeer(peerId, wanted.get(peerId)?.device.key ?? new Uint8Array())) continue
      this.peers.delete(peerId)
      this.#byProbeId.delete(peer.probeId)
      peer[Symbol.dispose]()
    }
    for (const [peerId, { site, device }] of wanted) {
      const isNew = !this.peers.has(peerId)
      const keys = isNew ? probeKeys(own, { node: device.member.key, publicKey: device.key }) : undefined
      if (keys !== undefined) {
        const send = this.#port.send.bind(this.#port)
        const onChange = () => void this.apply()
        const peer = await Peer.open({ site, device, keys, send, onChange, signal: this.#stopping.signal })
        const { hole, carried = [] } = settings.paths.links[peerId] ?? {}
        peer.hole = hole
        for (const { place, circuit } of carried) peer.link.add(place, { kind: 'carried', origin: 'circuit', circuit })
        this.peers.set(peerId, peer)
        this.#byProbeId.set(peer.probeId, peer)
      }
      this.peers.get(peerId)?.update(site, device)
    }
    for (const peer of this.peers.values()) this.#circuits.dropForbidden(peer)
  }

  /** Closes the network with the largest rules until the rest fits, so that none can take the VPN from the others. */
  #fitting(allowed: readonly string[]): Wanted {
    // Finding out takes a second, so it is not repeated for every change.
    for (const [site, { policy, sinceMs }] of this.overloaded)
      if (policy !== site.network.membership.policy || performance.now() - sinceMs >= PLAN_MS)
        this.overloaded.delete(site)
    const close = (site: Site) =>
      this.overloaded.set(site, { policy: site.network.membership.policy, sinceMs: performance.now() })
    for (;;) {
      const state = this.#wanted(allowed)
      if ('overBudget' in state) {
        close(state.overBudget)
        continue
      }
      const open = this.joined().filter(({ site }) => !this.overloaded.has(site))
      const whole = withVpcs(state, this.joined(), this.#deps.vpcs)
      if (open.length === 0 || fitsHelper(whole, { isShared: open.length > 1 })) return whole
      const isUsed = ({ subnet, peerId }: Route) => this.routers.get(subnet) === peerId
      const loads = open.map((one) => {
        const own = planOf([one], {}, routesOf([one]).filter(isUsed))
        return 'overBudget' in own ? Number.POSITIVE_INFINITY : loadOf(own)
      })
      close((open[loads.indexOf(Math.max(...loads))] as Joined).site)
    }
  }

  #wanted(allowed: readonly string[]): Wanted | { overBudget: Site } {
    const { settings, key } = this.#deps
    const { choices } = settings
    const joined = this.joined()
    this.lackingRoutes.clear()
    const announced = inTurns(
      routesOf(joined, (site) => this.lackingRoutes.add(site)),
      ({ site }) => site.network.id,
    ).map(({ one }) => one)
    const routes = announced.filter(({ why, subnet }) => why === undefined && allows(allowed, 'use', subnet))
    const answers = (peerId: string) => this.peers.get(peerId)?.link.best !== undefined
    const bySubnet = [...Map.groupBy(routes, ({ subnet }) => subnet)].slice(0, ITEMS_MAX - 1)
    const chosen = bySubnet.map(([subnet, all]) => {
      // A change of router breaks open connections, so the present one stays while it answers and no other is granted more.
      const isPresent = ({ peerId }: Route) => +(peerId === this.routers.get(subnet))
      const [first] = all.sort(
        (a, b) =>
          +answers(b.peerId) - +answers(a.peerId) ||
          breadthOf(b) - breadthOf(a) ||
          isPresent(b) - isPresent(a) ||
          (a.peerId < b.peerId ? -1 : 1),
      )
      return first as Route
    })
    this.routers = new Map(chosen.map(({ subnet, peerId }) => [subnet, peerId]))
    this.#warm(new Set([...routes.map(({ peerId }) => peerId), choices.exit?.peerId]))
    this.contested = contestedAddresses(joined)
    const plan = planOf(joined, choices, chosen)
    if ('overBudget' in plan) return plan
    const meshPorts = new Map(this.peers.values().map(({ key, meshPlace }) => [key, meshPlace.port]))
    this.#toldSources = this.#sources()
    return {
      privateKey: settings.privateKey(),
      probePort: this.#port.number,
      node: hexOf(key.publicKey),
      networks: Object.keys(choices.networks),
      ...plan,
      peers: plan.peers.map((peer) => ({ ...peer, meshPort: meshPorts.get(peer.key) })),
      holes: [...this.peers.values()].flatMap(({ hole }) => hole ?? []).slice(0, HOLES_MAX),
      ...(this.#toldSources && { sources: this.#toldSources }),
      circuits: this.#circuits.relayed().map(({ sides }) => sides),
    }
  }

  /** Members without a NAT come first, since they are the likely relays. */
  #warm(needed: ReadonlySet<string | undefined>): void {
    const isHere = ({ site, peerId }: Peer) => site.network.nodes.get(peerId) !== undefined
    const rank = (peer: Peer) => 2 * +isHere(peer) + +hasPublicIpv4(peer.device.addresses)
    for (const [at, peer] of [...this.peers.values()].sort((a, b) => rank(b) - rank(a)).entries())
      peer.link.isWarm = at < WARM_MAX || needed.has(peer.peerId)
  }

  /** Publishes this node's records and saves its paths. It comes after the helper, so that a full disk delays no revocation. */
  #record(allowed: readonly string[]): void {
    const { settings, config } = this.#deps
    const own = { key: this.publicKey, addresses: interfaceAddresses(), relay: config.relay }
    for (const { site, choice, devices } of this.joined()) {
      const routes = choice.offers.flatMap(({ subnet, as }) => (allows(allowed, 'offer', subnet) ? (as ?? subnet) : []))
      const exit = choice.isExit && allows(allowed, 'offer', 'exit')
      site.publishDevice({ ...own, ...(this.outside && { outside: this.outside }), routes, exit })
      const links = devices.flatMap(({ member }) => {
        const rttMs = this.peers.get(member.peerId)?.neighbouring?.rttMs
        return rttMs === undefined ? [] : [{ to: member.key, rttMs: Math.min(Math.round(rttMs), RTT_MS_MAX) }]
      })
      site.publishLinks({ links: links.slice(0, LINKS_MAX) })
    }
    const links: Paths['links'] = {}
    for (const { peerId, hole, link } of this.peers.values()) {
      const carried = link.paths.flatMap(({ place, circuit }) => (circuit ? [{ place, circuit }] : []))
      if (hole !== undefined || carried.length > 0) links[peerId] = { hole, carried }
    }
    settings.set('paths', { links, relayed: this.#circuits.relayed() })
  }
}
