/**
 * Finds a base for a file, or for each blob of a folder: the bytes at the same place in an earlier version that is still
 * cached. A member then sends only the difference (engine/content/fetch/deltas.ts).
 *
 * Only the pages in which two versions differ are read, so the cost follows the changes and not the folder's size.
 */
import { CID } from 'multiformats/cid'
import { blobOf, type Digest, type TreeManifest } from '../../../protocols/artifact/artifact.ts'
import { BLOCK_BYTES_MAX } from '../../../protocols/artifact/blocks.ts'
import type { Block, FileEntry, SizedBlob } from '../../../protocols/artifact/entry.ts'
import { blobsOf, blocksOf, filesOf, pagesOf, totalBytesOf } from '../../../protocols/artifact/tree.ts'
import { BoundedMap } from '../../../protocols/bounded-map.ts'
import { firstIndex } from '../../../protocols/first-index.ts'
import { withTimeout } from '../../base/abort.ts'
import { eachInSlices } from '../../base/slices.ts'
import type { BlobHolder, BlobSource, FetchOptions } from '../../engine/content/content.ts'
import { OPEN_NETWORK_ID } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Catalogs } from './catalogs.ts'
import { entriesOnlyIn, readManifest } from './stored-manifests.ts'

/** A smaller blob is fetched sooner than its base is found. */
const BLOB_BYTES_MIN = 16 * 1024
/** The latest cached version may lack a blob, if no file of it was needed. */
const VERSIONS_MAX = 3
/** Added at both ends of a base, since edits move the bytes that follow them. */
const MARGIN_BYTES = 64 * 1024
/** Of the pages that only one version has: about 150,000 entries. */
const COMPARED_BYTES_MAX = 16 * 1024 * 1024
/** A folder is fetched in many requests, which share a comparison for this long. */
const KEPT = { ms: 60_000, count: 4 * VERSIONS_MAX }

type Holder = Pick<BlobHolder, 'open'>
type Range = { from: number; to: number }
/** `blobs` are those of the earlier version, laid end to end. Each later blob resembles a range of that sequence. */
type Likeness = { blobs: Block[]; ranges: Map<Digest, Range & { sizeBytes: number }> }
type Versions = { before: Digest; after: Digest }

export class Bases {
  readonly #content: Pick<Content, 'blobs' | 'isFileIn'>
  readonly #catalogs: Pick<Catalogs, 'byMembers' | 'open'>
  readonly #comparisons = new BoundedMap<string, Comparison>(KEPT.count)

  constructor(content: Pick<Content, 'blobs' | 'isFileIn'>, catalogs: Pick<Catalogs, 'byMembers' | 'open'>) {
    this.#content = content
    this.#catalogs = catalogs
  }

  /** Returns a function that gives the `base` for the file with this CID, or for a page, block or pack of that folder. */
  of(cid: CID | string, network: string): (blob: SizedBlob) => FetchOptions['base'] {
    const earlier = this.#earlier(cid, network)
    const open = async (digest: Digest) => {
      const { digest: after, isManifest } = blobOf(CID.parse(cid.toString()))
      if (!isManifest) return await this.#cacheOf(network).open(earlier[0] ?? '')
      for (const before of earlier) {
        const base = await this.#comparisonOf({ before, after }, network).baseOf(digest)
        if (base) return sourceOf(base)
      }
      return undefined
    }
    return ({ digest, sizeBytes }) =>
      earlier.length > 0 && sizeBytes >= BLOB_BYTES_MIN ? () => open(digest) : undefined
  }

  /** The blobs of a folder that are not cached, although the blobs that they replace are. */
  async successors(cid: CID, network: string): Promise<SizedBlob[]> {
    const [before] = this.#earlier(cid, network)
    if (before === undefined) return []
    const { blobs, ranges } = await this.#comparisonOf({ before, after: blobOf(cid).digest }, network).files()
    const { has } = this.#cacheOf(network)
    const found: SizedBlob[] = []
    await eachInSlices(ranges, ([digest, { from, sizeBytes }]) => {
      if (!has(digest) && has(blobs[indexAt(blobs, from)]?.digest ?? '')) found.push({ digest, sizeBytes })
    })
    return found
  }

  /** The digests that the CIDs of the latest cached versions name. */
  #earlier(cid: CID | string, network: string): Digest[] {
    const records = network === OPEN_NETWORK_ID ? [] : this.#catalogs.byMembers(cid.toString(), network)
    return records
      .map((one) => this.#catalogs.open(one)?.body)
      .flatMap((body) => (body?.type === 'folder' || body?.type === 'file' ? (body.earlier ?? []) : []))
      .map((one) => blobOf(one.cid).digest)
      .filter(this.#cacheOf(network).has)
      .slice(0, VERSIONS_MAX)
  }

  /** Only what may be served in the network. */
  #cacheOf(network: string): Holder & { has: (digest: Digest) => boolean } {
    const { blobs, isFileIn } = this.#content
    const has = (digest: Digest) => blobs.has(digest) && isFileIn(digest, network)
    return { has, open: async (digest) => (has(digest) ? await blobs.open(digest, undefined, network) : undefined) }
  }

  #comparisonOf(versions: Versions, network: string): Comparison {
    const key = `${network} ${versions.before} ${versions.after}`
    const known = this.#comparisons.get(key)
    if (known) return known
    const comparison = new Comparison(versions, this.#cacheOf(network))
    this.#comparisons.set(key, comparison)
    setTimeout(() => this.#comparisons.delete(key), KEPT.ms).unref()
    return comparison
  }
}

class Comparison {
  readonly #holder: Holder
  readonly #signal = withTimeout(2 * KEPT.ms)
  readonly #manifests: Promise<[before: TreeManifest, after: TreeManifest] | undefined>
  #pages: Promise<Likeness> | undefined
  #files: Promise<Likeness> | undefined

  constructor({ before, after }: Versions, holder: Holder) {
    this.#holder = holder
    this.#manifests = Promise.all([this.#manifestOf(before), this.#manifestOf(after)]).catch(() => undefined)
  }

  /** Undefined unless most of the base is cached. Whatever cannot be read only costs a larger transfer. */
  async baseOf(digest: Digest): Promise<Uint8Array | undefined> {
    const [before = [], after = []] = (await this.#manifests)?.map(pagesOf) ?? []
    this.#pages ??= likenessOf([asFile(before)], [asFile(after)])
    const isPage = after.some((page) => page.digest === digest)
    const { blobs, ranges } = await (isPage ? this.#pages : this.files())
    const range = ranges.get(digest)
    return range && (await this.#read(blobs, range).catch(() => undefined))
  }

  /** Call it only when the pages of the later version are cached. */
  files(): Promise<Likeness> {
    this.#files ??= this.#compareFiles()
    return this.#files
  }

  /** Rejects a tree of version 1, whose blobs are cut at other places. */
  async #manifestOf(digest: Digest): Promise<TreeManifest> {
    const manifest = await readManifest(this.#holder, digest, this.#signal)
    if (manifest.type === 'tree' && manifest.v === 2 && pagesOf(manifest).length > 0) return manifest
    throw new Error('no tree of version 2')
  }

  async #compareFiles(): Promise<Likeness> {
    const [before, after] = (await this.#manifests) ?? []
    if (!before || !after) return await likenessOf([], [])
    const filesOnlyIn = async (...manifests: [TreeManifest, TreeManifest]) =>
      filesOf(await entriesOnlyIn(this.#holder, manifests, this.#signal, COMPARED_BYTES_MAX))
    const earlier = await filesOnlyIn(before, after)
    return await likenessOf(earlier, earlier.length > 0 ? await filesOnlyIn(after, before) : [])
  }

  async #read(blobs: readonly Block[], range: Range): Promise<Uint8Array | undefined> {
    const from = Math.max(0, range.from - MARGIN_BYTES)
    const to = Math.min(range.to, range.from + BLOCK_BYTES_MAX) + MARGIN_BYTES
    const chunks: Uint8Array[] = []
    for (const { digest, offset } of blobs.slice(indexAt(blobs, from), indexAt(blobs, to) + 1)) {
      const source = await this.#holder.open(digest)
      const start = Math.max(0, from - offset)
      const length = Math.min(source?.sizeBytes ?? 0, to - offset) - start
      try {
        if (source && length > 0) chunks.push(...(await Array.fromAsync(source.read(start, length, this.#signal))))
      } finally {
        await source?.close?.()
      }
    }
    const base = Buffer.concat(chunks)
    const wantedBytes = Math.min(range.to - range.from, BLOCK_BYTES_MAX)
    return base.byteLength > 0 && 2 * base.byteLength >= wantedBytes ? base : undefined
  }
}

/** A pack resembles the earlier versions of its files, also of renamed ones. A block resembles what followed the last block that both versions have. */
async function likenessOf(before: readonly FileEntry[], after: readonly FileEntry[]): Promise<Likeness> {
  const blobs: Block[] = []
  const ranges: Likeness['ranges'] = new Map()
  const byPath = new Map<string, Range>()
  const byContent = new Map<string, Range>()
  const byDigest = new Map<Digest, number>()
  let [fileOffset, blobOffset] = [0, 0]
  await eachInSlices(before, ({ path, sizeBytes, blocks }) => {
    const range = { from: fileOffset, to: fileOffset + sizeBytes }
    byPath.set(path, range)
    byContent.set(blocks, range)
    fileOffset += sizeBytes
  })
  await eachInSlices(blobsOf(before), ({ digest, sizeBytes }) => {
    blobs.push({ digest, sizeBytes, offset: blobOffset })
    byDigest.set(digest, blobOffset)
    blobOffset += sizeBytes
  })
  await eachInSlices(after, (file) => {
    const earlier = byPath.get(file.path) ?? byContent.get(file.blocks)
    if (earlier === undefined) return
    if (file.pack) {
      const { digest, sizeBytes } = file.pack
      const known = ranges.get(digest) ?? earlier
      const joined = { from: Math.min(known.from, earlier.from), to: Math.max(known.to, earlier.to), sizeBytes }
      // A file may have moved here from far away.
      if (joined.to - joined.from <= BLOCK_BYTES_MAX) ranges.set(digest, joined)
      return
    }
    let from = earlier.from
    for (const { digest, sizeBytes } of blocksOf(file)) {
      from = byDigest.get(digest) ?? from
      if (from < earlier.to) ranges.set(digest, { from, to: Math.min(earlier.to, from + sizeBytes), sizeBytes })
      from += sizeBytes
    }
  })
  return { blobs, ranges }
}

function sourceOf(bytes: Uint8Array): BlobSource {
  return {
    sizeBytes: bytes.byteLength,
    async *read(offset, length) {
      yield bytes.subarray(offset, offset + length)
    },
  }
}

/** Pages are compared like the blocks of one file. */
function asFile(pages: readonly SizedBlob[]): FileEntry {
  const blocks = pages.map(({ digest }) => digest).join('')
  const lengths = pages.map(({ sizeBytes }) => sizeBytes)
  return { type: 'file', path: '', mode: 0, mtimeMs: 0, sizeBytes: totalBytesOf(pages), blocks, lengths }
}

/** The first blob that ends after this offset. */
function indexAt(blobs: readonly Block[], offset: number): number {
  return firstIndex(blobs, (one) => one.offset + one.sizeBytes > offset)
}
