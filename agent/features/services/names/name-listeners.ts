/**
 * Decides where names listen: connecting to the loopback address of `web.home.internal` on the service's port opens a
 * tunnel to the service. name-sockets.ts carries the traffic.
 *
 * Listening starts only when a local program looks the name up, and lasts while the name is in use, even across
 * restarts. A listener makes other programs' binds to 0.0.0.0 on its port fail, so members must not be able to occupy
 * local ports merely by offering a service. See also port-history.ts.
 *
 * If this node offers the service itself on the same port, the name resolves to the application's own address, because
 * a listener would keep the application from starting. A local web app gets a second address for port 80; clients try
 * it when the first refuses them. While the app listens on 127.0.0.1 alone, the agent holds the app's port at the
 * second address too, since any user could take it there. If other members offer the name on other ports, it resolves
 * to that second address only: at the app's own, any user could take those ports.
 *
 * Programs cache addresses, so a listener whose offer is withdrawn or moves stays and refuses connections: any user
 * could take its place otherwise. It gives way only to an application on this machine that offers the name on that port.
 *
 * Discovery lists services that no local program has asked for by name. Its clients accept any port, so each listed
 * instance gets a separate address, where the agent listens on LISTED_PORT only, or on a random port if that is taken.
 *
 * Known gap: at a name's address, any user can listen on a port that no member offers, and gets the name's cookies if a
 * browser goes there.
 */

import { randomInt } from 'node:crypto'
import { every } from '../../../base/loop.ts'
import { TimeSlice } from '../../../base/slices.ts'
import { hasListener } from '../../../linux/sockets/socket-owner.ts'
import { isInternal, normalName, serviceName } from '../internal-names.ts'
import type { Resolved } from '../services.ts'
import type { Target } from '../tunnels/dialer.ts'
import type { NameAddresses } from './name-addresses.ts'
import { HTTP_PORT, type Listener, NameSockets, type NameSocketsInit, type ServedName } from './name-sockets.ts'
import { bindFault, type Fault, faultOf, movedFault, ownAppFault } from './port-faults.ts'
import { type Cause, PortHistory } from './port-history.ts'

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
/** `http` services also get a listener on the default port, if the agent's user may bind it. */
const HTTP_KEY = `tcp ${HTTP_PORT}`
/** Fixed, because Prometheus identifies a target by its address and port. */
const LISTED_PORT = 7481
const SPARE_PORTS = { from: 32_768, below: 65_536, triesMax: 16 }
/** Sets a listed instance apart from its ordinary name in the table of addresses. No service has such a name. */
const LISTED_PREFIX = '_listed.'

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

type Init = NameSocketsInit & {
  /** This node's peer id. */
  self: string
  addresses: NameAddresses
  /** The application's address, if this node offers the service from this machine on that port. */
  ownHost: (network: string, service: string, port: number) => string | undefined
  now?: () => number
}

export class NameListeners implements AsyncDisposable {
  readonly #init: Init
  readonly #now: () => number
  readonly #entries = new Map<string, Entry>()
  readonly #ports: PortHistory
  readonly #sockets: NameSockets
  readonly #slice = new TimeSlice()
  readonly #unsubscribe: () => void
  readonly #loops: Disposable[]
  #isStopped = false
  #isFollowing = false
  #listedPort = LISTED_PORT
  /** The latest name for which there was no room. */
  #crowded: { fault: Fault & { name: string }; atMs: number } | undefined
  /** Serializes changes to the listeners. */
  #work: Promise<unknown> = Promise.resolve()

  private constructor(init: Init) {
    this.#init = init
    this.#now = init.now ?? Date.now
    this.#ports = new PortHistory(HOLD_MS, this.#now)
    this.#sockets = new NameSockets(init, this.#now)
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
    this.#isStopped = true
    this.#sockets[Symbol.dispose]()
    await this.#work
    await Promise.all([...this.#entries.values()].map((entry) => this.#closeAll(entry)))
  }

  #enqueue<T>(work: () => Promise<T>): Promise<T | undefined> {
    const done = this.#work.then(async () => (this.#isStopped ? undefined : await work()))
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

  async #sweep(): Promise<void> {
    this.#ports.sweep()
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
      else if (this.#ports.admit(entry.name, peerId, key)) wanted.set(key, { port, isUdp, isExtra: false })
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
    const wanted = { name: entry.name, protocol: isUdp ? 'udp' : 'tcp', port } as const
    if (port !== entry.app?.port) this.#ports.check(wanted, cause)
    this.#ports.forgetTaken(wanted)
    const served = this.#served(entry, `${wanted.protocol} ${port}`)
    try {
      return isUdp ? await this.#sockets.listenUdp(served, port) : await this.#sockets.listenTcp(served, port)
    } catch (error) {
      const isSpare = isListed(entry.name) && port !== LISTED_PORT
      if ((error as NodeJS.ErrnoException).code === 'EADDRINUSE' && !isSpare) this.#ports.noteTaken(wanted, error)
      throw error
    }
  }

  #served(entry: Entry, key: string): ServedName {
    const { name, address, target, refusing } = entry
    return {
      name,
      address,
      target,
      admits: () => {
        this.#use(entry)
        // A program that still tries a refusing listener has the address cached, so the listener stays for longer.
        if (refusing.has(key)) refusing.set(key, this.#now())
        return !refusing.has(key)
      },
      countConnections: (change) => {
        entry.open += change
      },
      isWeb: () => {
        const resolved = this.#resolve(name)
        return resolved !== undefined && isWeb(resolved)
      },
    }
  }

  async #close({ listeners, refusing }: Entry, key: string): Promise<void> {
    const listener = listeners.get(key)
    listeners.delete(key)
    refusing.delete(key)
    await listener?.[Symbol.asyncDispose]()
  }

  async #closeAll({ listeners }: Entry): Promise<void> {
    const all = [...listeners.values()]
    listeners.clear()
    await Promise.all(all.map((listener) => listener[Symbol.asyncDispose]()))
  }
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
