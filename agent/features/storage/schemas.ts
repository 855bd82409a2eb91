/** Requests and replies of the local API for disk usage. */
import { z } from 'zod'
import { count, networkRef, progressEvents, ref, time } from '../../tools/api/schemas.ts'

/** Bounds the size of a reply. */
const ITEMS_MAX = 10_000
const ITEMS_DEFAULT = 100

export const network = networkRef.exactOptional()

export const contentRequest = z.strictObject({
  ref: ref.exactOptional(),
  network,
  sort: z.enum(['size', 'used', 'served']).default('size'),
  limit: z.coerce.number().int().min(1).max(ITEMS_MAX).default(ITEMS_DEFAULT),
})
export type ContentRequest = z.infer<typeof contentRequest>

export const gcRequest = z.strictObject({
  all: z.boolean().default(false),
  dryRun: z.boolean().default(false),
})
export type GcRequest = z.infer<typeof gcRequest>

/** An artifact that is kept regardless of the quota. */
export const pin = z.object({
  cid: z.string(),
  network: z.string(),
  /** The name it was pinned by. */
  name: z.string(),
  /** The version that the name had, if known. */
  version: count.exactOptional(),
  type: z.enum(['file', 'folder', 'nix', 'app']),
  sizeBytes: count,
  pinned: time,
  /** Its blobs, including manifests. `inStore` of them are in the Nix store under GC roots; `missing` are lost. */
  parts: count,
  inStore: count,
  missing: count,
  /** For a Nix closure: its store path, and the number of paths. */
  root: z.string().exactOptional(),
  pathCount: count.exactOptional(),
  /** Only in the reply to pinning: the publisher's peer id, if it shares no closed network with this node, or `unknown`. */
  stranger: z.string().exactOptional(),
})
export type PinView = z.infer<typeof pin>

export const pins = z.object({ pins: z.array(pin) })
export type PinList = z.infer<typeof pins>

export const pinEvent = progressEvents(pin)
export type PinEvent = z.infer<typeof pinEvent>

/** One blob. In the overall listing, an item whose `what` ends in a slash sums up a folder. */
const item = z.object({
  /** SHA-256, in hexadecimal. */
  digest: z.string(),
  /** A store path or an artifact's name, if known. */
  what: z.string().nullable(),
  /** `blobs`: the blob directory; `arriving`: partly downloaded; `store`: the Nix store; `nowhere`: gone. */
  place: z.enum(['blobs', 'arriving', 'store', 'nowhere']),
  sizeBytes: count,
  /** Why it is kept; more kinds may be added. A blob without a reason is never served, and `agent gc` frees it. */
  reasons: z.array(
    z.object({
      why: z.enum(['published', 'pinned', 'fetched', 'uploaded', 'in use']),
      /** The artifact it is kept for. */
      name: z.string().exactOptional(),
      /** The network's name, or its id if this node has left it. */
      network: z.string().exactOptional(),
    }),
  ),
  /** Being read or fetched now. */
  inUse: z.boolean(),
  since: time.nullable(),
  used: time.nullable(),
  /** To peers: reads that began at its first byte, and total bytes. */
  served: z.object({ times: count, bytes: count }),
})
export type ContentItem = z.infer<typeof item>
export type ContentReason = ContentItem['reasons'][number]

export const contentList = z.object({
  items: z.array(item),
  truncated: z.boolean(),
  /** Totals for the blob directory. */
  blobs: count,
  bytes: count,
  quotaBytes: count,
  /** The part of `bytes` that cannot be evicted. */
  keptBytes: count,
  /** Nix store paths that are shared in place and use no extra space. */
  pathsShared: count,
})
export type ContentList = z.infer<typeof contentList>

export const gcResult = z.object({
  dryRun: z.boolean(),
  /** What was freed, or would be in a dry run; largest first. */
  freed: z.array(
    z.object({ digest: z.string(), what: z.string().nullable(), sizeBytes: count, arriving: z.boolean() }),
  ),
  truncated: z.boolean(),
  blobs: count,
  bytes: count,
  leftBytes: count,
})
export type GcResult = z.infer<typeof gcResult>
