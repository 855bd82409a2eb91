/**
 * Listens on the loopback addresses of names: connecting to the address of `web.home.internal` on the service's port opens a tunnel to it.
 *
 * Listening starts only when a local program looks the name up, and lasts while it is in use, even across restarts. A listener makes other programs'
 * binds to 0.0.0.0 on its port fail, so members must not be able to occupy local ports merely by offering a service, or many ports by moving one
 * around. If this node offers the service itself on the same port, the name resolves to the application's own address, because a listener would keep
 * the application from starting. A local web app gets a second address for port 80; clients try it when the first refuses them. While
 * the app listens on 127.0.0.1 alone, the agent holds the app's port at the second address too, since any user could take it there. If other members
 * offer the name on other ports, it resolves to that second address only: at the app's own, any user could take those ports.
 *
 * Programs cache addresses, so a listener whose offer is withdrawn or moves stays and refuses connections: any user could take its place otherwise.
 * It gives way only to an application on this machine that offers the name on that port.
 *
 * Discovery lists services that no local program has asked for by name. Its clients accept any port, so each listed instance gets a separate address,
 * where the agent listens on LISTED_PORT only, or on a random port if another program has that.
 *
 * Any local program but Podman may connect, as with the agent's other entry points: grants apply to nodes, not users.
 *
 * Known gap: at a name's address, any user can listen on a port that no member offers, and gets the name's cookies if a
 * browser goes there.
 */

import { randomInt } from 'node:crypto'
import { createSocket, type Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { TimeSlice } from '../../../base/slices.ts'
import { sendTo } from '../../../base/udp.ts'
import { endWith, reset, splice } from '../../../engine/tunnels/splice.ts'
import { hasListener } from '../../../linux/sockets/socket-owner.ts'
import type { LowPort } from '../../../system/helpers/low-ports.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { listen } from '../../../tools/http/listener.ts'
import { readChecked } from '../browser/checked-reader.ts'
import { isInternal, normalName, serviceName } from '../internal-names.ts'
import type { Resolved, ServiceNames } from '../services.ts'
import { DatagramFlows, expectClient, noteListener } from '../tunnels/datagram-flows.ts'
import type { Target, TunnelDialer } from '../tunnels/dialer.ts'
import { type Destinations, siteOf } from './destination.ts'
import type { NameAddresses } from './name-addresses.ts'
import { ServerPorts } from './server-ports.ts'

/** Counted from the last lookup or connection. Programs cache addresses beyond their TTL. */
const HOLD_MS = 60 * 60_000
const SWEEP_MS = 60_000
/** How soon the port of a local web app is held after the app starts, and released after it stops: it may come back on all addresses. */
const OWN_APPS_MS = 1_000
/** The time of last use is written to disk at this interval, not for every query. */
const NOTE_EVERY_MS = 5 * 60_000
/** Bounds file descriptors. Further names remain reachable through the proxy. */
const NAMES_MAX = 2_048
/** Discovery lists whole networks, and must leave room for lookups. */
const LISTED_MAX = NAMES_MAX / 2
/** How long `agent status` warns of a name for which there was no room. */
const CROWDED_MS = 5 * 60_000
/** Distinct ports per name and member within HOLD_MS. Allows for an application that picks a new port at each start. */
const MOVES_MAX = 8
/** Across all names. */
const CONNECTIONS_MAX = 2_048
/** Deadline for opening a tunnel, across all instances tried. */
const DIAL_MS_MAX = 30_000
/** `http` services also get a listener on the default port, if the agent's user may bind it. */
const HTTP_PORT = 80
const HTTP_KEY = `tcp ${HTTP_PORT}`
/** Fixed, because Prometheus identifies a target by its address and port. */
const LISTED_PORT = 7481
const SPARE_PORTS = { from: 32_768, below: 65_536, triesMax: 16 }
/** How long the helper for low ports is left alone after it timed out, since all names wait for it. */
const HELPER_REST_MS = 60_000
/** Sets a listed instance apart from its ordinary name in the table of addresses. No service has such a name. */
const LISTED_PREFIX = '_listed.'

type Listener = AsyncDisposable & { readonly port: number; readonly isUdp: boolean }
type Fault = { port: number; code: 'used' | 'privileged' | 'moved' | 'failed'; reason: string }
type Cause = 'lookup' | 'change'
/** A name that is in use. */
type Entry = {
  readonly name: string
  readonly target: Target
  /** A member that offers the name: see name-addresses.ts. */
  readonly payer: string
  readonly address: string
  listeners: Map<string, Listener>
  /** The keys of the listeners that only refuse, and when each was last needed. */
  readonly refusing: Map<string, number>
  /** Whether the name has led to another machine, so that programs were given this address for all ports. */
  wasRemote?: boolean
  faults: Fault[]
  /** The running attempt to bind the ports that failed. All lookups share it, so that a burst cannot fill the queue. */
  retry?: Promise<void> | undefined
  usedMs: number
  /** The value of `usedMs` on disk. */
  notedMs: number
  open: number
  /** The application on this machine that the name leads to, and whether it was last seen listening on exactly that address. */
  app?: (Listed & { isListening: boolean }) | undefined
}

export type Held = { address: string; webAddress?: string } | { fault: string }
export type Listed = { address: string; port: number }

type Init = {
  /** This node's peer id. */
  self: string
  addresses: NameAddresses
  services: ServiceNames
  forwarded: Destinations['forwarded']
  webHosts: () => readonly string[]
  dialer: TunnelDialer
  /** The application's address, if this node offers the service from this machine on that port. */
  ownHost: (network: string, service: string, port: number) => string | undefined
  /** Returns the descriptor of a TCP socket that this process may not bind itself, or undefined if nobody can. */
  bindLowPort: (wanted: LowPort) => Promise<number | undefined>
  now?: () => number
  log: Log
}

export class NameListeners implements AsyncDisposable {
  readonly #init: Init
  readonly #now: () => number
  readonly #entries = new Map<string, Entry>()
  /** The ports that each member has used for each name, and when each was last needed. */
  readonly #recentPorts = new Map<string, Map<string, number>>()
  /** By name and port, those that another program had. For an hour only a lookup tries them again, or a member could keep announcing until that program restarts. */
  readonly #taken = new Map<string, { error: unknown; atMs: number }>()
  readonly #servers = new ServerPorts(() => this.#now())
  readonly #stopping = new AbortController()
  readonly #connections = new ConnectionLimit(CONNECTIONS_MAX)
  readonly #slice = new TimeSlice()
  readonly #unsubscribe: () => void
  readonly #loops: Disposable[]
  #isFollowing = false
  #listedPort = LISTED_PORT
  #helperTimeout: { error: unknown; atMs: number } | undefined
  /** The latest name for which there was no room. */
  #crowded: { fault: Fault & { name: string }; atMs: number } | undefined
  /** Serializes changes to the listeners. */
  #work: Promise<unknown> = Promise.resolve()

  private constructor(init: Init) {
    this.#init = init
    this.#now = init.now ?? Date.now
    this.#unsubscribe = init.services.onChange(() => this.#followSoon())
    this.#loops = [
      every(SWEEP_MS, () => void this.#enqueue(() => this.#sweep())),
      every(OWN_APPS_MS, () => this.#watchOwnApps()),
    ]
  }

  static start(init: Init): NameListeners {
    const listeners = new NameListeners(init)
    listeners.#followSoon()
    return listeners
  }

  /** Returns a name's address and starts listening on it. Undefined if no member offers it. */
  async hold(text: string): Promise<Held | undefined> {
    const resolved = this.#resolve(text)
    if (resolved === undefined) return undefined
    const own = this.#ownPlace(resolved)
    const name = serviceName(resolved)
    if (own === undefined || this.#hasOtherPorts(resolved)) return await this.#hold(name, resolved)
    const web = this.#needsListeners(name, resolved) ? await this.#hold(name, resolved) : undefined
    const isListening = web !== undefined && 'address' in web && this.#entries.get(name)?.listeners.has(HTTP_KEY)
    return { address: own.address, ...(isListening && { webAddress: web.address }) }
  }

  /** Like hold(), but never occupies a port that a member chose. Undefined if the name cannot be served. */
  async holdListed(text: string): Promise<Listed | undefined> {
    const resolved = this.#resolve(text)
    if (resolved === undefined) return undefined
    const own = this.#ownPlace(resolved)
    if (own !== undefined) return own
    const name = LISTED_PREFIX + serviceName(resolved)
    const held = await this.#hold(name, resolved)
    const [listener] = this.#entries.get(name)?.listeners.values() ?? []
    return 'address' in held && listener ? { address: held.address, port: listener.port } : undefined
  }

  async #hold(name: string, resolved: Resolved): Promise<Held> {
    const known = this.#entries.get(name)
    const entry = known ?? (await this.#enqueue(() => this.#add(name, resolved, this.#now(), 'lookup')))
    if (entry === undefined) {
      const reason = `${serviceName(resolved)} has no address: too many names were used in the last hour`
      this.#crowded = { fault: { name, port: 0, code: 'failed', reason }, atMs: this.#now() }
      return { fault: reason }
    }
    this.#use(entry)
    // The conflict may have been resolved since.
    if (known !== undefined && entry.faults.length > 0) {
      entry.retry ??= this.#enqueue(() => this.#listen(entry, resolved, 'lookup')).finally(() => {
        entry.retry = undefined
      })
      await entry.retry
    }
    // If another program holds the port or can take it, the address would lead to that program.
    const isDeaf = entry.app === undefined && entry.listeners.size === entry.refusing.size
    const fault = entry.faults.find(({ code }) => code === 'used' || code === 'moved' || isDeaf)
    return fault === undefined ? { address: entry.address } : { fault: fault.reason }
  }

  /** Names in use whose ports could not be bound, for warnings. */
  faults(): { name: string; port: number; code: Fault['code']; reason: string }[] {
    const unbound = [...this.#entries.values()].flatMap(({ name, faults }) =>
      [...faults, ...this.#shadowed(name)].map((fault) => ({ name, ...fault })),
    )
    const crowded = this.#crowded
    return crowded && this.#now() - crowded.atMs < CROWDED_MS ? [...unbound, crowded.fault] : unbound
  }

  /** Clients try a local web app's own address first, where another server may have port 80. */
  #shadowed(name: string): Fault[] {
    const resolved = this.#resolve(name)
    const host = resolved && !this.#hasOtherPorts(resolved) ? this.#ownPlace(resolved)?.address : undefined
    if (host === undefined || !hasListener({ host, port: HTTP_PORT })) return []
    const reason = `http://${name}/ leads to another program, which listens on ${host}:${HTTP_PORT}`
    return [{ port: HTTP_PORT, code: 'failed', reason }]
  }

  /** The names currently in use, with all ports that they occupy. */
  list(): { name: string; address: string; ports: number[]; connections: number }[] {
    return [...this.#entries.values()].map(({ name, address, listeners, open }) => ({
      name,
      address,
      ports: [...new Set([...listeners.values()].map(({ port }) => port))].sort((a, b) => a - b),
      connections: open,
    }))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#unsubscribe()
    for (const loop of this.#loops) loop[Symbol.dispose]()
    this.#stopping.abort()
    for (const socket of this.#connections) reset(socket)
    await this.#work
    await Promise.all([...this.#entries.values()].map((entry) => this.#closeAll(entry)))
  }

  #enqueue<T>(work: () => Promise<T>): Promise<T | undefined> {
    const done = this.#work.then(async () => (this.#stopping.signal.aborted ? undefined : await work()))
    this.#work = done.catch((error: unknown) => this.#init.log.error({ err: error }, 'names.failed'))
    return done
  }

  #use(entry: Entry): void {
    entry.usedMs = this.#now()
    if (entry.usedMs - entry.notedMs < NOTE_EVERY_MS) return
    entry.notedMs = entry.usedMs
    this.#init.addresses.use(entry.name, entry.usedMs, { network: entry.target.network, payer: entry.payer })
  }

  #resolve(text: string): Resolved | undefined {
    const name = normalName(text)
    return name !== undefined && isInternal(name) ? this.#init.services.resolve(name) : undefined
  }

  #ownPlace({ network, service, instances }: Resolved): Listed | undefined {
    for (const { port, peerId } of instances) {
      const host = peerId === this.#init.self ? this.#init.ownHost(network, service, port) : undefined
      if (host !== undefined) return { address: host, port }
    }
    return undefined
  }

  /** Whether a local TCP app shares its name with instances on other ports. A UDP app on all addresses would reply from the wrong one. */
  #hasOtherPorts({ instances }: Resolved): boolean {
    const own = instances.find(({ peerId, proto }) => peerId === this.#init.self && proto !== 'udp')
    return own !== undefined && instances.some(({ port }) => port !== own.port)
  }

  #needsListeners(name: string, resolved: Resolved): boolean {
    const own = this.#ownPlace(resolved)
    if (own === undefined) return true
    return !isListed(name) && (this.#hasOtherPorts(resolved) || (isWeb(resolved) && own.port !== HTTP_PORT))
  }

  async #add(name: string, resolved: Resolved, usedMs: number, cause: Cause): Promise<Entry | undefined> {
    const known = this.#entries.get(name)
    if (known !== undefined) return known
    const payer = resolved.instances[0]?.peerId
    if (payer === undefined || !this.#hasRoomFor(name)) return undefined
    const { network, service, node } = resolved
    const target = { network, service, ...(node !== undefined && { node }) }
    const address = this.#init.addresses.use(name, usedMs, { network, payer })
    const [listeners, refusing] = [new Map<string, Listener>(), new Map<string, number>()]
    const entry: Entry = {
      name,
      target,
      payer,
      address,
      listeners,
      refusing,
      faults: [],
      usedMs,
      notedMs: usedMs,
      open: 0,
    }
    await this.#listen(entry, resolved, cause)
    this.#entries.set(name, entry)
    return entry
  }

  #hasRoomFor(name: string): boolean {
    if (this.#entries.size >= NAMES_MAX) return false
    return !isListed(name) || [...this.#entries.keys()].filter(isListed).length < LISTED_MAX
  }

  /** Schedules an update. Changes that arrive before it runs are coalesced. */
  #followSoon(): void {
    if (this.#isFollowing) return
    this.#isFollowing = true
    void this.#enqueue(async () => {
      this.#isFollowing = false
      await this.#follow()
    })
  }

  #watchOwnApps(): void {
    for (const entry of this.#entries.values()) {
      const { name, app } = entry
      if (app === undefined || !isGivenOut(entry)) continue
      if (hasListener({ host: app.address, port: app.port }) === app.isListening) continue
      void this.#enqueue(async () => {
        if (this.#entries.get(name) === entry) await this.#listen(entry, this.#resolve(name), 'change')
      })
    }
  }

  /** Reconciles the listeners of recently used names with the current offers. In slices, since members decide how much work that is. */
  async #follow(): Promise<void> {
    for (const { name, usedMs } of this.#init.addresses.usedSince(this.#now() - HOLD_MS)) {
      await this.#slice.turn()
      const resolved = this.#resolve(isListed(name) ? name.slice(LISTED_PREFIX.length) : name)
      const entry = this.#entries.get(name)
      if (entry !== undefined) {
        await this.#listen(entry, resolved, 'change')
        if (resolved === undefined && entry.listeners.size === 0) this.#entries.delete(name)
      } else if (resolved !== undefined && this.#needsListeners(name, resolved)) {
        // Keep the old timestamp: an agent restart does not count as a use.
        await this.#add(name, resolved, usedMs, 'change')
      }
    }
  }

  /** Records a member's port for a name, unless that would exceed MOVES_MAX. */
  #admitPort(name: string, peerId: string, port: string): boolean {
    const key = `${name} ${peerId}`
    const ports = this.#recentPorts.get(key) ?? new Map<string, number>()
    this.#recentPorts.set(key, ports)
    for (const [one, wantedMs] of ports) if (wantedMs < this.#now() - HOLD_MS) ports.delete(one)
    if (!ports.has(port) && ports.size >= MOVES_MAX) return false
    ports.set(port, this.#now())
    return true
  }

  async #sweep(): Promise<void> {
    this.#servers.sweep()
    for (const [key, { atMs }] of this.#taken) if (atMs < this.#now() - HOLD_MS) this.#taken.delete(key)
    for (const [key, ports] of this.#recentPorts)
      if ([...ports.values()].every((wantedMs) => wantedMs < this.#now() - HOLD_MS)) this.#recentPorts.delete(key)
    for (const entry of this.#entries.values()) {
      if (entry.open > 0) this.#use(entry)
      for (const [key, neededMs] of entry.refusing) if (neededMs < this.#now() - HOLD_MS) await this.#close(entry, key)
      if (entry.usedMs >= this.#now() - HOLD_MS) continue
      this.#entries.delete(entry.name)
      await this.#closeAll(entry)
    }
  }

  /** The listeners that a name needs. Adds a fault for each port that is refused. */
  #wanted(entry: Entry, resolved: Resolved | undefined, faults: Fault[]) {
    const wanted = new Map<string, { port: number; isUdp: boolean; isExtra: boolean }>()
    if (isListed(entry.name)) {
      const port = entry.listeners.values().next().value?.port ?? this.#listedPort
      return resolved ? wanted.set(`tcp ${port}`, { port, isUdp: false, isExtra: false }) : wanted
    }
    // An application that is no longer offered may still move to all addresses.
    const own = resolved ? this.#ownPlace(resolved) : entry.app
    const isRemote = own === undefined || (resolved !== undefined && this.#hasOtherPorts(resolved))
    entry.wasRemote ||= isRemote
    entry.app = own && { ...own, isListening: hasListener({ host: own.address, port: own.port }) }
    const instances = isRemote && resolved ? resolved.instances.filter(({ port }) => port !== own?.port) : []
    for (const { port, proto, peerId, node } of instances) {
      const isUdp = proto === 'udp'
      const key = `${isUdp ? 'udp' : 'tcp'} ${port}`
      if (!entry.listeners.has(key) && this.#mayBlockOwnApp(entry, port, isUdp))
        faults.push(ownAppFault(entry.name, port))
      else if (this.#admitPort(entry.name, peerId, key)) wanted.set(key, { port, isUdp, isExtra: false })
      else faults.push(movedFault(entry.name, port, node))
    }
    if (resolved && isWeb(resolved) && own?.port !== HTTP_PORT && !wanted.has(HTTP_KEY))
      wanted.set(HTTP_KEY, { port: HTTP_PORT, isUdp: false, isExtra: true })
    // An app that listens on all addresses holds its port here itself.
    if (entry.app?.isListening)
      wanted.set(`tcp ${entry.app.port}`, { port: entry.app.port, isUdp: false, isExtra: false })
    return wanted
  }

  /** Whether this node offers the same service on that port, with an app that may need it on all addresses. A listener would take it while the app restarts. */
  #mayBlockOwnApp({ target }: Entry, port: number, isUdp: boolean): boolean {
    const host = this.#init.ownHost(target.network, target.service, port)
    return host !== undefined && !hasListener({ host, port }, isUdp ? 'udp' : 'tcp')
  }

  /** `resolved` is undefined if no member offers the name any longer. */
  async #listen(entry: Entry, resolved: Resolved | undefined, cause: Cause, tries = 1): Promise<void> {
    // The old faults stay until the end, or a lookup meanwhile would get an address at which another program listens.
    const faults: Fault[] = []
    const wanted = this.#wanted(entry, resolved, faults)
    for (const [key, { port }] of entry.listeners) {
      if (wanted.has(key)) entry.refusing.delete(key)
      else if (port === entry.app?.port) await this.#close(entry, key)
      else if (!entry.refusing.has(key)) entry.refusing.set(key, this.#now())
    }
    for (const [key, { port, isUdp, isExtra }] of wanted) {
      if (entry.listeners.has(key)) continue
      if (port === entry.app?.port && !isGivenOut(entry)) continue
      try {
        entry.listeners.set(key, await this.#open(entry, { port, isUdp }, cause))
      } catch (error) {
        const { code } = error as NodeJS.ErrnoException
        if (!isExtra) faults.push(faultOf(entry.name, port, isUdp, error))
        // Many machines run a web server, so the name keeps its address; but port 80 leads to that server, and the owner should know.
        else if (code === 'EADDRINUSE') {
          const reason = `http://${entry.name}/ leads to another program, which listens on port ${port} of all addresses`
          faults.push({ port, code: 'failed', reason })
        } else if (code !== 'EACCES') faults.push(bindFault(entry.name, port, error))
      }
    }
    if (isListed(entry.name) && faults[0]?.code === 'used' && tries < SPARE_PORTS.triesMax) {
      if (this.#listedPort === LISTED_PORT) this.#init.log.warn({ port: LISTED_PORT }, 'names.discovery_port_in_use')
      this.#listedPort = randomInt(SPARE_PORTS.from, SPARE_PORTS.below)
      // Later attempts get one try each, or a user with every port could multiply the work.
      if (entry.faults.length === 0) return await this.#listen(entry, resolved, cause, tries + 1)
    }
    entry.faults = faults
  }

  async #open(entry: Entry, { port, isUdp }: Pick<Listener, 'port' | 'isUdp'>, cause: Cause): Promise<Listener> {
    const protocol = isUdp ? 'udp' : 'tcp'
    const key = `${entry.name} ${protocol} ${port}`
    const taken = this.#taken.get(key)
    if (taken !== undefined && cause === 'change' && port !== entry.app?.port) throw taken.error
    const served = port === entry.app?.port ? undefined : this.#servers.errorAt(protocol, port)
    if (served !== undefined) {
      this.#taken.set(key, { error: served, atMs: this.#now() })
      throw served
    }
    this.#taken.delete(key)
    try {
      return isUdp ? await this.#listenUdp(entry, port) : await this.#listenTcp(entry, port)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'EADDRINUSE') throw error
      if (isListed(entry.name) && port !== LISTED_PORT) throw error
      this.#taken.set(key, { error, atMs: this.#now() })
      this.#servers.note(protocol, port, error)
      throw error
    }
  }

  async #close({ listeners, refusing }: Entry, key: string): Promise<void> {
    const listener = listeners.get(key)
    listeners.delete(key)
    refusing.delete(key)
    await listener?.[Symbol.asyncDispose]()
  }

  /** Whether a listener only refuses. A program that still tries it has the address cached, so it stays for longer. */
  #refuses(entry: Entry, key: string): boolean {
    if (!entry.refusing.has(key)) return false
    entry.refusing.set(key, this.#now())
    this.#use(entry)
    return true
  }

  async #closeAll({ listeners }: Entry): Promise<void> {
    const all = [...listeners.values()]
    listeners.clear()
    await Promise.all(all.map((listener) => listener[Symbol.asyncDispose]()))
  }

  /** Calls `bind`, and once more with a descriptor if the port needs a privilege. */
  async #bind<T>(wanted: LowPort, bind: (fd?: number) => Promise<T>): Promise<T> {
    try {
      return await bind()
    } catch (error) {
      const isLow = (error as NodeJS.ErrnoException).code === 'EACCES'
      const fd = isLow ? await this.#askHelper(wanted) : undefined
      if (fd === undefined) throw error
      return await bind(fd)
    }
  }

  async #askHelper(wanted: LowPort): Promise<number | undefined> {
    const last = this.#helperTimeout
    if (last && Math.abs(this.#now() - last.atMs) < HELPER_REST_MS) throw last.error
    try {
      return await this.#init.bindLowPort(wanted)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code === 'ETIMEDOUT') this.#helperTimeout = { error, atMs: this.#now() }
      throw error
    }
  }

  async #listenTcp(entry: Entry, port: number): Promise<Listener> {
    const { log } = this.#init
    const { address: host, name } = entry
    const listener = await this.#bind({ address: host, port }, (fd) =>
      listen({
        address: { host, port, ...(fd !== undefined && { fds: { tcp: fd } }) },
        ownership: 'exclusive',
        callers: 'users-or-gone',
        connections: this.#connections,
        serve: (socket) => (this.#refuses(entry, `tcp ${port}`) ? reset(socket) : this.#carry(entry, socket, port)),
        refuse: (socket, error) => this.#refuse(entry, socket, error),
        onError: (error) => log.warn({ name, reason: error.message }, 'names.accept_failed'),
        log,
      }),
    )
    // Existing connections stay open.
    return { port, isUdp: false, [Symbol.asyncDispose]: async () => void listener.close() }
  }

  async #carry(entry: Entry, socket: Socket, port: number): Promise<void> {
    const { log, dialer } = this.#init
    this.#connections.use(socket, socket)
    entry.open += 1
    this.#use(entry)
    const gone = new AbortController()
    socket.once('close', () => {
      entry.open -= 1
      gone.abort()
    })
    const tunnel = await dialer.open(entry.target, withTimeout(DIAL_MS_MAX, gone.signal, this.#stopping.signal))
    await splice(socket, tunnel, readChecked(socket, siteOf(entry.target, this.#init, log), port))
  }

  #refuse({ name }: Entry, socket: Socket, error: unknown): void {
    if (socket.destroyed) return
    this.#init.log.info({ name, reason: reasonOf(error) }, 'names.refused')
    const resolved = this.#resolve(name)
    if (socket.localPort === HTTP_PORT && resolved && isWeb(resolved)) sendErrorPage(socket, error)
    else reset(socket)
  }

  async #listenUdp(entry: Entry, port: number): Promise<Listener> {
    const { log, dialer } = this.#init
    const { address } = entry
    const socket = await bindUdp(address, port)
    noteListener(socket)
    const flows = new DatagramFlows((error) => log.info({ name: entry.name, reason: error.message }, 'names.refused'))
    socket.on('message', (bytes, from) => {
      if (this.#refuses(entry, `udp ${port}`)) return
      this.#use(entry)
      const open = (signal: AbortSignal) => {
        expectClient(from)
        return dialer.openDatagrams(entry.target, signal)
      }
      flows.send(`${from.address} ${from.port}`, bytes, open, (reply) => sendTo(socket, reply, from))
    })
    socket.on('error', (error) => log.warn({ name: entry.name, reason: error.message }, 'names.accept_failed'))
    const close = async () => {
      flows[Symbol.dispose]()
      socket.close()
    }
    return { port, isUdp: true, [Symbol.asyncDispose]: close }
  }
}

async function bindUdp(address: string, port: number): Promise<UdpSocket> {
  const socket = createSocket('udp4')
  try {
    await once(socket.bind({ address, port, exclusive: true }), 'listening')
    return socket
  } catch (error) {
    socket.close()
    throw error
  }
}

/** The page names nothing, because the request's Host has not been checked. */
function sendErrorPage(socket: Socket, error: unknown): void {
  const [status, why] =
    error instanceof AgentError && error.code === 'not-allowed'
      ? ['403 Forbidden', 'This machine is not allowed to use this service.']
      : ['502 Bad Gateway', 'This service is not responding.']
  const text = `${why} To see why, run "agent trace" with its name.\n`
  const fields = ['Content-Type: text/plain', `Content-Length: ${text.length}`, 'Connection: close']
  endWith(socket, `HTTP/1.1 ${status}\r\n${fields.join('\r\n')}\r\n\r\n${text}`)
}

function isWeb({ instances }: Resolved): boolean {
  return instances.some(({ proto }) => proto === 'http')
}

/** Without port 80, nobody is given a local app's second address. */
function isGivenOut({ wasRemote, listeners }: Entry): boolean {
  return wasRemote || listeners.has(HTTP_KEY)
}

function isListed(name: string): boolean {
  return name.startsWith(LISTED_PREFIX)
}

function ownAppFault(name: string, port: number): Fault {
  const reason = `port ${port} of ${name} is left to the program that offers the same service on this machine, which may listen on all addresses`
  return { port, code: 'used', reason }
}

function movedFault(name: string, port: number, node: string): Fault {
  const reason = `port ${port} of ${name} was not opened: ${node} has moved the service across more than ${MOVES_MAX} ports within an hour`
  return { port, code: 'moved', reason }
}

function faultOf(name: string, port: number, isUdp: boolean, error: unknown): Fault {
  const { code } = error as NodeJS.ErrnoException
  if (code === 'EADDRINUSE') {
    const reason = `port ${port} of ${name} is used by another program on this machine, probably on all addresses`
    return { port, code: 'used', reason }
  }
  if (code === 'EACCES' && isUdp)
    return { port, code: 'failed', reason: `port ${port} of ${name} is below 1024, where names answer only over TCP` }
  if (code === 'EACCES') {
    const reason = `port ${port} of ${name} is below 1024, and this user is not allowed to bind it`
    return { port, code: 'privileged', reason }
  }
  if (error instanceof AgentError || code === undefined) throw error
  return bindFault(name, port, error)
}

function bindFault(name: string, port: number, error: unknown): Fault {
  return { port, code: 'failed', reason: `port ${port} of ${name} cannot be bound: ${reasonOf(error)}` }
}
