/**
 * The layout of the blob directory (see blobs.ts) and its recovery after a crash or power cut: files without a row,
 * rows without a file, and blobs that may not have been synced.
 */

import { lstatSync, mkdirSync, readdirSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { Log } from '../../../base/log.ts'
import { entryIn } from '../../state/entries.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import type { BlobIndex } from './blob-index.ts'
import { BOOT } from './late-sync.ts'

const DIGEST_PATTERN = /^[0-9a-f]{64}$/

/** Blobs that are being fetched, and those that are being written. */
const PARTIAL = 'partial'
export const INCOMING = 'incoming'

/** What is being fetched, and for which network. `isSizeKnown`: the size comes from the caller, and not from a source. */
export type Fetching = {
  digest: Digest
  network: string
  repository?: string
  isPrivate?: boolean | undefined
  isUnrequested?: boolean
  isSizeKnown?: boolean
  /** Ends the fetch, because its room is needed. */
  stop?: () => void
}

export function blobPath(directory: string, digest: Digest): string {
  return entryIn(entryIn(directory, digest.slice(0, 2)), digest)
}

export function partialPath(directory: string, fetching: Fetching): string {
  return entryIn(join(directory, PARTIAL), partialName(fetching))
}

/** Just the digest in the open network, for compatibility. */
function partialName({ digest, network }: Fetching): string {
  return network === OPEN_NETWORK_ID ? digest : `${digest}.${network}`
}

/** Returns whether any was missing. */
export function makeDirectories(directory: string): boolean {
  const make = (name: string) => mkdirSync(join(directory, name), { recursive: true, mode: 0o700 })
  return [PARTIAL, INCOMING].map(make).some((made) => made !== undefined)
}

type Init = { directory: string; index: BlobIndex; log: Log; now: () => number }

/** Creates or recovers the directory; call before any other access. @returns the blobs that still need syncing. */
export function recoverBlobs({ directory, index, log, now }: Init): Digest[] {
  makeDirectories(directory)
  index.unpinTemporary()
  const rubbish = readdirSync(join(directory, INCOMING)).map((name) => join(INCOMING, name))
  const unsynced = index.unsynced()
  for (const { digest, boot } of unsynced) {
    if (boot === BOOT) continue
    log.warn(
      { digest, reason: 'the machine stopped before it was synced to disk', pins: index.pins(digest) },
      'blob.lost',
    )
    index.drop(digest)
  }
  const rows = index.digests()
  const missing = new Set(rows)
  const atRisk = new Set(unsynced.map(({ digest }) => digest))
  const { isJustRepaired } = index
  for (const prefix of readdirSync(directory)) {
    if (!/^[0-9a-f]{2}$/.test(prefix)) continue
    for (const name of readdirSync(join(directory, prefix))) {
      missing.delete(name)
      if (rows.has(name) || !DIGEST_PATTERN.test(name)) continue
      // Only complete, verified files are moved here. A fetched one just needs its row; a written one was never
      // acknowledged. After a power cut the partial's row may be older than the file and name the wrong network, so the
      // blob is served in none.
      // A repaired database may lack the row of any blob.
      const found = isJustRepaired && !atRisk.has(name) ? lstatSync(join(directory, prefix, name)) : undefined
      const sizeBytes = found?.isFile() ? found.size : index.partial(name)?.sizeBytes
      if (sizeBytes !== undefined) index.put({ digest: name, sizeBytes, usedMs: now() })
      else rubbish.push(join(prefix, name))
    }
  }
  const partials = new Map(index.partials().map((one) => [partialName(one), one.digest]))
  for (const name of readdirSync(join(directory, PARTIAL))) {
    if (!partials.delete(name)) rubbish.push(join(PARTIAL, name))
  }
  for (const name of rubbish) rmSync(join(directory, name), { force: true })
  for (const digest of partials.values()) index.dropPartial(digest)
  for (const digest of missing) {
    log.warn({ digest, reason: 'its file is gone', pins: index.pins(digest) }, 'blob.lost')
    index.drop(digest)
  }
  if (rubbish.length > 0) log.info({ files: rubbish.length }, 'blobs.recovered')
  return unsynced.map(({ digest }) => digest).filter((digest) => index.get(digest) !== undefined)
}
