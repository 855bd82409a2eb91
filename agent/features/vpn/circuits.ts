/**
 * Circuits: paths over members that rewrite WireGuard's datagrams in their kernels. This node can be the source, a relay or the target. Each
 * pair of neighbours meets on the ports that the circuit will use, so that a relay learns where their NATs show them. See protocols/vpn/spec.md.
 *
 * Known gap: circuits bypass the firewall and vpn.allow, and the kernel checks only the first of several datagrams that
 * it has merged.
 */
import { randomInt } from 'node:crypto'
import type { RemoteInfo, Socket } from 'node:dgram'
import { CIRCUIT_PORTS, VPN_PORT } from '../../../protocols/vpn/addresses.ts'
import { CIRCUIT_LEASE_MS, type VpnRequest } from '../../../protocols/vpn/exchange.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { every } from '../../base/loop.ts'
import { sendTo } from '../../base/udp.ts'
import { peerIdOf, publisherOf } from '../../engine/credentials/keys/peer-id.ts'
import { isTag, sendTag } from '../../engine/mesh/nat/punch-sockets.ts'
import { openSocket } from '../../engine/mesh/nat/stun-client.ts'
import type { TunnelStream } from '../../engine/tunnels/tunnel-stream.ts'
import { CIRCUITS_MAX, type Place } from '../../system/helpers/vpn/wanted.ts'
import { newTags } from './holes.ts'
import { isAlive, isUnrelayed, type Path } from './link.ts'
import { type Peer, SETTLED_MS } from './peer.ts'
import { findRoute } from './search.ts'
import type { Circuit, Relayed } from './settings.ts'
import type { SharedPort } from './shared-port.ts'
import type { Site } from './site.ts'
import { openRequest, readReply, writeReply } from './streams.ts'

/** To build a whole circuit, and for two neighbours to meet. A dead relay on the route costs the second. */
const BUILD_MS_MAX = 15_000
const MEET_MS_MAX = 3_000
const KNOCK_MS = 100
const RENEW_MS = CIRCUIT_LEASE_MS / 4
/** A relay that was on a failed route costs this much more, for a while. */
const FAILURE = { penaltyMs: 1_000, keptMs: 60_000 }
/** For a new circuit to answer its first probe. */
const UNPROVEN_MISSES_MAX = 3
const PORT_TRIES_MAX = 16

type Request = Extract<VpnRequest, { path: unknown }>

export type CircuitsDeps = {
  self: string
  /** Whether this node relays for others. */
  isRelay: boolean
  port: SharedPort
  peers: ReadonlyMap<string, Peer>
  siteOf: (network: string) => Site | undefined
  /** Resolves when the helper has the present circuits. */
  apply: () => Promise<void>
  signal: AbortSignal
}

export class Circuits {
  readonly #deps: CircuitsDeps
  /** By `keyOf`. */
  readonly #relayed: Map<string, Relayed>
  /** Of the circuits that this node is the source of. */
  readonly #renewedMs = new WeakMap<Path, number>()
  /** How many circuits this node is building as a relay. */
  #building = 0
  #failures: { relays: string[]; atMs: number }[] = []

  constructor(deps: CircuitsDeps, relayed: readonly Relayed[]) {
    this.#deps = deps
    // An intruder may have written them.
    const latestMs = Date.now() + CIRCUIT_LEASE_MS
    this.#relayed = new Map(relayed.map((one) => [keyOf(one), { ...one, untilMs: Math.min(one.untilMs, latestMs) }]))
  }

  /** The circuits that this node relays. Drops those that have expired or are no longer allowed. */
  relayed(): Relayed[] {
    for (const [key, one] of this.#relayed)
      if (one.untilMs < Date.now() || !this.#mayRelay(one)) this.#relayed.delete(key)
    return [...this.#relayed.values()]
  }

  /** Builds, renews and releases the circuit to a peer. Of two nodes, the one with the lower id does that. */
  keep(peer: Peer, isNeeded: boolean): void {
    const { best } = peer.link
    const own = peer.link.paths.filter(({ circuit }) => circuit?.route[0] === this.#deps.self)
    const settledMs = performance.now() - (best?.aliveSinceMs ?? Infinity)
    if (best?.kind !== 'mesh' && settledMs > SETTLED_MS) peer.circuits.succeeded()
    const isAsleep = peer.isReady && peer.link.awakeMs === undefined
    for (const path of own) {
      const isSurplus = path !== best && !isUnproven(path) && best?.kind !== 'mesh' && settledMs > SETTLED_MS
      const isLost = !isAlive(path) && !isUnproven(path)
      // Without any other path, the peer's agent is probably down, and its tunnel goes on.
      if (isSurplus || isAsleep || (isLost && best !== undefined)) {
        peer.link.remove(path)
        this.#tell('release', path.circuit as Circuit)
      } else if (performance.now() - (this.#renewedMs.get(path) ?? -Infinity) > RENEW_MS) {
        this.#renewedMs.set(path, performance.now())
        this.#tell('renew', path.circuit as Circuit)
      }
      if (isLost && !isAsleep) this.#noteFailure(path.circuit as Circuit)
    }
    if (own.some(isUnproven) || this.#deps.self > peer.peerId) return
    const length = best?.circuit?.route.length ?? 0
    if (isNeeded) peer.circuits.start(() => this.#build(peer, Number.POSITIVE_INFINITY))
    else if (length > 3) peer.shortcuts.start(() => this.#build(peer, length - 1))
  }

  /** Drops the circuits to a peer that have a relay which is no longer allowed. An honest one ends them itself. */
  dropForbidden({ link }: Peer): void {
    for (const path of link.paths) if (path.circuit && !this.#mayUse(path.circuit)) link.remove(path)
  }

  /** Serves a request of the previous node on the route. */
  async answer(site: Site, from: string, request: Request, stream: TunnelStream): Promise<void> {
    const { self } = this.#deps
    const circuit = { network: site.network.id, route: request.path.map(peerIdOf) }
    const { route } = circuit
    if (route[route.indexOf(self) - 1] !== from || new Set(route).size < route.length)
      return writeReply(stream, { error: 'malformed' })
    if (request.op !== 'carry') return writeReply(stream, await this.#renewOrRelease(request.op, circuit))
    const signal = withTimeout(BUILD_MS_MAX, this.#deps.signal)
    const meetFrom = (socket: Socket, port: number) => {
      const guess = this.#guess(from, request.port)
      writeReply(stream, { port })
      return meet(
        socket,
        guess,
        { own: request.tags.responder, peers: request.tags.opener },
        withTimeout(MEET_MS_MAX, signal),
      )
    }
    if (route.at(-1) === self) {
      const source = site.deviceOf(route[0] ?? '') && this.#deps.peers.get(route[0] ?? '')
      if (source === undefined) return writeReply(stream, { error: 'unknown' })
      // Only the source's own circuit then carries its answers, so a relay cannot make one up.
      if (source.peerId > self) return writeReply(stream, { error: 'malformed' })
      if (!this.#mayUse(circuit)) return writeReply(stream, { error: 'denied' })
      const place = await meetFrom(this.#deps.port.ipv4, VPN_PORT)
      // Nor can it push out the others' by asking again and again.
      for (const old of source.link.paths)
        if (old.circuit?.route.at(-2) === from && !isAlive(old)) source.link.remove(old)
      source.link.add(place, { kind: 'carried', origin: 'circuit', circuit })
      void this.#deps.apply()
      return writeReply(stream)
    }
    if (!this.#mayRelay(circuit)) return writeReply(stream, { error: 'denied' })
    if (!this.#hasRoom(circuit)) return writeReply(stream, { error: 'busy' })
    using stack = new DisposableStack()
    this.#building++
    stack.defer(() => void this.#building--)
    const near = stack.adopt(await this.#freeSocket(), (socket) => socket.close())
    const far = stack.adopt(await this.#freeSocket(), (socket) => socket.close())
    const [nearPort, farPort] = [near.address().port, far.address().port]
    const [before, after] = await Promise.all([
      meetFrom(near, nearPort),
      this.#extend(site, route, far, farPort, signal),
    ])
    const sides: Relayed['sides'] = [
      { ...before, localPort: nearPort },
      { ...after, localPort: farPort },
    ]
    this.#relayed.set(keyOf(circuit), { ...circuit, sides, untilMs: Date.now() + CIRCUIT_LEASE_MS })
    await this.#deps.apply()
    writeReply(stream)
  }

  async #build(peer: Peer, lengthMax: number): Promise<void> {
    const { site, peerId, link } = peer
    const route = this.#routeTo(peer)
    if (route === undefined || route.length > lengthMax) return
    const circuit = { network: site.network.id, route }
    try {
      const signal = withTimeout(BUILD_MS_MAX, this.#deps.signal)
      const place = await this.#extend(site, route, this.#deps.port.ipv4, VPN_PORT, signal)
      // The relays have replaced an earlier circuit on the same route.
      for (const old of link.paths) if (old.circuit && keyOf(old.circuit) === keyOf(circuit)) link.remove(old)
      const path = link.add(place, { kind: 'carried', origin: 'circuit', circuit })
      if (path === undefined) return
      this.#renewedMs.set(path, performance.now())
      link.probe(path)
      void this.#deps.apply()
    } catch (error) {
      this.#noteFailure(circuit, { isNew: true })
      site.network.log.debug({ peerId, route, reason: reasonOf(error) }, 'vpn.circuit_failed')
    }
  }

  #routeTo({ site, peerId: target }: Peer): string[] | undefined {
    const { self, peers } = this.#deps
    this.#failures = this.#failures.filter(({ atMs }) => performance.now() - atMs < FAILURE.keptMs)
    const neighbours = [...peers.values()].flatMap(({ peerId, link: { best, isInDoubt } }) =>
      best && isUnrelayed(best) && !isInDoubt ? [{ peerId, rttMs: best.rttMs ?? 0 }] : [],
    )
    const penaltyMs = (peerId: string) => {
      if (!relaysFor(site, self, peerId)) return undefined
      return this.#failures.filter(({ relays }) => relays.includes(peerId)).length * FAILURE.penaltyMs
    }
    return findRoute({ source: self, target, links: site.links, neighbours, penaltyMs })
  }

  #noteFailure({ route }: Circuit, { isNew = false } = {}): void {
    const relays = route.slice(1, -1)
    if (isNew || !this.#failures.some((one) => one.relays.join() === relays.join()))
      this.#failures = [...this.#failures.slice(-CIRCUITS_MAX), { relays, atMs: performance.now() }]
  }

  /** Asks the next node to build the rest of the circuit. Resolves with the place from which it will send. */
  async #extend(site: Site, route: string[], socket: Socket, port: number, signal: AbortSignal): Promise<Place> {
    const next = route[route.indexOf(this.#deps.self) + 1] as string
    const tags = newTags()
    const soon = withTimeout(MEET_MS_MAX, signal)
    const { stream, reply } = await openRequest(site, next, { op: 'carry', path: keysOf(route), port, tags }, soon)
    try {
      const guess = this.#guess(next, reply.port ?? VPN_PORT)
      const meeting = meet(socket, guess, { own: tags.opener, peers: tags.responder }, soon)
      const [place] = await Promise.all([meeting, readReply(stream, signal)])
      return place
    } finally {
      stream.destroy()
    }
  }

  /** Where a neighbour's port probably is. The address is one that has answered probes, so a circuit never leads to a bystander. */
  #guess(peerId: string, port: number): Place {
    const peer = this.#deps.peers.get(peerId)
    peer?.link.wake()
    const place = peer?.neighbouring?.place
    if (place === undefined) throw new AgentError('failed', `there is no direct path to ${peerId}`)
    return port === VPN_PORT ? place : { ...place, port }
  }

  async #renewOrRelease(op: 'renew' | 'release', circuit: Circuit): Promise<{ error?: string }> {
    const known = this.#relayed.get(keyOf(circuit))
    if (known === undefined) return { error: 'unknown' }
    if (op === 'release') this.#relayed.delete(keyOf(circuit))
    else this.#relayed.set(keyOf(circuit), { ...known, untilMs: Date.now() + CIRCUIT_LEASE_MS })
    if (circuit.route.at(-2) !== this.#deps.self) this.#tell(op, circuit)
    await this.#deps.apply()
    return {}
  }

  /** Best effort: a lost release costs a lease, and a lost renewal is repeated in time. */
  #tell(op: 'renew' | 'release', { network, route }: Circuit): void {
    const site = this.#deps.siteOf(network)
    const next = route[route.indexOf(this.#deps.self) + 1] as string
    if (site === undefined) return
    openRequest(site, next, { op, path: keysOf(route) }, withTimeout(BUILD_MS_MAX, this.#deps.signal)).then(
      ({ stream }) => stream.destroy(),
      () => undefined,
    )
  }

  /** For the source and the target. */
  #mayUse({ network, route }: Circuit): boolean {
    const site = this.#deps.siteOf(network)
    return site !== undefined && route.slice(1, -1).every((relay) => relaysFor(site, route[0] ?? '', relay))
  }

  /** Everybody before this node uses it as a relay. The others only have to be members. */
  #mayRelay({ network, route }: Circuit): boolean {
    const site = this.#deps.siteOf(network)
    const own = route.indexOf(this.#deps.self)
    return route.every((peerId, at) => {
      const member = site?.deviceOf(peerId)?.member
      return at === own ? this.#deps.isRelay : member && (at > own || site?.network.allows(member.key, 'relay:use'))
    })
  }

  /** A circuit that is being renewed does not count against itself. */
  #hasRoom(circuit: Circuit): boolean {
    const others = this.#relayed.size - Number(this.#relayed.has(keyOf(circuit)))
    return others + this.#building < CIRCUITS_MAX
  }

  async #freeSocket(): Promise<Socket> {
    for (let tries = 0; tries < PORT_TRIES_MAX; tries++) {
      const port = randomInt(CIRCUIT_PORTS.first, CIRCUIT_PORTS.last + 1)
      if (this.#relayed.values().some(({ sides }) => sides.some(({ localPort }) => localPort === port))) continue
      const socket = await openSocket(port).catch(() => undefined)
      if (socket !== undefined) return socket
    }
    throw new AgentError('limit', 'no port is free for a circuit')
  }
}

/** Sends a tag to the neighbour until its tag arrives, and resolves with where that came from. */
async function meet(
  socket: Socket,
  guess: Place,
  tags: { own: Uint8Array; peers: Uint8Array },
  signal: AbortSignal,
): Promise<Place> {
  const met = Promise.withResolvers<Place>()
  const onMessage = (bytes: Uint8Array, { address, port }: RemoteInfo) => {
    if (address === guess.address && port !== 0 && isTag(bytes, tags.peers)) met.resolve({ address, port })
  }
  const knock = () => sendTo(socket, tags.own, guess)
  using _knocking = every(KNOCK_MS, knock)
  socket.on('message', onMessage)
  try {
    knock()
    const place = await untilAborted(met.promise, signal)
    await sendTag(socket, tags.own, place)
    return place
  } finally {
    socket.off('message', onMessage)
  }
}

/** Whether a member offers to relay, and the policy lets `source` use it. */
function relaysFor(site: Site, source: string, relay: string): boolean {
  const { membership, self } = site.network
  const [user, device] = [source === self ? membership.self : site.deviceOf(source)?.member, site.deviceOf(relay)]
  return user !== undefined && device?.relay === true && membership.decide(user, device.member, 'relay:use').allowed
}

function isUnproven({ rttMs, misses }: Path): boolean {
  return rttMs === undefined && misses <= UNPROVEN_MISSES_MAX
}

function keyOf({ network, route }: Circuit): string {
  return [network, ...route].join(' ')
}

function keysOf(route: readonly string[]): Uint8Array[] {
  return route.flatMap((peerId) => publisherOf(peerId) ?? [])
}
