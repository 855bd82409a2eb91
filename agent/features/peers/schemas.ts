/** Requests and replies of the local API for connected peers. */
import { z } from 'zod'
import { node } from '../../tools/api/schemas.ts'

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

export const pingResult = z.object({
  ...node,
  address: z.string(),
  /** `direct`, `relay` or `hops`. */
  path: z.string(),
  rttMs: z.number().min(0),
  /** It shares no closed network with this node, and so chose its own name. */
  isStranger: z.literal(true).optional(),
})
export type PingResult = z.infer<typeof pingResult>
