/** The local API for the VPN, its routes, exits and guests. */
import { z } from 'zod'
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'
import { type Route, route } from '../../tools/api/route.ts'
import { warning } from '../../tools/api/schemas.ts'
import { ENDPOINT_PATTERN } from './client-conf.ts'
import { PATH_KINDS } from './link.ts'
import type { VpnRequests } from './requests.ts'

const inNetwork = z.strictObject({ network: z.string().max(128).optional() })
const subnet = z.string().max(64)
const guestName = inNetwork.extend({
  name: z.string().regex(NAME_PATTERN, 'use lowercase letters, digits and hyphens'),
})
const guestRequest = guestName.extend({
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
const vpnStatus = z.object({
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
const changed = z.object({ network: z.string(), member: z.string() })
const removed = z.object({ removed: z.boolean() })
/** The values of a WireGuard configuration. `publicKey` and `endpoint` are this machine's. */
const guestView = z.object({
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

export function vpnRoutes(api: VpnRequests): Route[] {
  return [
    route({
      method: 'GET',
      path: 'vpn',
      remote: 'read',
      summary: 'Show the VPN, its paths and its routes',
      reply: vpnStatus,
      handle: () => api.status(),
    }),
    route({
      method: 'POST',
      path: 'vpn',
      summary: 'Bring the VPN up in a network',
      input: inNetwork.extend({ ipv4: z.boolean().optional() }),
      reply: changed,
      handle: ({ input }) => api.up(input.network, input.ipv4 === true),
    }),
    route({
      method: 'DELETE',
      path: 'vpn',
      summary: 'Take the VPN down in a network, or in all',
      input: inNetwork,
      reply: removed,
      handle: ({ input }) => api.down(input.network),
    }),
    route({
      method: 'POST',
      path: 'vpn/routes',
      summary: 'Offer a route to a subnet',
      input: inNetwork.extend({ subnet, as: subnet.optional() }),
      reply: changed,
      handle: ({ input: { network, subnet, as } }) =>
        api.addRoute(network, { subnet, ...(as !== undefined && { as }) }),
    }),
    route({
      method: 'DELETE',
      path: 'vpn/routes',
      summary: 'Stop offering a route',
      input: inNetwork.extend({ subnet }),
      reply: removed,
      handle: ({ input }) => api.removeRoute(input.network, input.subnet),
    }),
    route({
      method: 'POST',
      path: 'vpn/exit',
      summary: 'Use a member as an exit, or offer this machine as one',
      input: inNetwork.extend({ member: z.string().max(128).optional() }),
      reply: changed,
      handle: ({ input }) => api.setExit(input.network, input.member),
    }),
    route({
      method: 'DELETE',
      path: 'vpn/exit',
      summary: 'Stop using and offering an exit',
      reply: removed,
      handle: () => api.exitOff(),
    }),
    route({
      method: 'POST',
      path: 'vpn/guests',
      summary: 'Add a stock WireGuard client; the reply has its private key, which is not kept',
      input: guestRequest,
      reply: guestView,
      handle: ({ input }) => api.addGuest(input),
    }),
    route({
      method: 'DELETE',
      path: 'vpn/guests/:name',
      summary: 'Remove a guest',
      input: guestName,
      reply: removed,
      handle: ({ input }) => api.removeGuest(input.network, input.name),
    }),
  ]
}
