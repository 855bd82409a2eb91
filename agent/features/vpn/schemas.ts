/** Requests and replies of the local API for the VPN, its routes, exits and guests. */
import { z } from 'zod'
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'
import { warning } from '../../tools/api/schemas.ts'
import { ENDPOINT_PATTERN } from './client-conf.ts'
import { PATH_KINDS } from './link.ts'

export const inNetwork = z.strictObject({ network: z.string().max(128).optional() })
export const guestName = inNetwork.extend({
  name: z.string().regex(NAME_PATTERN, 'use lowercase letters, digits and hyphens'),
})
export const guestRequest = guestName.extend({
  /** Where the guest finds this machine: a host, with or without a port. */
  endpoint: z.string().regex(ENDPOINT_PATTERN, 'not a host or HOST:PORT').optional(),
  /** Sends all of the guest's traffic through this machine. */
  exit: z.boolean().optional(),
})

const addresses = { address: z.string(), ipv4: z.string() }
const peerView = z.object({
  name: z.string(),
  ...addresses,
  /** `idle`: no path is kept open until there is traffic. `none`: no path answers. */
  path: z.enum([...PATH_KINDS, 'idle', 'none']),
  /** The relays of a carried path, nearest first. */
  via: z.array(z.string()),
  rttMs: z.number().nullable(),
  receivedBytes: z.number(),
  sentBytes: z.number(),
})
const routeView = z.object({
  network: z.string(),
  /** A subnet as members know it, or `exit`. */
  to: z.string(),
  via: z.string(),
  state: z.enum(['offered', 'in use', 'available', 'not allowed']),
  /** The command that allows it. */
  next: z.string().nullable(),
})
export const vpnStatus = z.object({
  engine: z.enum(['kernel', 'wireguard-go']).nullable(),
  /** Those in which the VPN is up. */
  networks: z.array(
    z.object({
      network: z.string(),
      ...addresses,
      hasIpv4Names: z.boolean(),
      peers: z.array(peerView),
      guests: z.array(peerView),
    }),
  ),
  routes: z.array(routeView),
  /** Circuits that this machine carries for others. */
  relayed: z.number(),
  warnings: z.array(warning),
})
export const changed = z.object({ network: z.string(), member: z.string() })
export const removed = z.object({ removed: z.boolean() })
/** The values of a WireGuard configuration. `publicKey` and `endpoint` are this machine's. */
export const guestView = z.object({
  name: z.string(),
  privateKey: z.string(),
  addresses: z.array(z.string()),
  publicKey: z.string(),
  endpoint: z.string(),
  allowedIps: z.array(z.string()),
})

export type GuestRequest = z.infer<typeof guestRequest>
export type GuestView = z.infer<typeof guestView>
export type PeerView = z.infer<typeof peerView>
export type RouteView = z.infer<typeof routeView>
export type VpnStatus = z.infer<typeof vpnStatus>
/** The network that was changed, and this machine's name in it. */
export type Changed = z.infer<typeof changed>
export type Removed = z.infer<typeof removed>
