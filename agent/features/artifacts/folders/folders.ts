/**
 * Publishes folders from their sources. The list of files is always stored. The files' blocks and packs are either copied, unless they are stored
 * already, or served in place for as long as the source stays open.
 */

import { hash, randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { blobOf, type Digest, manifestCid, type TreeManifest } from '../../../../protocols/artifact/artifact.ts'
import type { TreeVersion } from '../../../../protocols/artifact/blocks.ts'
import type { Entry, SizedBlob } from '../../../../protocols/artifact/entry.ts'
import {
  blobsOf,
  decodePages,
  filesOf,
  type Pages,
  pagesOf,
  pathText,
  totalBytesOf,
} from '../../../../protocols/artifact/tree.ts'
import { onAbort, untilAborted } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { eachInSlices } from '../../../base/slices.ts'
import type { Content } from '../../../engine/content/start.ts'
import { FOLDER_MARK } from '../../../engine/content/store/blob-notes.ts'
import { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import type { OnProgress } from '../../../tools/api/route.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Artifact } from '../artifacts.ts'
import type { Catalog } from '../catalog.ts'
import { networkToPublish } from '../destination.ts'
import { viewOf } from '../feature.ts'
import { eachAtOnce } from '../fetch.ts'
import { entriesOnlyIn, readEach, readManifest, validFolder } from '../stored-manifests.ts'
import { checkName, checkRoom } from '../upload.ts'
import { FileWords } from './file-words.ts'
import type { InPlace } from './in-place.ts'
import type { CheckRequest, CheckResult, CopyRequest, FolderRequest, FolderResult, SourceLine } from './schemas.ts'
import { blobsIn, Source } from './source.ts'

/** Each takes two of the local API's connections. */
const SOURCES_MAX = 32
/** Concurrent writes share the cost of syncing the disk. */
const COPIES_AT_ONCE = 16
/** Blocks of earlier versions that a source is still asked for: it holds the latest ones for mirrors that are a little behind. */
const EARLIER_BLOCKS_MAX = 1_024
const REMOVED_NAMED_MAX = 5
const NO_ROOM = 'Add --follow to serve the folder in place, without a copy, or raise `quota` in the configuration.'

const SCHEMA = [
  `CREATE TABLE folders_in_place (
     network TEXT NOT NULL, name TEXT NOT NULL, cid TEXT NOT NULL, PRIMARY KEY (network, name)
   ) STRICT, WITHOUT ROWID`,
]

export type FoldersDeps = { networks: RunningNetworks; content: Content; catalog: Catalog; inPlace: InPlace }

/** What is kept of a source's latest tree, so that its next version costs only as much as has changed. */
type Listed = { version: TreeVersion; pages: Pages<{ blobs: SizedBlob[]; paths: string }>; words: FileWords }

/** One publication in progress. `held` protects its blobs from eviction until they are pinned. */
type Copying = { name: string; source: Source; held: DisposableStack; signal: AbortSignal }

export class Folders {
  readonly #deps: FoldersDeps
  readonly #sources = new Map<string, Source>()
  readonly #listed = new WeakMap<Source, Listed>()
  readonly #sql

  constructor(db: Database, deps: FoldersDeps) {
    migrate(db, 'folders', SCHEMA)
    this.#deps = deps
    this.#sql = {
      all: db.prepare('SELECT network, name, cid FROM folders_in_place'),
      put: db.prepare('INSERT OR REPLACE INTO folders_in_place VALUES (?, ?, ?)'),
      drop: db.prepare('DELETE FROM folders_in_place WHERE network = ? AND name = ?'),
      forget: db.prepare('DELETE FROM folders_in_place WHERE network = ?'),
    }
  }

  /** Compares with the whole quota, because it is not yet known how much of the folder is stored already. */
  check({ name, network, copyBytes }: CheckRequest): CheckResult {
    const chosen = networkToPublish(this.#deps.networks, network)
    checkName(name)
    const { stats, index } = this.#deps.content.blobs
    checkRoom(name, copyBytes, { ...stats, keptBytes: 0 }, NO_ROOM)
    return { network: chosen.name, hasRoom: copyBytes + index.pinnedBytes() <= stats.quotaBytes }
  }

  /** Runs until the source closes, and throws the reason. */
  async openSource(emit: (line: SourceLine) => void, signal: AbortSignal): Promise<void> {
    if (this.#sources.size >= SOURCES_MAX) {
      throw new AgentError('limit', `${SOURCES_MAX} folders are already being published`, {
        next: 'Stop one `agent publish --follow`, or publish a folder that contains several of them.',
      })
    }
    const id = randomUUID()
    const source = new Source((digest) => emit({ digest }))
    const closed = once(source.closed, 'abort')
    using _listening = onAbort(signal, () => source.close(signal.reason))
    this.#sources.set(id, source)
    emit({ source: id })
    await closed
    this.#sources.delete(id)
    this.#deps.inPlace.served.delete(source)
    source.closed.throwIfAborted()
  }

  async answer(id: string, answers: AsyncIterable<Uint8Array>): Promise<void> {
    await this.#source(id).receive(answers)
  }

  /** Stores blobs that the source sends while it reads the folder. */
  async copy({ source: id, name }: CopyRequest, stream: AsyncIterable<Uint8Array>, signal: AbortSignal): Promise<void> {
    const { blobs } = this.#deps.content
    const source = this.#source(id)
    const seen = new Set<Digest>()
    const sent = blobsIn(stream)
    await eachAtOnce(Array<null>(COPIES_AT_ONCE).fill(null), COPIES_AT_ONCE, async () => {
      for await (const bytes of sent) {
        source.closed.throwIfAborted()
        const digest = hash('sha256', bytes)
        if (seen.has(digest)) continue
        seen.add(digest)
        source.held.defer(blobs.hold(digest))
        if (blobs.has(digest)) continue
        await this.#store(digest, bytes, { name, signal })
        source.copiedBytes += bytes.byteLength
      }
    })
  }

  async publish(request: FolderRequest, onProgress: OnProgress, signal: AbortSignal): Promise<FolderResult> {
    const { networks, content, catalog, inPlace } = this.#deps
    const { blobs } = content
    const { name, description = '' } = request
    const network = networkToPublish(networks, request.network)
    checkName(name)
    const source = this.#source(request.source)
    using held = new DisposableStack()
    const copying = { name, source, held, signal }
    const { cid, manifest, pages, words } = await this.#copyList(request.manifest, copying)
    const total = (count: 'entries' | 'files' | 'sizeBytes') => pages.reduce((sum, one) => sum + one.outline[count], 0)
    const isResumed = request.inPlace && !inPlace.served.has(source)
    if (isResumed && total('entries') === 1 && catalog.artifacts.of(network).ownNamed(name)?.body.sizeBytes) {
      throw new AgentError('usage', `the folder is empty, so publishing it would empty every mirror of ${name}`, {
        next: 'Check that its disk is mounted. If it is meant to be empty, publish it once without --follow.',
      })
    }
    const sizes = new Map<Digest, number>()
    await eachInSlices(
      pages.values().flatMap(({ kept }) => kept.blobs),
      (one) => sizes.set(one.digest, one.sizeBytes),
      signal,
    )
    const copied = request.inPlace ? [] : Array.from(sizes, ([digest, sizeBytes]) => ({ digest, sizeBytes }))
    const missingBytes = totalBytesOf(copied.filter(({ digest }) => !blobs.has(digest)))
    const copiedBytes = source.copiedBytes + missingBytes
    checkRoom(name, copiedBytes, { ...blobs.stats, keptBytes: blobs.index.pinnedBytes() }, NO_ROOM)
    await this.#copy(copied, copying, onProgress)
    const removed = await this.#removedSince(catalog.artifacts.of(network).ownNamed(name), manifest, signal)
    const { fileWords, isComplete } = await words.of(pages.map(({ kept }) => kept.paths))
    source.closed.throwIfAborted()

    const isHidden = network instanceof ClosedNetwork && !mayAllFetch(network)
    const artifact = catalog.publications.of(network).publish({
      name,
      body: { type: 'folder', cid, sizeBytes: total('sizeBytes'), description, ...(!isHidden && { fileWords }) },
      blobs: [request.manifest, ...[...pagesOf(manifest), ...copied].map(({ digest }) => digest)],
      ...(request.inPlace && { source }),
    })
    if (request.inPlace) {
      const before = inPlace.served.get(source)
      const earlier =
        before?.network === network.id ? before.sizes.entries().filter(([digest]) => !sizes.has(digest)) : []
      for (const [digest, sizeBytes] of [...earlier].slice(0, EARLIER_BLOCKS_MAX)) sizes.set(digest, sizeBytes)
      inPlace.served.set(source, { network: network.id, name, sizes })
      this.#sql.put.run(network.id, name, artifact.cid)
    } else this.#sql.drop.run(network.id, name)
    const published = { artifact: viewOf(artifact, networks), announcedTo: network.connected().length }
    const notes = { ...(isHidden && { namesHidden: true as const }), ...(removed && { removed }) }
    return { ...published, files: total('files'), copiedBytes, allSearchable: isComplete && !isHidden, ...notes }
  }

  async #removedSince(before: Artifact | undefined, manifest: TreeManifest, signal: AbortSignal) {
    if (before?.body.type !== 'folder') return undefined
    const { blobs } = this.#deps.content
    // Publishing again is how a lost list is mended.
    const previous = await readManifest(blobs, blobOf(before.body.cid).digest, signal).catch(() => undefined)
    if (previous?.type !== 'tree') return undefined
    const earlier = await entriesOnlyIn(blobs, [previous, manifest], signal)
    const later = earlier.length > 0 ? await entriesOnlyIn(blobs, [manifest, previous], signal) : []
    signal.throwIfAborted()
    const staying = new Set(later.map(({ path }) => path))
    const gone = filesOf(earlier).filter(({ path }) => !staying.has(path))
    const paths = gone.slice(0, REMOVED_NAMED_MAX).map(({ path }) => pathText(path))
    return gone.length === 0 ? undefined : { count: gone.length, paths }
  }

  /** Folders that are still listed although their source is gone. */
  warnings(): Warning[] {
    const { networks, catalog, inPlace } = this.#deps
    return (this.#sql.all.all() as { network: string; name: string; cid: string }[]).flatMap((row) => {
      const network = networks.get(row.network)
      const isServed = inPlace.served.values().some((one) => one.network === row.network && one.name === row.name)
      if (isServed || !network || catalog.artifacts.of(network).ownNamed(row.name)?.cid !== row.cid) return []
      return {
        code: 'folder.not_served',
        message: `the folder ${row.name} is listed in ${network.name}, but this machine no longer serves its files`,
        next: `Publish it again with --follow, or remove it: \`agent unpublish ${row.name} --network ${network.name}\`.`,
      }
    })
  }

  forget(network: string): void {
    this.#sql.forget.run(network)
  }

  #source(id: string): Source {
    const source = this.#sources.get(id)
    if (source === undefined) throw new AgentError('cancelled', 'the source of the folder is closed')
    return source
  }

  /** Stores and validates the manifest and its pages. */
  async #copyList(digest: Digest, copying: Copying) {
    const { blobs } = this.#deps.content
    const { source, held, signal } = copying
    held.defer(blobs.hold(digest))
    const encoded = await readFrom(copying, digest)
    await this.#store(digest, encoded, copying)
    const manifest = await readManifest(blobs, digest, signal)
    if (manifest.type !== 'tree') throw new AgentError('usage', 'the manifest is not a tree')
    await this.#copy(await validFolder(Promise.try(pagesOf, manifest)), copying)
    const before = this.#listed.get(source)
    const keep = (entries: Entry[]) => ({
      blobs: [...blobsOf(entries)],
      paths: entries.map(({ path }) => path).join('/'),
    })
    const known = before?.version === manifest.v ? before.pages : undefined
    const pages = await validFolder(decodePages(manifest, (some) => readEach(blobs, some, signal), keep, known))
    const words = before?.words ?? new FileWords()
    this.#listed.set(source, { version: manifest.v, pages, words })
    return { cid: manifestCid(encoded), manifest, pages: [...pages.values()], words }
  }

  async #copy(wanted: readonly SizedBlob[], copying: Copying, onProgress?: OnProgress): Promise<void> {
    const { blobs } = this.#deps.content
    for (const { digest } of wanted) copying.held.defer(blobs.hold(digest))
    const missing = wanted.filter(({ digest }) => !blobs.has(digest))
    const totalBytes = totalBytesOf(missing)
    let doneBytes = 0
    await eachAtOnce(missing, COPIES_AT_ONCE, async ({ digest, sizeBytes }) => {
      await this.#store(digest, await readFrom(copying, digest), copying)
      doneBytes += sizeBytes
      onProgress?.(doneBytes, totalBytes)
    })
  }

  /** The bytes must have been verified. */
  async #store(digest: Digest, bytes: Uint8Array, { name, signal }: Pick<Copying, 'name' | 'signal'>): Promise<void> {
    const { blobs } = this.#deps.content
    await blobs.put(digest, bytes, signal)
    blobs.index.notes.name(digest, name + FOLDER_MARK)
  }
}

/** A record reaches every member. Each of these may read the list of files anyway. */
function mayAllFetch({ members, membership, self }: ClosedNetwork): boolean {
  return members.list().every((member) => member.peerId === self || membership.allows(member, 'content:fetch'))
}

async function readFrom({ source, signal }: Copying, digest: Digest): Promise<Uint8Array> {
  const bytes = await untilAborted(source.read(digest), signal)
  source.closed.throwIfAborted()
  if (bytes !== undefined) return bytes
  throw new AgentError('failed', 'a file changed while the folder was being copied', {
    next: 'Run the command again, or add --follow to keep publishing changes.',
  })
}
