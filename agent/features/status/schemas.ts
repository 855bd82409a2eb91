/** Requests and replies of the local API for a node's overall status. */
import { z } from 'zod'
import { count, node } from '../../tools/api/schemas.ts'
import { health } from '../../tools/health/schemas.ts'
import { networkView } from '../network-admin/schemas.ts'
import { peer } from '../peers/schemas.ts'
import { instance, service } from '../services/schemas.ts'

const status = z.object({
  version: z.string(),
  ...node,
  name: z.string(),
  uptimeSeconds: z.number().min(0),
  /** Multiaddrs that other nodes can dial. */
  listen: z.array(z.string()),
  /** URL of the loopback HTTP server; null if it is disabled. */
  http: z.string().nullable(),
  /** Includes the open network only if this node takes part in it. */
  networks: z.array(networkView),
  peers: z.array(peer),
  /** Live artifact records: this node's own, and all that it knows. */
  artifacts: z.object({ own: count, known: count }),
  content: z.object({
    /** Nix store paths that this node shares. */
    pathsShared: count,
    /** Blobs on disk; `bytes` is their total size. */
    blobs: count,
    bytes: count,
    quotaBytes: count,
    /** Hits and misses of the Nix binary cache. */
    hits: count,
    misses: count,
    /** Traffic since the agent started. */
    fetchedBytes: count,
    servedBytes: count,
    /** The share of that traffic on bulk connections. `port` is null if this node accepts none. */
    lanes: z.object({ port: count.nullable(), fetchedBytes: count, servedBytes: count }),
  }),
  services: z.array(service),
  instances: z.array(instance),
  ...health.shape,
})
export type Status = z.infer<typeof status>

/** What a member sees who is confined to one network: nothing that adds up, or may mention, the others. */
export const confinedStatus = status.partial({
  listen: true,
  http: true,
  artifacts: true,
  content: true,
})
export type ConfinedStatus = z.infer<typeof confinedStatus>
