/**
 * The ports that systemd holds and passes to the agent as descriptors (sd_listen_fds(3)). No other process can take them before the agent
 * starts or while it restarts, and clients that connect in the meantime wait.
 *
 * The sockets belong to systemd. The agent only closes its descriptors when it stops: shutdown(2) would break the sockets for the next start too.
 */
import { createSocket } from 'node:dgram'
import { createServer, type Server } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { type HttpAddress, pinnedHost, RESOLVER_PLACE } from '../../base/loopback-names.ts'
import { type BoundSocket, inodeOf, isBoundTo, type Protocol, socketsOf } from '../../linux/sockets/bound-sockets.ts'
import { adoptUdp, needsGuard } from '../../linux/sockets/exclusive-ports.ts'

/** Passed descriptors are numbered consecutively from here. */
const FIRST_DESCRIPTOR = 3
/** Time to accept and close the connections that are waiting. */
const REFUSE_MS = 100

type Environment = Record<string, string | undefined>
type Held = BoundSocket & { fd: number }
type Places = Record<'http' | 'proxy' | 'dns', HttpAddress | undefined>

export class HeldSockets implements Disposable {
  /** Whether the agent runs as a service, whose ports systemd should hold. */
  readonly isService: boolean
  /** Whether undernet.socket itself has passed no socket. */
  readonly lacksFirst: boolean
  readonly #held: readonly Held[]
  /** In use by a part of the agent. */
  readonly #taken = new Set<Held>()
  /** The other TCP sockets. They stay open, since a descriptor cannot be had again, and a reload may add or remove their forwards. */
  readonly #servers = new Map<Held, Server>()
  readonly #unreserved: string[] = []
  readonly #unguarded: string[] = []

  private constructor(held: readonly Held[], isService: boolean, units: readonly string[]) {
    this.lacksFirst = !units.includes('undernet.socket')
    this.#held = held
    this.isService = isService
  }

  /** Removes the variables from the environment, so that child processes do not inherit them. */
  static fromEnvironment(env: Environment = process.env, pid = process.pid): HeldSockets {
    const { LISTEN_PID, LISTEN_FDS, LISTEN_FDNAMES, NOTIFY_SOCKET, RUNTIME_DIRECTORY } = env
    for (const name of ['LISTEN_PID', 'LISTEN_FDS', 'LISTEN_FDNAMES']) delete env[name]
    const count = Number(LISTEN_PID) === pid ? Number(LISTEN_FDS) : 0
    const all = count > 0 ? [...socketsOf('self', 'tcp'), ...socketsOf('self', 'udp')] : []
    const held = all.filter(({ fd }) => fd >= FIRST_DESCRIPTOR && fd < FIRST_DESCRIPTOR + count)
    return new HeldSockets(held, Boolean(NOTIFY_SOCKET && RUNTIME_DIRECTORY), LISTEN_FDNAMES?.split(':') ?? [])
  }

  /** Adds the descriptors of the matching sockets to the configured addresses. */
  take({ http, proxy, dns }: Places): Places {
    return {
      http: http && this.#withIpv6(this.#withDescriptors(http, 'tcp')),
      proxy: proxy && this.#withIpv6(this.#withDescriptors(proxy, 'tcp')),
      dns: dns && this.#withDescriptors(dns, 'tcp', 'udp'),
    }
  }

  /** The additional port for the DNS filter, if systemd holds it. */
  takeResolver(): HttpAddress | undefined {
    const isFree = this.#held.some((held) => isBoundTo(held, RESOLVER_PLACE) && !this.#taken.has(held))
    return isFree ? this.#withDescriptors(RESOLVER_PLACE, 'tcp', 'udp') : undefined
  }

  /** The server for an address that systemd holds and nothing uses. Listen for its `connection` events, which come paused, but never close it. */
  borrow(place: { host: string; port: number }): Server | undefined {
    const held = this.#idle().find((socket) => isBoundTo(socket, place))
    return held && this.#serverOf(held)
  }

  /** Whether systemd holds a TCP port, at any address, that nothing uses. */
  hasIdle(port: number): boolean {
    return this.#idle().some((socket) => socket.port === port)
  }

  /** The service's addresses that systemd does not hold. Another user can take them while the agent is down. */
  get unreserved(): readonly string[] {
    return this.#unreserved
  }

  /** The addresses that systemd holds without a guard, as after an upgrade. See socket-unit.ts. */
  get unguarded(): readonly string[] {
    return this.#unguarded
  }

  /**
   * Starts closing every connection to a socket that the agent does not use. Otherwise the client would wait forever, and systemd would restart a
   * stopped agent for it.
   */
  async refuse(): Promise<void> {
    const unused = this.#held.filter((held) => !this.#taken.has(held) && inodeOf(held.fd) === held.inode)
    for (const held of unused) {
      if (held.protocol === 'tcp') this.#serverOf(held)
      else await discardDatagrams(held.fd)
    }
    if (unused.length > 0) await delay(REFUSE_MS)
  }

  /** The same for all sockets, after the agent has failed to start. */
  async refuseAll(): Promise<void> {
    this.#taken.clear()
    await this.refuse()
  }

  /** Stops accepting, so that the clients of forwards wait for the next start. */
  [Symbol.dispose](): void {
    for (const server of this.#servers.values()) server.close()
  }

  #idle(): Held[] {
    const isBorrowed = (held: Held) => (this.#servers.get(held)?.listenerCount('connection') ?? 0) > 1
    return this.#held.filter((held) => held.protocol === 'tcp' && !this.#taken.has(held) && !isBorrowed(held))
  }

  /** It closes connections unless it is borrowed. */
  #serverOf(held: Held): Server {
    const known = this.#servers.get(held)
    if (known !== undefined) return known
    const server = createServer({ allowHalfOpen: true, pauseOnConnect: true, noDelay: true }, (connection) => {
      if (server.listenerCount('connection') === 1) connection.destroy()
    })
    this.#servers.set(held, server)
    return server
      .listen({ fd: held.fd })
      .on('error', () => undefined)
      .unref()
  }

  #withIpv6(place: HttpAddress): HttpAddress {
    const held = this.#held.find((socket) => socket.protocol === 'tcp' && isBoundTo(socket, { ...place, host: '::1' }))
    if (held === undefined || place.host !== '127.0.0.1') return place
    this.#taken.add(held)
    return { ...place, fds: { ...place.fds, ipv6: held.fd } }
  }

  #withDescriptors(place: HttpAddress, ...protocols: Protocol[]): HttpAddress {
    const fds: NonNullable<HttpAddress['fds']> = {}
    for (const protocol of protocols) {
      const [held, twin] = this.#boundTo(place, protocol)
      if (held === undefined) continue
      this.#taken.add(held)
      fds[protocol] = held.fd
      if (twin === undefined || protocol !== 'tcp') continue
      this.#taken.add(twin)
      fds.twin = twin.fd
    }
    const isHeld = protocols.every((protocol) => fds[protocol] !== undefined)
    if (!isHeld && this.isService) this.#unreserved.push(`${place.host}:${place.port}`)
    const host = pinnedHost(place.host)
    const taken = { ...place, host, fds }
    const hasGuard = this.#boundTo({ host: '0.0.0.0', port: place.port }, 'tcp').length > 0
    if (fds.tcp !== undefined && needsGuard(taken) && !hasGuard) this.#unguarded.push(`${host}:${place.port}`)
    return taken
  }

  #boundTo(place: { host: string; port: number }, protocol: Protocol): Held[] {
    return this.#held.filter((socket) => socket.protocol === protocol && isBoundTo(socket, place))
  }
}

async function discardDatagrams(fd: number): Promise<void> {
  const socket = createSocket('udp4').on('error', () => undefined)
  await adoptUdp(socket.unref(), fd)
}
