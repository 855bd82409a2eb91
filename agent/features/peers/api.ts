/** The local API for connected peers. */
import { z } from 'zod'
import type { Caller } from '../../tools/api/caller.ts'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { node, ref } from '../../tools/api/schemas.ts'

export const peer = z.object({
  ...node,
  /** Multiaddr of the remote end. */
  address: z.string(),
  /** `punched`: direct, through a hole punched in NAT. */
  path: z.enum(['direct', 'punched', 'relay']),
  /** The member that relays the connection, if any. */
  relay: z.object(node).nullable(),
  direction: z.enum(['in', 'out']),
  /** null until the first ping returns. */
  rttMs: z.number().min(0).nullable(),
  connectedSeconds: z.number().min(0),
  /** Networks that both nodes are in. */
  networks: z.array(z.string()),
})
export type PeerView = z.infer<typeof peer>

const pingResult = z.object({
  ...node,
  address: z.string(),
  /** `direct`, `relay` or `hops`. */
  path: z.string(),
  rttMs: z.number().min(0),
  /** It shares no closed network with this node, and so chose its own name. */
  isStranger: z.literal(true).optional(),
})
export type PingResult = z.infer<typeof pingResult>

export type PeerApi = {
  peers(confinedTo: Caller['confinedTo']): Awaitable<PeerView[]>
  /** A service name stands for the service's nearest instance. */
  ping(peer: string, signal: AbortSignal): Promise<PingResult>
}

export function peerRoutes(api: PeerApi): Route[] {
  return [
    route({
      method: 'GET',
      path: 'peers',
      remote: 'read',
      confines: true,
      summary: 'List connected peers',
      reply: z.object({ peers: z.array(peer) }),
      handle: async ({ caller }) => ({ peers: await api.peers(caller.confinedTo) }),
    }),
    route({
      method: 'POST',
      path: 'ping',
      remote: 'admin',
      summary: 'Measure the round-trip time to a peer (peer id, name, multiaddr or service name)',
      input: z.strictObject({ peer: ref }),
      reply: pingResult,
      handle: ({ input, signal }) => api.ping(input.peer, signal),
    }),
  ]
}
