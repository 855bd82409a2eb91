/** The agent's sockets on WireGuard's port. They are bound to another number, which nftables rewrites (helpers/vpn/ruleset.ts). */
import { randomInt } from 'node:crypto'
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv4 } from 'node:net'
import { networkInterfaces } from 'node:os'
import { ADDRESSES_MAX, type DeviceBody } from '../../../protocols/vpn/records.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { DNS_LINK_ADDRESS, VPN_DEVICE } from '../../base/loopback-names.ts'
import { sendTo } from '../../base/udp.ts'
import { isPublicHost, isUndialable } from '../../engine/mesh/addresses.ts'
import { type DatagramLimitOptions, limitDatagrams } from '../../engine/mesh/limits/datagram-limit.ts'
import type { StunClient } from '../../engine/mesh/nat/stun-client.ts'
import { AGENT_PORTS } from '../../system/helpers/vpn/names.ts'
import type { Place } from '../../system/helpers/vpn/wanted.ts'

const PORT_TRIES_MAX = 32
/** Bridges of containers and virtual machines, which lead nowhere else. */
const LOCAL_BRIDGE = /^(docker|podman|virbr|veth|cni|br-)/
/** A path through another VPN would look direct, and be slower. */
const TUNNEL_MAC = '00:00:00:00:00:00'

export class SharedPort implements Disposable {
  readonly ipv4: Socket
  readonly #ipv6: Socket

  private constructor(ipv4: Socket, ipv6: Socket) {
    this.ipv4 = ipv4
    this.#ipv6 = ipv6
  }

  /** The number is random, so that no other user can take it first. @throws {AgentError} */
  static async open(
    limit: DatagramLimitOptions,
    onDatagram: (bytes: Uint8Array, from: Place) => void,
  ): Promise<SharedPort> {
    for (let tries = 1; ; tries++) {
      const shared = new SharedPort(createSocket('udp4'), createSocket({ type: 'udp6', ipv6Only: true }))
      const number = agentPort()
      try {
        for (const socket of [shared.ipv4, shared.#ipv6]) {
          await once(socket.bind({ port: number, exclusive: true }), 'listening')
          // Each hole and circuit that is being set up listens here as well.
          socket.setMaxListeners(0).on('error', () => undefined)
          limitDatagrams(socket, limit)
          socket.on('message', (bytes, { address, port }) => {
            if (port !== 0 && !address.includes('%') && !isUndialable(address)) onDatagram(bytes, { address, port })
          })
        }
        return shared
      } catch (cause) {
        shared[Symbol.dispose]()
        if ((cause as NodeJS.ErrnoException).code !== 'EADDRINUSE')
          throw new AgentError('failed', `the VPN cannot open an IPv6 socket: ${reasonOf(cause)}`, { cause })
        if (tries < PORT_TRIES_MAX) continue
        throw new AgentError('taken', `no UDP port from ${AGENT_PORTS.first} to ${AGENT_PORTS.last} is free`, {
          next: '`sudo ss -ulpn` shows which program uses them.',
        })
      }
    }
  }

  get number(): number {
    return this.ipv4.address().port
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

export function agentPort(): number {
  return randomInt(AGENT_PORTS.first, AGENT_PORTS.last + 1)
}

/** The addresses at which peers may reach this machine: IPv4 first, since a machine can have many temporary IPv6 addresses. */
export function interfaceAddresses(): string[] {
  const all = Object.entries(networkInterfaces()).flatMap(([name, addresses = []]) =>
    name === VPN_DEVICE || LOCAL_BRIDGE.test(name) ? [] : addresses,
  )
  return all
    .filter(({ internal, scopeid, address }) => !internal && !scopeid && address !== DNS_LINK_ADDRESS)
    .filter(({ mac, address }) => mac !== TUNNEL_MAC || isPublicHost(address))
    .sort((a, b) => a.family.localeCompare(b.family))
    .map(({ address }) => address)
    .slice(0, ADDRESSES_MAX)
}

/** Whether a machine with these addresses is behind no NAT. */
export function hasPublicIpv4(addresses: readonly string[]): boolean {
  return addresses.some((address) => isIPv4(address) && isPublicHost(address))
}
