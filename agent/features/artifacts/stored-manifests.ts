/** Reads manifests, and the lists of files of trees, from the blobs on this node. */

import { hash } from 'node:crypto'
import {
  type Digest,
  decodeManifest,
  MANIFEST_BYTES_MAX,
  type Manifest,
  type TreeManifest,
} from '../../../protocols/artifact/artifact.ts'
import type { Entry, SizedBlob } from '../../../protocols/artifact/entry.ts'
import { blobsOf, decodeTree, entriesIn, pagesOf } from '../../../protocols/artifact/tree.ts'
import { WireError } from '../../../protocols/error.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { eachInSlices } from '../../base/slices.ts'
import type { BlobHolder, BlobStore } from '../../engine/content/content.ts'
import { partsOf } from './manifest-parts.ts'

/** @throws {AgentError} `corrupt` if the blob is not a manifest, which is the publisher's fault. */
export async function readManifest(
  holder: Pick<BlobHolder, 'open'>,
  digest: Digest,
  signal: AbortSignal,
): Promise<Manifest> {
  const bytes = await readWhole(holder, digest, signal)
  try {
    return decodeManifest(bytes)
  } catch (cause) {
    throw unusable(digest, cause)
  }
}

/** The entries of a tree. `obtain` first brings its pages to the holder. @throws {AgentError} as readManifest */
export async function readEntries(
  holder: Pick<BlobHolder, 'open'>,
  manifest: TreeManifest,
  signal: AbortSignal,
  obtain?: (pages: SizedBlob[]) => Promise<void>,
): Promise<Entry[]> {
  return await validFolder(
    decodeTree(manifest, async function* (pages) {
      await obtain?.(pages)
      yield* readEach(holder, pages, signal)
    }),
  )
}

export async function* readEach(holder: Pick<BlobHolder, 'open'>, blobs: readonly SizedBlob[], signal: AbortSignal) {
  for (const { digest } of blobs) yield await readWhole(holder, digest, signal)
}

/** Turns a fault in a tree into an error for the user. */
export async function validFolder<Result>(decoding: Promise<Result>): Promise<Result> {
  try {
    return await decoding
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('corrupt', `not a valid folder: ${cause.message}`, { cause })
  }
}

/** The entries of the pages that `other` lacks, unchecked. Stops after `bytesMax`, and passes over pages that cannot be read. */
export async function entriesOnlyIn(
  holder: Pick<BlobHolder, 'open'>,
  [manifest, other]: [TreeManifest, TreeManifest],
  signal: AbortSignal,
  bytesMax = Number.POSITIVE_INFINITY,
): Promise<Entry[]> {
  const shared = new Set(pagesOf(other).map(({ digest }) => digest))
  const entries: Entry[][] = []
  let readBytes = 0
  for (const { digest, sizeBytes } of pagesOf(manifest).filter((page) => !shared.has(page.digest))) {
    readBytes += sizeBytes
    if (readBytes > bytesMax) break
    const reading = readWhole(holder, digest, signal)
    entries.push(await reading.then((page) => entriesIn(page, manifest.v)).catch(() => []))
  }
  return entries.flat()
}

/** The packs and blocks of all files, each once. */
export async function distinctBlobsOf(entries: readonly Entry[], signal: AbortSignal): Promise<SizedBlob[]> {
  const blocks = new Map<Digest, SizedBlob>()
  await eachInSlices(blobsOf(entries), ({ digest, sizeBytes }) => blocks.set(digest, { digest, sizeBytes }), signal)
  return [...blocks.values()]
}

/** A stored manifest and the blobs that it leads to, as far as this node can tell without fetching. */
export async function listedBy(
  holder: Pick<BlobStore, 'open' | 'has'>,
  digest: Digest,
  signal: AbortSignal,
): Promise<Set<Digest>> {
  const manifest = await readManifest(holder, digest, signal)
  const parts = manifest.type === 'tree' ? pagesOf(manifest) : partsOf(manifest)
  const listed = new Set([digest, ...parts.map((part) => part.digest)])
  if (manifest.type === 'tree' && parts.every((page) => holder.has(page.digest))) {
    const entries = await readEntries(holder, manifest, signal)
    await eachInSlices(blobsOf(entries), (block) => listed.add(block.digest), signal)
  }
  return listed
}

export async function readWhole(
  holder: Pick<BlobHolder, 'open'>,
  digest: Digest,
  signal: AbortSignal,
): Promise<Uint8Array> {
  const source = await holder.open(digest)
  if (source === undefined) throw new AgentError('not-found', `the manifest ${digest} is not on this node`)
  try {
    if (source.sizeBytes > MANIFEST_BYTES_MAX) throw new RangeError(`it has ${source.sizeBytes} bytes`)
    const bytes = Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, signal)))
    if (hash('sha256', bytes) === digest) return bytes
    source.reportCorrupt?.()
    throw new Error('the stored copy did not match its hash; try again to fetch a new one')
  } catch (cause) {
    signal.throwIfAborted()
    throw unusable(digest, cause)
  } finally {
    await source.close?.()
  }
}

function unusable(digest: Digest, cause: unknown): AgentError {
  return new AgentError('corrupt', `the manifest ${digest} cannot be used: ${reasonOf(cause)}`, { cause })
}
