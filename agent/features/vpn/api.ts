/** The local API for the VPN, its routes, exits and guests. */
import { z } from 'zod'
import { type Route, route } from '../../tools/api/route.ts'
import type { VpnRequests } from './requests.ts'
import { changed, guestName, guestRequest, guestView, inNetwork, removed, vpnStatus } from './schemas.ts'

const subnet = z.string().max(64)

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
