/** Handles the local API's requests about storage: pins, listing stored content and why it is kept, and garbage collection. */

import { randomUUID } from 'node:crypto'
import type { CID } from 'multiformats/cid'
import { blobOf, type Digest } from '../../../protocols/artifact/artifact.ts'
import { totalBytesOf } from '../../../protocols/artifact/tree.ts'
import { AgentError } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { eachInSlices } from '../../base/slices.ts'
import { TEMPORARY_PIN } from '../../engine/content/content.ts'
import { imageOfPin, PUBLICATION_PIN, publicationOf } from '../../engine/content/publication-key.ts'
import type { Content } from '../../engine/content/start.ts'
import { FOLDER_MARK } from '../../engine/content/store/blob-notes.ts'
import { collectGarbage } from '../../engine/content/store/gc.ts'
import type { PinnedArtifact } from '../../engine/content/store/pins.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import type { OnProgress } from '../../tools/api/route.ts'
import { cidIn, type FetchByRefDeps, fetchByRef } from '../artifacts/fetch.ts'
import { listedBy } from '../artifacts/stored-manifests.ts'
import { versionOf } from '../artifacts/versions.ts'
import type { SharedStore } from '../nix/store/shared-store.ts'
import type {
  ContentItem,
  ContentList,
  ContentReason,
  ContentRequest,
  GcRequest,
  GcResult,
  PinList,
  PinView,
} from './schemas.ts'

const DIGEST_PATTERN = /^[0-9a-f]{64}$/
/** Freed blobs listed in the result. */
const FREED_SHOWN_MAX = 1_000
/** Published store paths considered for a listing. The smallest paths of a larger closure are of no interest. */
const PUBLISHED_SORTED_MAX = 2_000
/** Blobs per query: starting one costs far more than a lookup. */
const LOOKUPS_AT_ONCE = 512
/** Pins of uploaded blobs that are not published under a name. */
const UPLOAD_PIN = 'upload'

export type StorageDeps = Omit<FetchByRefDeps, 'content'> & {
  content: Content
  nixStore: Pick<SharedStore, 'published' | 'pathOf' | 'sharedCount' | 'held'>
  networks: Pick<RunningNetworks, 'idOf' | 'localName' | 'expectDefault'>
  registry: { parts: { placesOf(blob: Digest): { path: string }[] } }
  log: Log
}

export class Storage {
  readonly #deps: StorageDeps

  constructor(deps: StorageDeps) {
    this.#deps = deps
  }

  pins(): PinList {
    return { pins: this.#deps.content.pins.list().map((one) => this.#pinView(one)) }
  }

  async pin(ref: string, onProgress: OnProgress, signal: AbortSignal, network?: string): Promise<PinView> {
    const { content, networks, log } = this.#deps
    const hold = `${TEMPORARY_PIN}${randomUUID()}`
    try {
      const asked = { ref, network: networks.idOf(network) }
      const { cid, entry, kept, stranger, fetched, digests, ...rest } = await fetchByRef(
        asked,
        this.#deps,
        { onProgress, pin: hold },
        signal,
      )
      const { type, root, parts, tree } = fetched
      const version = entry ? versionOf(entry.body) : kept?.version
      const publisher = entry?.peerId ?? kept?.publisher
      // Only a record names a closure's signatures, so without one the pin keeps those it has.
      const blobs = kept?.type === 'nix' ? [...new Set([...digests, ...content.pins.blobsOf(kept)])] : digests
      const pinned = await content.pins.add(
        {
          network: rest.network,
          cid: cid.toString(),
          name: (entry ?? kept)?.name ?? cid.toString(),
          ...(version !== undefined && { version }),
          ...(publisher !== undefined && { publisher }),
          type,
          sizeBytes: tree?.sizeBytes ?? parts.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0),
          ...(root !== undefined && { root, pathCount: parts.length }),
        },
        blobs,
      )
      log.info({ cid: pinned.cid, name: pinned.name, blobs: digests.length }, 'artifact.pinned')
      return { ...this.#pinView(pinned), ...(stranger && { stranger }) }
    } finally {
      await content.blobs.index.unpinInSlices(hold)
    }
  }

  async unpin(ref: string, network?: string): Promise<PinView> {
    const { catalog, content, networks, log } = this.#deps
    const view = this.pinned(ref, network)
    const { cid, name } = await content.pins.remove(ref, networks.idOf(network), catalog.catalogs)
    log.info({ cid, name }, 'artifact.unpinned')
    return view
  }

  pinned(ref: string, network?: string): PinView {
    const { catalog, content, networks } = this.#deps
    const pinned = content.pins.resolve(ref, networks.idOf(network), catalog.catalogs)
    const isBare = ref === pinned.name || ref === `${pinned.name}@${pinned.version}`
    if (network === undefined && isBare) networks.expectDefault(pinned.network, `has pinned ${ref}`)
    return this.#pinView(pinned)
  }

  async content({ ref, network, sort, limit }: ContentRequest, signal: AbortSignal): Promise<ContentList> {
    const { blobs } = this.#deps.content
    const totals = {
      ...blobs.stats,
      keptBytes: blobs.index.pinnedBytes(),
      pathsShared: this.#deps.nixStore.sharedCount,
    }
    if (ref === undefined) {
      blobs.index.notes.flush()
      const rows = new Map(blobs.index.rows(sort, limit + 1).map((row) => [row.digest, row]))
      const digests = new Set([...rows.keys(), ...this.#published(sort, limit + 1)])
      const items = [...digests].map((digest) => withTotals(this.#item(digest), rows.get(digest))).sort(BY[sort])
      return { items: items.slice(0, limit), truncated: items.length > limit, ...totals }
    }
    const digests = await this.#digestsOf(ref, this.#deps.networks.idOf(network), signal)
    return { items: await this.#firstItems(digests, sort, limit, signal), truncated: digests.length > limit, ...totals }
  }

  async gc({ all, dryRun }: GcRequest, signal: AbortSignal): Promise<GcResult> {
    const { content, log } = this.#deps
    const { blobs } = content
    const named = new Map<Digest, string | null>()
    const onFree = (digest: Digest) => void named.set(digest, this.whatIs(digest))
    const freed = await collectGarbage(blobs, { all, dryRun, onFree }, signal)
    // Afterwards, since it writes, and the disk may have been full.
    if (!dryRun) blobs.index.notes.sweep((digest) => this.#isHere(digest))
    const bytes = freed.reduce((sum, { sizeBytes }) => sum + sizeBytes, 0)
    if (!dryRun) log.info({ blobs: freed.length, bytes, all }, 'blobs.collected')
    const groups = Map.groupBy(freed, (one) =>
      named.get(one.digest)?.endsWith(FOLDER_MARK) ? named.get(one.digest) : one,
    )
    const merged = [...groups.values()].flatMap((group) =>
      group[0] ? { ...group[0], sizeBytes: totalBytesOf(group) } : [],
    )
    const shown = merged.sort((a, b) => b.sizeBytes - a.sizeBytes).slice(0, FREED_SHOWN_MAX)
    return {
      dryRun,
      freed: shown.map(({ digest, sizeBytes, isPartial }) => ({
        digest,
        what: named.get(digest) ?? null,
        sizeBytes,
        arriving: isPartial,
      })),
      truncated: merged.length > shown.length,
      blobs: freed.length,
      bytes,
      leftBytes: blobs.stats.bytes - (dryRun ? bytes : 0),
    }
  }

  #pinView(pinned: PinnedArtifact): PinView {
    const { pins } = this.#deps.content
    const { network, cid, name, version, type, sizeBytes, root, pathCount, pinnedMs } = pinned
    const { blobs, absent } = pins.countsOf(pinned)
    // A large folder consists of blocks, so searching the Nix store for them would only block.
    const mayBeInStore = absent > 0 && (type === 'nix' || blobs <= LOOKUPS_AT_ONCE)
    const elsewhere = mayBeInStore ? pins.absentOf(pinned) : []
    const inStore = elsewhere.filter((digest) => this.#deps.nixStore.published.pathOf(digest) !== undefined).length
    return {
      cid,
      network: this.#networkName(network),
      name,
      ...(version !== undefined && { version }),
      type,
      sizeBytes,
      pinned: new Date(pinnedMs).toISOString(),
      parts: blobs,
      inStore,
      missing: absent - inStore,
      ...(root !== undefined && { root }),
      ...(pathCount !== undefined && { pathCount }),
    }
  }

  #isHere(digest: Digest): boolean {
    const { blobs } = this.#deps.content
    const isInDirectory = blobs.has(digest) || blobs.index.partial(digest) !== undefined
    return isInDirectory || blobs.isInUse(digest) || this.#deps.nixStore.pathOf(digest) !== undefined
  }

  #item(digest: Digest): ContentItem {
    const { blobs } = this.#deps.content
    const row = blobs.index.get(digest)
    const partial = blobs.index.partial(digest)
    const path = this.#deps.nixStore.pathOf(digest)
    const { sinceMs, served } = blobs.index.notes.get(digest)
    const usedMs = Math.max(row?.usedMs ?? 0, served.lastMs ?? 0)
    return {
      digest,
      what: this.whatIs(digest),
      place: row ? 'blobs' : path !== undefined ? 'store' : partial ? 'arriving' : 'nowhere',
      sizeBytes: row?.sizeBytes ?? this.#deps.nixStore.published.sizeOf(digest) ?? partial?.sizeBytes ?? 0,
      reasons: this.#reasonsOf(digest),
      inUse: blobs.isInUse(digest),
      since: timeOf(sinceMs),
      used: timeOf(usedMs || undefined),
      served: { times: served.times, bytes: served.bytes },
    }
  }

  /** The first items in this sort order. A folder may list a million blobs, so the others are dropped along the way. */
  async #firstItems(
    digests: Digest[],
    sort: ContentRequest['sort'],
    limit: number,
    signal: AbortSignal,
  ): Promise<ContentItem[]> {
    const { content, nixStore } = this.#deps
    const items: ContentItem[] = []
    let stored = new Set<Digest>()
    const add = ([at, digest]: [number, Digest]) => {
      if (at % LOOKUPS_AT_ONCE === 0) stored = content.blobs.index.among(digests.slice(at, at + LOOKUPS_AT_ONCE))
      // Absent blobs sort last.
      if (at >= limit && !stored.has(digest) && nixStore.pathOf(digest) === undefined) return
      items.push(this.#item(digest))
      if (items.length > 2 * limit) items.sort(BY[sort]).splice(limit)
    }
    await eachInSlices(digests.entries(), add, signal)
    return items.sort(BY[sort]).slice(0, limit)
  }

  /** The first store paths, in this sort order, that are served straight from the Nix store. */
  #published(sort: ContentRequest['sort'], limit: number): Digest[] {
    const { blobs } = this.#deps.content
    const keyOf = ({ digest, sizeBytes }: { digest: Digest; sizeBytes: number }) => {
      if (sort === 'size') return sizeBytes
      const { served } = blobs.index.notes.get(digest)
      return sort === 'served' ? served.bytes : (served.lastMs ?? 0)
    }
    return this.#deps.nixStore.published
      .largest(PUBLISHED_SORTED_MAX)
      .map((one) => ({ digest: one.digest, key: keyOf(one) }))
      .sort((a, b) => b.key - a.key)
      .slice(0, limit)
      .map(({ digest }) => digest)
  }

  #reasonsOf(digest: Digest): ContentReason[] {
    const { blobs, pins } = this.#deps.content
    const { index } = blobs
    const reasons = index.pins(digest).map((reason): ContentReason => {
      if (reason.startsWith(PUBLICATION_PIN)) return this.#publishedAs(reason.slice(PUBLICATION_PIN.length))
      const pinned = pins.pinnedFor(reason)
      if (pinned) return { why: 'pinned', name: pinned.name, network: this.#networkName(pinned.network) }
      const image = imageOfPin(reason)
      if (image) return { why: 'published', name: image.repository, network: this.#networkName(image.space) }
      return { why: reason.startsWith(UPLOAD_PIN) ? 'uploaded' : 'in use' }
    })
    const partial = index.partial(digest)?.network
    const fetched = new Set([...index.fetchedIn(digest), ...(partial === undefined ? [] : [partial])])
    return [
      ...reasons,
      ...this.#deps.nixStore.published.keysOf(digest).map((key) => this.#publishedAs(key)),
      ...[...fetched].map((network): ContentReason => ({ why: 'fetched', network: this.#networkName(network) })),
    ]
  }

  #publishedAs(key: string): ContentReason {
    const { network, name } = publicationOf(key)
    return { why: 'published', name, network: this.#networkName(network) }
  }

  whatIs(digest: Digest): string | null {
    const { blobs, pins } = this.#deps.content
    const { what } = blobs.index.notes.get(digest)
    if (what !== undefined) return what
    const path = this.#deps.nixStore.pathOf(digest)
    if (path !== undefined) return path
    for (const reason of blobs.index.pins(digest)) {
      if (reason.startsWith(PUBLICATION_PIN)) return publicationOf(reason.slice(PUBLICATION_PIN.length)).name
      const pinned = pins.pinnedFor(reason)
      if (pinned) return pinned.name
      const image = imageOfPin(reason)
      if (image) return image.repository
    }
    return this.#deps.registry.parts.placesOf(digest)[0]?.path ?? null
  }

  #networkName(id: string): string {
    return this.#deps.networks.localName(id)
  }

  /** Resolves a digest, store path, CID or name to blobs, using local data only. */
  async #digestsOf(ref: string, network: string | undefined, signal: AbortSignal): Promise<Digest[]> {
    const { content, catalog } = this.#deps
    if (DIGEST_PATTERN.test(ref)) return [ref]
    const named = content.blobs.index.notes.named(ref)
    if (named.length > 0 && ref.startsWith('/')) return named
    const [pinned] = content.pins.find(ref, network, catalog.catalogs)
    if (pinned) return content.pins.blobsOf(pinned)
    const cid = cidIn(ref)
    if (cid !== undefined) return await this.#partsOf(cid, [], signal)
    try {
      const { body } = catalog.catalogs.resolve(ref, network)
      if (body.type === 'app') return [blobOf(body.cid).digest]
      return await this.#partsOf(body.cid, body.type === 'nix' ? [blobOf(body.signatures).digest] : [], signal)
    } catch (error) {
      if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
      // Nobody publishes it any more, but its name is recorded locally.
      if (named.length > 0) return named
      throw new AgentError('not-found', `no local content is named ${JSON.stringify(ref)}`, {
        next: '`agent content` lists local content; `agent search` lists what peers share. For an image, use `agent image show`.',
      })
    }
  }

  /** All blobs of an artifact whose manifest is stored locally. Fetches nothing. */
  async #partsOf(cid: CID, also: readonly Digest[], signal: AbortSignal): Promise<Digest[]> {
    const { blobs } = this.#deps.content
    const own = [blobOf(cid).digest, ...also]
    const { digest, isManifest } = blobOf(cid)
    if (!isManifest || !blobs.has(digest)) return own
    const digests = await listedBy(blobs, digest, signal)
    for (const one of also) digests.add(one)
    return [...digests]
  }
}

const BY: Record<ContentRequest['sort'], (a: ContentItem, b: ContentItem) => number> = {
  size: (a, b) => b.sizeBytes - a.sizeBytes,
  used: (a, b) => (b.used ?? '').localeCompare(a.used ?? ''),
  served: (a, b) => b.served.bytes - a.served.bytes,
}

/** Lets one blob of a folder stand for all of them. */
function withTotals(item: ContentItem, row: { sizeBytes: number; servedBytes: number } | undefined): ContentItem {
  if (row === undefined || !item.what?.endsWith(FOLDER_MARK)) return item
  return { ...item, sizeBytes: row.sizeBytes, served: { ...item.served, bytes: row.servedBytes } }
}

function timeOf(ms: number | undefined): string | null {
  return ms === undefined ? null : new Date(ms).toISOString()
}
