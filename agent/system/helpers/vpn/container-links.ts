/**
 * Connects containers to the tunnel. Each address in a VPC is a veth pair, with one end here and the other in the container's network namespace.
 *
 * nftables moves the packets at ingress, from device to device. So the machine does not become a router, no other firewall has a say, and no
 * state outlives a grant. WireGuard admits only the hosts of a VPC, and ruleset.ts drops what these rules leave on the tunnel.
 *
 * To a DHCP client, this end looks like a new Ethernet device, and packet sockets bypass the firewall. The container could then give the machine
 * addresses, routes and a resolver. So this end stays dormant (RFC 2863): it carries packets, but does not report that it is running.
 */
import { createHash } from 'node:crypto'
import { open, readFile } from 'node:fs/promises'
import { AgentError } from '../../../base/error.ts'
import { VPN_DEVICE } from '../../../base/loopback-names.ts'
import { RUN_USER, runUid } from '../../../linux/run-user.ts'
import { listChains } from './firewalls.ts'
import { CLAMP_TCP, MTU } from './mtu.ts'
import { CONTAINER_DEVICES, TABLE } from './names.ts'
import { deleteLink, listed, run } from './programs.ts'
import { engine } from './wireguard.ts'

const VPC_TABLE = `${TABLE}-vpc`
const NO_RULES = `table netdev ${VPC_TABLE}\ndelete table netdev ${VPC_TABLE}\n`
/** Without ARP, a device sends to its own hardware address. With the same at both ends, no neighbour discovery is needed. */
const END = ['address', '02:75:6e:64:00:02', 'arp', 'off', 'mtu', String(MTU.max)]
/** wireguard-go exits on a large packet that it cannot split. With this, the kernel splits it as it leaves the container. */
const SPLIT = ['gso_max_segs', '1']
/** `fwd` wants a next hop, but none of these devices looks for it. */
const FORWARD = 'fwd ip6 to fe80::1 device'
/** nft refuses all rules if a container takes its device away meanwhile. */
const TRIES_MAX = 3

type Link = { ifindex: number; ifname: string; flags: string[]; linkmode: string }

export class ContainerLinks {
  /** Those that have rules. Undefined until these are in place. */
  #addresses: readonly string[] | undefined
  /** With the indexes of the devices, which the kernel's rules refer to. */
  #applied = ''

  /** Removes the links of all other addresses, and sets the rules for those that remain. */
  async keep(addresses: readonly string[]): Promise<void> {
    if (addresses.length === 0 && this.#addresses?.length === 0) return
    this.#addresses = undefined
    for (let tries = 1; this.#addresses === undefined; tries++) {
      try {
        await this.#apply(addresses)
        this.#addresses = addresses
      } catch (error) {
        if (tries >= TRIES_MAX) throw error
      }
    }
  }

  /**
   * Puts a new link into the network namespace of a process of Podman's user. It is down there until the container brings it up. Both ends have
   * the same name, so the kernel refuses the machine's own namespace.
   */
  async attach(address: string, pid: number): Promise<void> {
    const addresses = this.#addresses ?? []
    if (!addresses.includes(address)) throw new AgentError('not-found', `no container has the address ${address}`)
    const device = containerDevice(address)
    const refusal = new AgentError('not-allowed', `the process ${pid} is no container of the user ${RUN_USER}`, {
      next: '`sudo agent install --run --vpn` sets up both.',
    })
    // The handle stays with this process, even if its number goes to another.
    await using handle = await open(`/proc/${pid}`).catch(() => Promise.reject(refusal))
    const isPodmans = () => belongsToPodman(`/proc/self/fd/${handle.fd}`).catch(() => false)
    if (!(await isPodmans())) throw refusal
    await deleteLink(device)
    const split = (await engine()) === 'kernel' ? [] : SPLIT
    const peer = ['peer', 'name', device, ...END, ...split, 'netns', String(pid)]
    // Dormant from the start, since a DHCP client brings new devices up by itself.
    await run('ip', ['link', 'add', device, ...END, 'mode', 'dormant', 'type', 'veth', ...peer])
    if (!(await isPodmans())) {
      await deleteLink(device)
      throw refusal
    }
    await run('ip', ['link', 'set', device, 'addrgenmode', 'none'])
    await this.keep(addresses)
    await run('ip', ['link', 'set', device, 'up'])
  }

  async #apply(addresses: readonly string[]): Promise<void> {
    const wanted = new Map(addresses.map((address) => [containerDevice(address), address]))
    const links = await listed<Link>('link', 'show')
    const failures: unknown[] = []
    for (const { ifname } of links)
      if (ifname.startsWith(CONTAINER_DEVICES) && !wanted.has(ifname))
        await deleteLink(ifname).catch((error: unknown) => failures.push(error))
    // The others are gone all the same.
    if (failures.length > 0) throw failures[0]
    for (const { ifname, linkmode } of links)
      if (wanted.has(ifname) && linkmode !== 'DORMANT')
        await run('ip', ['link', 'set', ifname, 'mode', 'dormant', 'state', 'dormant'])
    const used = links.filter(({ ifname }) => wanted.has(ifname) || ifname === VPN_DEVICE)
    const linked = used.flatMap(({ ifname }) => wanted.get(ifname) ?? [])
    const rules = linked.length === 0 ? '' : rulesFor(linked)
    const applied = JSON.stringify([rules, used.map(({ ifindex }) => ifindex)])
    const isPresent = (await listChains()).some(({ table }) => table === VPC_TABLE)
    if (isPresent ? applied !== this.#applied : rules !== '') await run('nft', ['-f', '-'], NO_RULES + rules)
    this.#applied = applied
  }
}

/** Those of the addresses whose link is up at both ends. */
export async function workingAmong(addresses: readonly string[]): Promise<string[]> {
  const links = addresses.length === 0 ? [] : await listed<Link>('link', 'show')
  const up = new Set(links.flatMap(({ ifname, flags }) => (flags.includes('LOWER_UP') ? [ifname] : [])))
  return addresses.filter((address) => up.has(containerDevice(address)))
}

/** The name of both ends. */
export function containerDevice(address: string): string {
  return CONTAINER_DEVICES + createHash('sha256').update(address).digest('base64url').slice(0, 10)
}

/** A container sends only from its address, and exchanges packets only within its /64. */
function rulesFor(addresses: readonly string[]): string {
  const ingress = (device: string) => `type filter hook ingress device "${device}" priority 0;`
  const deliver = `ip6 daddr vmap { ${addresses.map((address, at) => `${address} : goto to${at}`).join(', ')} }`
  const chains = addresses.map(
    (address, at) => `chain to${at} {
      ${CLAMP_TCP}
      ip6 saddr ${address}/64 ${FORWARD} "${containerDevice(address)}"
    }
    chain from${at} {
      ${ingress(containerDevice(address))} policy drop;
      ip6 version 6 ip6 saddr ${address} ip6 daddr ${address}/64 goto route
    }`,
  )
  return `table netdev ${VPC_TABLE} {
    ${chains.join('\n')}
    chain route {
      ${deliver}
      ${CLAMP_TCP}
      ${FORWARD} "${VPN_DEVICE}"
    }
    chain tunnel {
      ${ingress(VPN_DEVICE)}
      ${deliver}
    }
  }\n`
}

/** `directory` is that of a process in /proc. All four of its user ids must match. */
async function belongsToPodman(directory: string): Promise<boolean> {
  const uid = runUid()
  const status = await readFile(`${directory}/status`, 'utf8')
  return uid !== undefined && status.split('\n').includes(['Uid:', uid, uid, uid, uid].join('\t'))
}
