/** The local API for connected peers. */
import { z } from 'zod'
import type { Caller } from '../../tools/api/caller.ts'
import { type Awaitable, type Route, route } from '../../tools/api/route.ts'
import { ref } from '../../tools/api/schemas.ts'
import { type PeerView, type PingResult, peer, pingResult } from './schemas.ts'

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
