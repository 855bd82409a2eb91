/**
 * The multicast DNS socket for one address family. It sends on every interface, because the default route may be missing or belong to a VPN. IPv6
 * interfaces are identified by their link, so a link-local address is enough.
 */
import { createSocket, type RemoteInfo, type Socket } from 'node:dgram'
import { networkInterfaces } from 'node:os'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { limitDatagrams } from '../limits/datagram-limit.ts'

export const MDNS_PORT = 5353
/** RFC 6762, section 3. */
const GROUPS = { IPv4: '224.0.0.251', IPv6: 'ff02::fb' } as const
const TYPES = { IPv4: 'udp4', IPv6: 'udp6' } as const
/** RFC 6762, section 11: packets are not forwarded, and this shows it. */
const TTL_HOPS = 255

export type Family = keyof typeof GROUPS
export type LanSocketOptions = {
  family: Family
  heard: (bytes: Uint8Array, from: RemoteInfo) => void
  /** Called once the socket can send. */
  ready: () => void
  log: Log
}

export class LanSocket implements AsyncDisposable {
  readonly #family: Family
  readonly #log: Log
  readonly #socket: Socket
  readonly #joined = new Set<string>()
  /** Sends are serialised, because the interface is a socket option. */
  #sending = Promise.resolve()
  /** Bound, and not disposed. */
  #isOpen = false

  /** A failure to listen is logged and does not affect the other family. */
  constructor({ family, heard, ready, log }: LanSocketOptions, socket?: Socket) {
    this.#family = family
    this.#log = log
    const isSix = family === 'IPv6'
    this.#socket = socket ?? createSocket({ type: TYPES[family], reuseAddr: true, ipv6Only: isSix })
    this.#socket.on('error', (error) => {
      // Machines without IPv6 are common.
      const fields = { family, reason: error.message }
      if (isSix) log.debug(fields, 'lan.failed')
      else log.warn(fields, 'lan.failed')
    })
    limitDatagrams(this.#socket, { log })
    this.#socket.on('message', heard)
    this.#socket.bind(MDNS_PORT, () => {
      this.#isOpen = true
      this.#socket.setMulticastTTL(TTL_HOPS)
      ready()
    })
  }

  /** Sends on all current interfaces. */
  send(bytes: Uint8Array): void {
    this.#sending = this.#sending.then(async () => {
      for (const place of interfacesOf(this.#family)) if (this.#isOpen) await this.#sendOn(place, bytes)
    })
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isOpen = false
    await this.#sending
    await new Promise<void>((resolve) => this.#socket.close(resolve))
  }

  /** An interface that cannot send is no error: it is down, or has no multicast. */
  #sendOn(place: string, bytes: Uint8Array): Promise<void> {
    return new Promise((resolve) => {
      const failed = (error: unknown) => {
        this.#joined.delete(place)
        this.#log.debug({ address: place, reason: reasonOf(error) }, 'lan.send_failed')
        resolve()
      }
      try {
        if (!this.#joined.has(place)) {
          this.#joined.add(place)
          this.#join(place)
        }
        this.#socket.setMulticastInterface(place)
        this.#socket.send(bytes, MDNS_PORT, GROUPS[this.#family], (error) =>
          error === null ? resolve() : failed(error),
        )
      } catch (error) {
        failed(error)
      }
    })
  }

  #join(place: string): void {
    try {
      this.#socket.addMembership(GROUPS[this.#family], place)
    } catch (error) {
      // Joined already: by another address of the same interface, or before the interface went and came.
      this.#log.debug({ address: place, reason: reasonOf(error) }, 'lan.join_failed')
    }
  }
}

/** Interfaces as sockets name them: by address in IPv4, by link in IPv6. IPv4 falls back to loopback if there is no other. */
function interfacesOf(family: Family): string[] {
  const all = Object.entries(networkInterfaces()).flatMap(([name, addresses]) =>
    (addresses ?? []).filter((one) => one.family === family).map((one) => ({ ...one, name })),
  )
  const external = all.filter(({ internal }) => !internal)
  if (family === 'IPv6') return [...new Set(external.map(({ name }) => `::%${name}`))]
  return (external.length > 0 ? external : all).map(({ address }) => address)
}
