/**
 * Merges the buckets of kad-dht's routing table. The library splits them but never merges any, and walks them all at each change. Keys with a
 * common prefix could so make that ever slower, although dht-table.ts limits the peers.
 */
import type { PeerId } from '@libp2p/interface'

/** Half of a full bucket, so that one peer that comes and goes does not split and merge it each time. */
const MERGED_PEERS_MAX = 10

/** Not in kad-dht's interface (16.x). A bucket has either peers or two halves. */
type Bucket = { prefix?: string; depth?: number; peers?: unknown[]; left?: Bucket; right?: Bucket }
export type RoutingTable = { remove(peer: PeerId): Promise<void>; kb: { root: Bucket } }

export async function removeFrom(table: RoutingTable, peer: PeerId): Promise<void> {
  // Only the removal of the peer's tag can fail, and nothing reads that.
  await table.remove(peer).catch(() => undefined)
  merge(table.kb.root)
}

function merge(bucket: Bucket): void {
  const { left, right } = bucket
  if (left === undefined || right === undefined) return
  merge(left)
  merge(right)
  if (!left.peers || !right.peers || left.peers.length + right.peers.length > MERGED_PEERS_MAX) return
  bucket.peers = [...left.peers, ...right.peers]
  delete bucket.left
  delete bucket.right
  // The root has lost these when it was split.
  bucket.prefix ??= ''
  bucket.depth ??= 0
}
