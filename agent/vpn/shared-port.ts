/** The agent's sockets on WireGuard's port. They are bound to another number, which nftables rewrites (net/ruleset.ts). */
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv4 } from 'node:net'
import { networkInterfaces } from 'node:os'
import { ADDRESSES_MAX, type DeviceBody } from '../../protocols/vpn/records.ts'
import { AgentError } from '../error.ts'
import { DNS_LINK_ADDRESS, VPN_DEVICE } from '../loopback-names.ts'
import { isPublicHost, isUndialable } from '../mesh/addresses.ts'
import type { StunClient } from '../mesh/nat/stun-client.ts'
import { sendTo } from '../udp.ts'
import { PROBE_PORT } from './net/names.ts'
import type { Place } from './net/wanted.ts'

/** Bridges of containers and virtual machines, which lead nowhere else. */
const LOCAL_BRIDGE = /^(docker|podman|virbr|veth|cni|br-)/

export class SharedPort implements Disposable {
  readonly ipv4: Socket
  readonly #ipv6: Socket

  private constructor(ipv4: Socket, ipv6: Socket) {
    this.ipv4 = ipv4
    this.#ipv6 = ipv6
  }

  /** @throws {AgentError} `taken` */
  static async open(onDatagram: (bytes: Uint8Array, from: Place) => void): Promise<SharedPort> {
    const port = new SharedPort(createSocket('udp4'), createSocket({ type: 'udp6', ipv6Only: true }))
    try {
      for (const socket of [port.ipv4, port.#ipv6]) {
        await once(socket.bind({ port: PROBE_PORT, exclusive: true }), 'listening')
        // Each hole and circuit that is being set up listens here as well.
        socket.setMaxListeners(0).on('error', () => undefined)
        socket.on(
          'message',
          (bytes, { address, port }) => isUndialable(address) || onDatagram(bytes, { address, port }),
        )
      }
      return port
    } catch (cause) {
      port[Symbol.dispose]()
      if ((cause as NodeJS.ErrnoException).code !== 'EADDRINUSE')
        throw new AgentError('failed', 'the VPN needs a kernel with IPv6', { cause })
      throw new AgentError('taken', `the VPN needs the UDP port ${PROBE_PORT}, which another program uses`, {
        cause,
        next: `\`sudo ss -ulpn sport = ${PROBE_PORT}\` shows which. Only one agent on a machine can be in a VPN.`,
      })
    }
  }

  [Symbol.dispose](): void {
    this.ipv4.close()
    this.#ipv6.close()
  }

  send(bytes: Uint8Array, to: Place): void {
    sendTo(isIPv4(to.address) ? this.ipv4 : this.#ipv6, bytes, to)
  }

  /** Asks members where they see the port. Undefined if none answers. */
  async outside(stun: Pick<StunClient, 'askFrom'>, signal: AbortSignal): Promise<DeviceBody['outside']> {
    const { seen, mappings } = await stun.askFrom(this.ipv4, signal)
    const all = mappings.map((one) => one.seen.address)
    const address = all.find(isPublicHost) ?? all[0]
    return seen ?? (address === undefined ? undefined : { address })
  }
}

/** The addresses at which peers may reach this machine: IPv4 first, since a machine can have many temporary IPv6 addresses. */
export function interfaceAddresses(): string[] {
  const all = Object.entries(networkInterfaces()).flatMap(([name, addresses = []]) =>
    name === VPN_DEVICE || LOCAL_BRIDGE.test(name) ? [] : addresses,
  )
  return all
    .filter(({ internal, scopeid, address }) => !internal && !scopeid && address !== DNS_LINK_ADDRESS)
    .sort((a, b) => a.family.localeCompare(b.family))
    .map(({ address }) => address)
    .slice(0, ADDRESSES_MAX)
}

/** Whether a machine with these addresses is behind no NAT. */
export function hasPublicIpv4(addresses: readonly string[]): boolean {
  return addresses.some((address) => isIPv4(address) && isPublicHost(address))
}
