/**
 * What the agent may say to the helper. Every value ends up in a command or a ruleset, so each has a strict form. The helper derives this
 * machine's addresses itself, and allowed.ts removes what root has not allowed.
 */
import { z } from 'zod'
import { CIRCUIT_PORTS, prefixOf } from '../../../../protocols/vpn/addresses.ts'
import { port, subnet } from '../../../../protocols/vpn/records.ts'
import { coversMetadata } from '../../../base/cloud-metadata.ts'
import { AGENT_PORTS } from './names.ts'

export const WANTED_BYTES_MAX = 4 * 1024 * 1024
/** A large request consists mostly of addresses, which take at least 12 bytes each, so it reaches the limit on bytes first. */
export const WANTED_VALUES_MAX = WANTED_BYTES_MAX / 8
const PEERS_MAX = 2_048
export const HOLES_MAX = 256
export const CIRCUITS_MAX = 256
/** All routes in use, and all rules of either kind. */
export const ITEMS_MAX = 4_096

const hex32 = z.string().regex(/^[0-9a-f]{64}$/)
/** An intruder can search for an id that derives a chosen prefix. */
const networkId = hex32.refine((id) => !coversMetadata(prefixOf(Buffer.from(id, 'hex'))))
const key = z.string().regex(/^[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=$/)
/** These go into nft's input, and zod leaves much of the check to the lenient parser of URLs. */
const ipv6 = z.ipv6().regex(/^[\da-fA-F:.]+$/)
const address = z.union([z.ipv4(), ipv6])
const addresses = list(address).max(4 * PEERS_MAX)
const place = z.strictObject({ address, port })
const place4 = z.strictObject({ address: z.ipv4(), port })
const ranges = list(z.tuple([port, port]).refine(([first, last]) => first <= last)).max(ITEMS_MAX)
const ports = z.strictObject({ ping: z.boolean(), tcp: ranges, udp: ranges })
/** `exit` stands for the internet. */
const destination = z.union([subnet, z.literal('exit')])
const agentPort = z.int().min(AGENT_PORTS.first).max(AGENT_PORTS.last)
const side = place4.extend({ localPort: z.int().min(CIRCUIT_PORTS.first).max(CIRCUIT_PORTS.last) })

export const wanted = z.strictObject({
  privateKey: key,
  /** The agent's socket that shares WireGuard's port. No other machine sees this number. */
  probePort: agentPort,
  /** This node's key, and the ids of its networks. */
  node: hex32,
  networks: list(networkId).min(1).max(64),
  peers: list(
    z.strictObject({
      key,
      addresses,
      routes: list(destination).max(ITEMS_MAX),
      /** The first address of its /112 in each VPC that it shares with this machine. */
      vpcs: list(ipv6).max(ITEMS_MAX).exactOptional(),
      /** On loopback. Its first endpoint, since a handshake without one is repeated only after five seconds. */
      meshPort: port.optional(),
      /** The end of its certificate, in milliseconds since 1970. */
      untilMs: z.number(),
      /** Those of its addresses and routes that end sooner: several certificates can name one key. */
      ends: list(z.strictObject({ of: z.union([address, destination]), untilMs: z.number() }))
        .max(ITEMS_MAX)
        .exactOptional(),
    }),
  ).max(PEERS_MAX),
  /** What is sent into the tunnel, whether or not a peer takes it. */
  uses: list(destination).max(ITEMS_MAX),
  /** What this machine routes for others. Members know a subnet as `as`. */
  offers: list(z.strictObject({ to: destination, as: subnet.exactOptional() })).max(ITEMS_MAX),
  /** Who may reach this machine. */
  input: list(z.strictObject({ from: addresses, ports })).max(ITEMS_MAX),
  /** What this machine may reach at each member. The other peers are its guests, which are not restricted. */
  output: list(z.strictObject({ to: addresses, ports })).max(ITEMS_MAX),
  /** The same for the subnets that it uses. No `ports` means everything. */
  reached: list(z.strictObject({ to: subnet, ports: ports.exactOptional() })).max(ITEMS_MAX),
  /** Who may go through it: to what it offers, as members know it, or as a guest to the IPv4 addresses of members. No `ports` means everything. */
  forward: list(z.strictObject({ from: addresses, to: destination, ports: ports.exactOptional() })).max(ITEMS_MAX),
  /** What `forward` does not open after all. `to` is a subnet as members know it. No `ports` means everything. */
  denied: list(
    z.strictObject({ from: list(z.ipv4()).min(1).max(PEERS_MAX), to: subnet, ports: ports.exactOptional() }),
  ).max(ITEMS_MAX),
  guests: list(z.strictObject({ from: z.ipv4(), to: list(z.ipv4()).max(PEERS_MAX), ports })).max(ITEMS_MAX),
  /** Datagrams between WireGuard's port and this place use `localPort`. */
  holes: list(place4.extend({ localPort: agentPort })).max(HOLES_MAX),
  /** If present, WireGuard's packets from other places are dropped, except those that begin a handshake. */
  sources: list(place).max(ITEMS_MAX).exactOptional(),
  /** What arrives from one side at its port goes to the other side. */
  circuits: list(z.tuple([side, side])).max(CIRCUITS_MAX),
  /** The addresses of this machine's containers in VPCs. */
  containers: list(ipv6).max(ITEMS_MAX).exactOptional(),
})

/** One of `containers`, and a process in that container's network namespace. */
export const attachment = z.strictObject({ address: ipv6, pid: z.int32().min(1) })

export const endpoints = list(z.strictObject({ key, place })).max(PEERS_MAX)

export type Wanted = z.infer<typeof wanted>
export type Attachment = z.infer<typeof attachment>
export type Ports = z.infer<typeof ports>
export type Endpoints = z.infer<typeof endpoints>
export type Place = z.infer<typeof place>

export type PeerStatus = {
  key: string
  endpoint: Place | undefined
  /** Milliseconds since 1970; 0 before the first. */
  handshakeMs: number
  receivedBytes: number
  sentBytes: number
}

export type NetStatus = {
  /** Undefined while there is no device. */
  engine: 'kernel' | 'wireguard-go' | undefined
  peers: PeerStatus[]
  /** Those of the wanted ones whose link works. */
  containers: string[]
  /** The valid lines of the allow file, and its path. */
  allowed: string[]
  allowFile: string
  /** Why a line of that file, or all of it, allows nothing. */
  allowFault?: string
  /** Strict reverse-path filtering would drop the packets of WireGuard itself while an exit is in use. */
  isFilterStrict: boolean
  firewalls: Firewall[]
  diversions: Diversion[]
  /** This machine offers an exit, but has no route to the internet. */
  isExitCutOff: boolean
}

/** Another nftables table that drops packets by default, and has no rule for our device. Ours cannot overrule it. */
export type Firewall = { table: string; hook: string; owner: 'ufw' | 'firewalld' | 'Docker' | undefined }
/** Another program's route table takes what is meant for the tunnel. `to` is a subnet, `exit` or `members`. */
export type Diversion = { to: string; table: string }

/** `192.0.2.1:7480` or `[2001:db8::1]:7480`. */
export function placeText({ address, port }: Place): string {
  return address.includes(':') ? `[${address}]:${port}` : `${address}:${port}`
}

/** Stops at the first bad item. zod goes on after a wrong format or range, and keeps every fault, unless a transform follows. */
function list<Item extends z.ZodType>(item: Item) {
  return z.array(item.transform((value) => value))
}
