/** Requests and replies of the local API for diagnosing connectivity. */
import { z } from 'zod'
import { node } from '../../tools/api/schemas.ts'

const ms = z.number().nonnegative()
/** `public` means globally routable; a firewall may still block the address. */
const address = z.object({ address: z.string(), scope: z.enum(['public', 'private']) })
export type AddressView = z.infer<typeof address>

export const netcheckResult = z.object({
  ipv4: z.object({ addresses: z.array(address), gateway: z.string().nullable() }),
  ipv6: z.object({ addresses: z.array(address), hasRoute: z.boolean() }),
  nat: z.object({
    kind: z.enum(['none', 'endpoint-independent', 'symmetric', 'no-udp', 'unknown']),
    seen: z.string().nullable(),
    /** This node's address as seen by each member's STUN server. */
    reflections: z.array(z.object({ ...node, seen: z.string(), rttMs: ms })),
  }),
  /** Between this node and members. */
  udp: z.enum(['works', 'blocked', 'unknown']),
  portMapping: z.object({
    /** `off`: `port_mapping` is disabled; `none`: no router responds; `refused`: the router declined. */
    state: z.enum(['off', 'asking', 'mapped', 'none', 'refused']),
    gateway: z.string().nullable(),
    /** What the router supports, even if no mapping was requested. */
    protocol: z.enum(['nat-pmp', 'upnp']).nullable(),
    /** As reported by the router. If it is not public, there is a second NAT. */
    externalAddress: z.string().nullable(),
    isPublic: z.boolean().nullable(),
    ports: z.array(z.object({ transport: z.enum(['tcp', 'udp']), port: z.int(), externalPort: z.int() })),
    /** Why no ports are mapped. */
    reason: z.string().nullable(),
  }),
  /** Connected peers that dialled in from outside the local networks. `unknown`: none did, which proves nothing. */
  reachable: z.object({
    state: z.enum(['yes', 'unknown']),
    by: z.array(z.object({ ...node, address: z.string() })),
  }),
  /** Directly connected members, nearest first. `allowed`: a grant lets this node relay through it. */
  relays: z.array(z.object({ ...node, network: z.string(), rttMs: ms.nullable(), allowed: z.boolean() })),
  /** Other nodes' clocks minus ours; null if none is known. */
  clockOffsetMs: z.number().nullable(),
  dns: z.object({
    state: z.enum(['ok', 'failed']),
    servers: z.array(z.string()),
    ms: ms.nullable(),
    reason: z.string().nullable(),
  }),
  advice: z.array(z.string()),
})
export type NetcheckResult = z.infer<typeof netcheckResult>
export type PortMappingView = NetcheckResult['portMapping']
export type RelayView = NetcheckResult['relays'][number]
