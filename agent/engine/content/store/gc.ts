/**
 * Garbage collection on request. (The quota evicts automatically, but only when room is needed.)
 *
 * Removes blobs that no network may be served, abandoned partial blobs, long-unused blobs and any excess over the quota; with
 * `all`, every merely cached blob. Blobs that are pinned, published, open or being fetched are kept, even if that changes during
 * the run. A crash leaves the store consistent, because each row is deleted before its file (see blobs.ts).
 */
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { Evictable } from './blob-index.ts'
import type { Blobs } from './blobs.ts'

/** A blob unused for this long is unlikely to be needed again. */
const UNUSED_MS_MAX = 30 * 24 * 60 * 60_000
/** An interrupted fetch resumes within this time or never. */
const PARTIAL_MS_MAX = 24 * 60 * 60_000
/** Removals before yielding to the event loop: about 5 ms. */
const REMOVED_AT_ONCE = 32

export type GcOptions = {
  all: boolean
  dryRun: boolean
  /** Called before each removal. */
  onFree?: (digest: Digest) => void
  now?: number
}
/** For a partial blob, the size is what has arrived. */
export type Freed = { digest: Digest; sizeBytes: number; isPartial: boolean }

type Store = Pick<Blobs, 'evictable' | 'evict' | 'networksOf' | 'excessBytes'>

/** Returns what was freed, or would be in a dry run. */
export async function collectGarbage(
  blobs: Store,
  { all, dryRun, onFree, now = Date.now() }: GcOptions,
  signal: AbortSignal,
): Promise<Freed[]> {
  let excessBytes = blobs.excessBytes
  const garbage: Evictable[] = []
  for (const one of blobs.evictable()) {
    if (!all && excessBytes <= 0 && isNeeded(one, blobs, now)) continue
    excessBytes -= one.sizeBytes
    garbage.push(one)
  }
  const freed: Freed[] = []
  for (const [at, one] of garbage.entries()) {
    if (at % REMOVED_AT_ONCE === REMOVED_AT_ONCE - 1) await nextTurn()
    signal.throwIfAborted()
    const { digest, sizeBytes, partialOf } = one
    onFree?.(digest)
    if (dryRun || blobs.evict(one)) freed.push({ digest, sizeBytes, isPartial: partialOf !== undefined })
  }
  return freed
}

function isNeeded({ digest, usedMs, partialOf }: Evictable, blobs: Store, now: number): boolean {
  if (partialOf !== undefined) return now - usedMs < PARTIAL_MS_MAX
  return now - usedMs < UNUSED_MS_MAX && [...blobs.networksOf(digest)].length > 0
}
