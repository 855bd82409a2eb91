/**
 * A network's repositories: content pushed here or announced by other nodes. Tags come from the network's records.
 * Manifests and layers are fetched from peers on demand, and layers are streamed as they arrive.
 *
 * A push is acknowledged once it is on disk and its tag is published: bytes first, the record last. Clients do not
 * upload what HEAD confirms, so a push first fetches those parts from peers.
 */

import { createHash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import type { PassThrough } from '../../../engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { OciError } from '../errors.ts'
import { isIndex, type Manifest, readManifest } from '../manifests.ts'
import { algorithmOf, digestHex, type OciDigest, parseDigest, parseTag, type Reference, type Tag } from '../names.ts'
import type { AnnouncedManifest, ImageTag, ImageTags } from '../tags/image-tags.ts'
import type { MovedTo } from '../tags/last-moves.ts'
import { type ImageTerms, notePrivacy, withPrivacy } from '../trust/privacy.ts'
import { type FetchedManifests, opened, type WantedManifest, wholeOf } from './fetched-manifests.ts'
import type { LocalRepositories } from './local-repositories.ts'
import { ImageSearch, ManifestWalk, SEARCH_MS_MAX, SEARCHED_TAGS_MAX } from './manifest-walk.ts'
import { imagePurpose, type Part, type Parts, type Place } from './parts.ts'
import { onLastByte } from './read-hooks.ts'
import { descriptorOf, matching, mergeReferrers, withMirrored } from './referrers.ts'
import type {
  Descriptor,
  Held,
  HeldManifest,
  ManifestPush,
  PushedManifest,
  ReferrerPage,
  ReferrerQuery,
  Repositories,
  RepositoryName,
  TagPage,
} from './repositories.ts'

/** Referrers fetched for one listing, and the time for that. The rest are described from their records. */
const FETCHED_REFERRERS_MAX = 16
const REFERRERS_MS_MAX = 2_000
/** Of a referrer or index that is fetched although no client has named it. Ordinary ones have a few kilobytes. */
const UNASKED_BYTES_MAX = 128 * 1024
/** Layers looked for before a manifest is confirmed. Each may cost a query to peers, and Docker allows no more in an image. */
const CHECKED_LAYERS_MAX = 128
/** How long peers are not believed about a layer that a push had to fetch, and for how many layers. The client tries again well before. */
const DOUBT_MS = 60 * 60_000
const DOUBTED_MAX = 4_096
/** Blobs whose SHA-512 is remembered, and the time to read one from the disk. */
const LONG_HASHES_MAX = 4_096
const HASH_MS_MAX = 60 * 60_000

/** What repositories need from a network. */
export type ImageNetwork = {
  /** In hex. */
  readonly id: string
  readonly tags: ImageTags
  /** Peers that may have a blob, best first. `near` claim to have it; `chosen` publish the repository that the user named. */
  sources(near: Iterable<string>, blob: Digest, signal: AbortSignal, chosen?: readonly string[]): AsyncIterable<string>
  /** Whether one of the repository's `publishers`, or a connected peer, offers the blob to this node right now. */
  isHeld(publishers: readonly string[], blob: Digest, signal: AbortSignal): Promise<boolean>
  /** Makes the blob discoverable by peers that are not connected to this node. */
  provide?(blob: Digest): void
  /** Whether the peer is a member that may push to the repository. */
  mayPush(peerId: string, repository: string): boolean
  /** The connected members that may push to the repository. */
  pushers(repository: string): string[]
  /** Whether all that may pull from or push to the first repository may pull from the other. */
  mayBorrow(repository: string, other: string): boolean
  /** What the network calls a repository of an upstream registry, if this node shares that registry there. */
  mirrorName?(place: Place): string | undefined
  /** Why no member would serve the repository to this node, if none would. */
  pullRefusal(repository: string): string | undefined
  /** Whether any member may receive content of this repository that this node fetched with credentials. */
  sharesPrivate(repository: string): boolean
}

/** `onlyFrom` are the peers that must deliver it, even if it is on disk. */
type Wanted = WantedManifest & { onlyFrom?: string[] }

export type NetworkRepositoriesInit = {
  local: LocalRepositories
  parts: Parts
  fetched: FetchedManifests
  blobs: Pick<BlobStore, 'has' | 'open'>
  fetcher: Pick<BlobFetcher, 'fetch' | 'open'>
  /** Used when there is no space to store a blob. */
  passThrough: Pick<PassThrough, 'open'>
  /** By its id; undefined for one that this node is not in. */
  networkOf: (space: string) => ImageNetwork | undefined
}

export class NetworkRepositories implements Repositories {
  readonly #init: NetworkRepositoriesInit
  /** When a push last lacked each layer, by `layerKey`. If it is still missing, a peer's claim to have it has kept the client from uploading it. */
  readonly #doubted = new BoundedMap<string, number>(DOUBTED_MAX)
  readonly #longHashes = new BoundedMap<Digest, Promise<string>>(LONG_HASHES_MAX)
  readonly #search: ImageSearch

  constructor(init: NetworkRepositoriesInit) {
    this.#init = init
    this.#search = new ImageSearch({ repositories: this, fetched: init.fetched })
  }

  async exists(name: RepositoryName): Promise<boolean> {
    const network = this.#networkOf(name)
    return network.tags.has(calledIn(network, name)) || (await this.#init.local.exists(name))
  }

  async resolve(name: RepositoryName, reference: Reference, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const held = await this.#resolve(name, reference, { evenIfHere: false }, signal)
    if (held === undefined || reference.tag !== undefined) return held
    return { ...held, isAvailable: (until) => this.#hasLayers(name, held, until) }
  }

  /** Whether an image's layers are here or on a peer. A mirror may have only its manifest. An index counts regardless, since pulls need only a part. */
  async #hasLayers(name: RepositoryName, held: HeldManifest, signal: AbortSignal): Promise<boolean> {
    const network = this.#networkOf(name)
    if (isIndex(held.mediaType) || network.tags.isPushed(calledIn(network, name), held.digest)) return true
    const layersOf = ({ blobs }: Manifest) =>
      blobs.flatMap(({ digest, isForeign }) => (isForeign ? [] : digest)).slice(0, CHECKED_LAYERS_MAX)
    for (const digest of await this.#init.fetched.read(name, held, layersOf, signal)) {
      const layer = await this.blob(name, digest, signal)
      if (layer === undefined || (await layer.isAvailable?.(signal)) === false) return false
    }
    return true
  }

  /** With `evenIfHere`, a copy stored for another repository does not count, so the result is part of this one. */
  async #resolve(
    name: RepositoryName,
    reference: Reference,
    { evenIfHere }: { evenIfHere: boolean },
    signal: AbortSignal,
  ): Promise<HeldManifest | undefined> {
    const network = this.#networkOf(name)
    const announced = this.#findRecord(network, name, reference)
    if (reference.tag !== undefined && announced === undefined) return undefined
    const digest = reference.digest ?? parseDigest(announced?.body.digest ?? '')
    if (digest === undefined || network.tags.isDeletedByPusher(calledIn(network, name), digest)) return undefined
    // What was pushed here has all its parts.
    const held = announced?.isOwn
      ? await this.#init.local.resolve(name, { digest })
      : await this.#init.fetched.held(name, { digest, aliases: announced?.body.aliases }, signal)
    // Signatures and other referrers are fetched merely to show an image.
    const isImage = reference.tag !== undefined && !/^sha\d+-/.test(reference.tag)
    // Only the owner decides who was of use. Others could push the real publishers off that list.
    const noteUse = () => {
      if (announced && !announced.isOwn && isImage && !name.isForAnyone && !name.isForApp)
        network.tags.noteUse(announced)
    }
    if (held) {
      noteUse()
      return held
    }
    const wanted: Wanted | undefined = announced
      ? { ...announced.body, digest, blob: hexOf(announced.body.blob) }
      : await this.#unannounced(name, digest, signal)
    if (wanted === undefined) return undefined
    const near = network.tags.holders(calledIn(network, name), digest)
    const mayReuse = !wanted.onlyFrom && (wanted.isUnlisted || this.#isInEquallyOpen(name, wanted.blob))
    const chosen = announced ? [announced.peerId] : ownerOf(network, name)
    try {
      const got = await this.#withPrivacy(name, (terms) => {
        const from = {
          ...terms,
          sources: wanted.onlyFrom ?? network.sources(near, wanted.blob, signal, chosen),
          evenIfHere: evenIfHere || !mayReuse,
        }
        return this.#init.fetched.fetch(name, evenIfHere ? { ...wanted, isUnlisted: false } : wanted, from, signal)
      })
      noteUse()
      return got
    } catch (error) {
      signal.throwIfAborted()
      // A manifest that nobody announces or holds simply does not exist.
      if (!(error instanceof AgentError) || error.code !== 'not-found') throw error
      if (announced === undefined) return undefined
      const refusal = network.pullRefusal(name.path)
      throw refusal === undefined ? error : new OciError('DENIED', `this machine may not pull ${name.text}: ${refusal}`)
    }
  }

  /** What to fetch for a digest that none of the repository's records announces; undefined if peers must not be asked. */
  async #unannounced(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<Wanted | undefined> {
    const { parts } = this.#init
    const network = this.#networkOf(name)
    const { tags } = network
    const called = tags.callOf(name.path)
    const blob = algorithmOf(digest) === 'sha256' ? digestHex(digest) : parts.find(name, digest)?.blob
    if (blob === undefined) return undefined
    if (parts.find(name, digest) !== undefined || tags.wasTagged(called, digest)) return { digest, blob }
    const isElsewhere =
      tags.isElsewhere(called, digest) ||
      parts.placesOf(blob).some(({ space, path }) => space !== name.space || path !== name.path)
    if (isElsewhere && (await this.#isInIndex(name, digest, signal))) return { digest, blob }
    // Knowing a private image's hash must not let an unprivileged user fetch it through this node.
    if (name.isForAnyone) return undefined
    if (!isElsewhere) return { digest, blob, isUnlisted: true }
    // Anyone can copy a manifest elsewhere. Those who may push here say whether it is here too, by serving it for this repository.
    const onlyFrom = network.pushers(name.path)
    return onlyFrom.length === 0 ? undefined : { digest, blob, isUnlisted: true, onlyFrom }
  }

  #withPrivacy<T>(name: RepositoryName, fetch: (terms: ImageTerms) => Promise<T>): Promise<T> {
    return withPrivacy(this.#init.parts, { name, repository: name.path, network: this.#networkOf(name) }, fetch)
  }

  async blob(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<Held | undefined> {
    const { local, parts } = this.#init
    const held = await local.blob(name, digest)
    if (held) return held
    const part = parts.find(name, digest) ?? (await this.#searchBlob(name, digest, signal))
    signal.throwIfAborted()
    if (part?.blob === undefined) return undefined
    const { blob, sizeBytes } = part
    if (this.#mayUseCopy(name, digest, blob)) {
      local.addBlob(name, blob, false)
      return await local.blob(name, digest)
    }
    const network = this.#networkOf(name)
    const isAvailable = async (until: AbortSignal) =>
      !this.#isDoubted(name, digest) &&
      (await network.isHeld(network.tags.publishers(calledIn(network, name)), blob, until))
    if (part.isDisputed) {
      // Only the blob itself shows which manifest is right about its size.
      await this.#fetchBlob(name, digest, { isPushed: false }, signal).catch(ignoreNotFound)
      return await local.blob(name, digest)
    }
    const open = (until: AbortSignal) =>
      this.#withPrivacy(name, (terms) => this.#open(name, { ...part, blob }, terms, until))
    return { digest, sizeBytes, isAvailable, isClaimed: true, open }
  }

  #isDoubted(name: RepositoryName, digest: OciDigest): boolean {
    const sinceMs = this.#doubted.get(layerKey(name, digest))
    return sinceMs !== undefined && performance.now() - sinceMs < DOUBT_MS
  }

  /** Whether `blob` can serve it without peers. */
  async isHere(name: RepositoryName, digest: OciDigest): Promise<boolean> {
    const { local } = this.#init
    const blob = local.blobNamed(digest)
    return blob !== undefined && ((await local.blob(name, digest)) !== undefined || this.#isInEquallyOpen(name, blob))
  }

  /** The pusher chose the digest, and its code may get to read the blob. So whoever asks, peers must supply one that is here for other readers. */
  #mayUseCopy(name: RepositoryName, digest: OciDigest, blob: Digest): boolean {
    return algorithmOf(digest) === 'sha256' && this.#init.blobs.has(blob) && this.#isInEquallyOpen(name, blob)
  }

  /** Whether a repository with no fewer readers has the blob, as with a shared base layer. Then a false reference to it exposes nothing. */
  #isInEquallyOpen(name: RepositoryName, blob: Digest): boolean {
    const { parts } = this.#init
    const places = parts.placesOf(blob)
    if (places.some((one) => parts.isPrivate(one))) return false
    const network = this.#networkOf(name)
    return places.some((place) => {
      const other = place.space === name.space ? place.path : network.mirrorName?.(place)
      return !place.isExpected && other !== undefined && network.mayBorrow(name.path, other)
    })
  }

  async tags(name: RepositoryName, { n, last }: { n: number; last: string | undefined }): Promise<TagPage | undefined> {
    const network = this.#networkOf(name)
    const all = network.tags.tags(calledIn(network, name), last, n + 1)
    if (all.length === 0 && !(await this.exists(name))) return undefined
    return { tags: all.slice(0, n).flatMap((tag) => parseTag(tag) ?? []), hasMore: all.length > n }
  }

  async referrers(
    name: RepositoryName,
    digest: OciDigest,
    query: ReferrerQuery,
    signal: AbortSignal,
  ): Promise<ReferrerPage> {
    const network = this.#networkOf(name)
    const called = calledIn(network, name)
    const all = await network.tags.referrers(called, digest, signal)
    // Any local user can have upstream's referrers announced, so they come last. Hiding them would lose those that a pushing client has skipped.
    const { pushed = [], mirrored = [] } = Object.groupBy(all, ({ body }) =>
      !body.upstream || network.tags.isPushed(called, body.digest) ? 'pushed' : 'mirrored',
    )
    const pageOf = async (referrers: readonly ImageTag[], last: string | undefined) => {
      // The copies here only add annotations. One whose pusher has been revoked must not stay listed.
      const among = new Set(referrers.map(({ body }) => body.digest))
      const page = await this.#init.local.referrers(name, digest, { ...query, last, among })
      const announced = matching(referrers.map(descriptorOf), { ...query, last })
      return mergeReferrers(page, announced, (one) => network.tags.isDeleted(called, one))
    }
    const isPastPushed = mirrored.some(({ body }) => body.digest === query.last)
    const [first, rest] = isPastPushed ? [mirrored, []] : [pushed, mirrored]
    if (query.withAllAnnotations) {
      const announced = [
        ...matching(first.map(descriptorOf), query),
        ...matching(rest.map(descriptorOf), { ...query, last: undefined }),
      ]
      await this.#fetchReferrers({ ...name, isUnasked: true }, announced, signal)
    }
    const page = await pageOf(first, query.last)
    return page.hasMore || rest.length === 0 ? page : withMirrored(page, await pageOf(rest, undefined))
  }

  async putManifest(name: RepositoryName, push: ManifestPush, signal: AbortSignal): Promise<PushedManifest> {
    const network = this.#networkOf(name)
    const { local } = this.#init
    await this.#fetchParts(name, readManifest(push.bytes, push.mediaType), new ManifestWalk(), signal)
    const pushed = await local.putManifest(name, push, signal)
    const held = await local.resolve(name, { digest: pushed.digest })
    if (held === undefined) throw new AgentError('failed', `the manifest ${pushed.digest} was removed during the push`)
    const announced = await this.#describe(name, held, signal)
    if (network.tags.isDeleted(calledIn(network, name), pushed.digest)) network.tags.addManifest(name.path, announced)
    else if (push.tags.length === 0) announceUntagged(network, name, announced)
    for (const tag of push.tags) network.tags.move(name.path, tag, announced)
    network.provide?.(hexOf(announced.blob))
    return pushed
  }

  /** Pushes a manifest that members have, although no record may announce it any longer. */
  async adopt(name: RepositoryName, tag: Tag, manifest: MovedTo, signal: AbortSignal): Promise<void> {
    const { fetched, parts } = this.#init
    const network = this.#networkOf(name)
    if (manifest.isPrivate) parts.markPrivate(name)
    const aliases = manifest.aliases.map(({ digest, blob }) => ({ digest, blob: fromHex(blob) }))
    const wanted = { ...manifest, digest: manifest.digest as OciDigest, aliases }
    const sources = () => network.sources([], wanted.blob, signal)
    const held =
      (await fetched.held(name, wanted, signal)) ??
      (await this.#withPrivacy(name, (terms) =>
        fetched.fetch(name, wanted, { ...terms, sources: sources(), evenIfHere: true }, signal),
      ))
    const bytes = await wholeOf(await held.open(signal), held.sizeBytes, signal)
    await this.putManifest(name, { digest: held.digest, tags: [tag], bytes, mediaType: held.mediaType }, signal)
  }

  async deleteTag(name: RepositoryName, tag: Tag): Promise<boolean> {
    const wasAnnounced = this.#networkOf(name).tags.remove(name.path, tag)
    const wasHere = await this.#init.local.deleteTag(name, tag)
    return wasAnnounced || wasHere
  }

  /** Deletes the manifest and its tags on every node. Its layers stay on this node only, where the client may reuse or delete them. */
  async deleteManifest(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<boolean> {
    const network = this.#networkOf(name)
    const called = calledIn(network, name)
    if (network.tags.isDeletedByPusher(called, digest)) return false
    const isAnnounced = this.#findRecord(network, name, { digest }) !== undefined
    if (!isAnnounced && (await this.resolve(name, { digest }, signal)) === undefined) return false
    try {
      network.tags.removeManifest(name.path, digest)
    } finally {
      // Even if there is no room for the record, which the client is told.
      await this.#dropManifest(name, digest)
    }
    return true
  }

  /** Called when a record changes. Drops the local tag or manifest if another node deleted it. */
  async settle(name: RepositoryName, { tag, digest }: Reference): Promise<void> {
    const { local, networkOf } = this.#init
    const network = networkOf(name.space)
    if (network === undefined) return
    const called = calledIn(network, name)
    if (tag !== undefined && network.tags.settle(called, tag)) await local.deleteTag(name, tag)
    if (digest === undefined || !(local.has(name) || network.tags.announces(digest))) return
    if (!network.tags.settleManifest(called, digest) || !network.tags.isDeletedByPusher(called, digest)) return
    local.deleteBlobs(name, await this.#dropManifest(name, digest))
  }

  /** Refuses a blob that a manifest uses: other nodes may have copies, and the next pull would bring it back. */
  async deleteBlob(name: RepositoryName, digest: OciDigest): Promise<boolean> {
    const { local } = this.#init
    const manifest = local.manifestUsing(name, digest)
    if (manifest === undefined) return await local.deleteBlob(name, digest)
    throw new OciError('UNSUPPORTED', `${name.text}@${manifest} uses this blob: delete that manifest first`)
  }

  async mount(name: RepositoryName, digest: OciDigest, from: RepositoryName | undefined): Promise<boolean> {
    return await this.#init.local.mount(name, digest, from)
  }

  /** Drops the local copy of a manifest, and returns the blobs that only it used, which are no longer fetched from peers. */
  async #dropManifest(name: RepositoryName, digest: OciDigest): Promise<OciDigest[]> {
    const { local, parts } = this.#init
    const unused = local.blobsOnlyOf(name, digest)
    parts.drop(name, unused)
    await local.deleteManifest(name, digest)
    return unused
  }

  async #fetchReferrers(name: RepositoryName, announced: readonly Descriptor[], signal: AbortSignal): Promise<void> {
    const missing: OciDigest[] = []
    for (const { digest } of announced.filter(({ size }) => size <= UNASKED_BYTES_MAX))
      if (missing.length < FETCHED_REFERRERS_MAX && !(await this.#init.local.resolve(name, { digest })))
        missing.push(digest)
    const limited = withTimeout(REFERRERS_MS_MAX, signal)
    await Promise.allSettled(missing.map((digest) => this.#resolve(name, { digest }, { evenIfHere: true }, limited)))
    signal.throwIfAborted()
  }

  /** Looks for a blob in the images that other nodes have tagged. A client that has cached a manifest asks only for its layers. */
  async #searchBlob(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<Part | undefined> {
    const network = this.#networkOf(name)
    const images = network.tags.newest(calledIn(network, name), SEARCHED_TAGS_MAX).filter(({ isOwn }) => !isOwn)
    if (images.length === 0) return undefined
    // Most unknown blobs are the new layers of a push, which no peer has.
    if (algorithmOf(digest) === 'sha256' && !(await network.isHeld(ownerOf(network, name), digestHex(digest), signal)))
      return undefined
    return await this.#search.until(name, images, () => this.#init.parts.find(name, digest), signal)
  }

  /** Whether one of the repository's indexes names the manifest. */
  async #isInIndex(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<boolean> {
    const { parts } = this.#init
    const { tags } = this.#networkOf(name)
    const called = tags.callOf(name.path)
    const indexes = tags
      .newest(called, SEARCHED_TAGS_MAX)
      .filter(({ body }) => isIndex(body.mediaType) && body.sizeBytes <= UNASKED_BYTES_MAX)
    const limited = withTimeout(SEARCH_MS_MAX, signal)
    // Fetching an index records its entries.
    await Promise.allSettled(
      indexes.map(({ body }) => this.resolve(name, { digest: body.digest as OciDigest }, limited)),
    )
    signal.throwIfAborted()
    return parts.find(name, digest) !== undefined
  }

  /**
   * Fetches the parts of a pushed manifest that the repository has only on other nodes, and returns whether any were
   * missing. Peers must supply even those that are on disk for other readers, or naming a digest would be a way to publish a private blob.
   * Whatever stays missing is left for LocalRepositories to report.
   */
  async #fetchParts(
    name: RepositoryName,
    manifest: Manifest,
    walk: ManifestWalk,
    signal: AbortSignal,
  ): Promise<boolean> {
    const { local } = this.#init
    const missing = new Set<OciDigest>()
    for (const { digest, isForeign } of manifest.blobs)
      if (!isForeign && !(await local.blob(name, digest))) missing.add(digest)
    // All of them first, since a peer can stall or fail the fetch of one.
    for (const digest of missing) this.#doubted.set(layerKey(name, digest), performance.now())
    for (const digest of missing) await this.#fetchBlob(name, digest, { isPushed: true }, signal).catch(ignoreNotFound)
    let wasIncomplete = missing.size > 0
    for (const { digest } of manifest.manifests) {
      if (!walk.isNew(digest)) continue
      wasIncomplete ||= (await local.resolve(name, { digest })) === undefined
      const child = await this.#resolve(name, { digest }, { evenIfHere: true }, signal).catch(ignoreNotFound)
      if (child === undefined) break
      const read = await walk.read(child, signal)
      if (read === undefined)
        throw new OciError('MANIFEST_INVALID', 'the index includes too many manifests, or too large ones')
      if (await this.#fetchParts(name, read.manifest, walk, signal))
        await local.putManifest(name, { digest, tags: [], bytes: read.bytes, mediaType: child.mediaType }, signal)
    }
    return wasIncomplete
  }

  /** Adds a blob to the repository, provided that one of its manifests references it. */
  async #fetchBlob(
    name: RepositoryName,
    digest: OciDigest,
    { isPushed }: { isPushed: boolean },
    signal: AbortSignal,
  ): Promise<void> {
    const { local, parts, fetcher } = this.#init
    const found = parts.find(name, digest)
    if (found?.blob === undefined) return
    const part = { ...found, blob: found.blob }
    if (this.#mayUseCopy(name, digest, part.blob)) return local.addBlob(name, part.blob, isPushed)
    await this.#withPrivacy(name, async (terms) => {
      local.expectBlob(name, part.blob)
      const options = this.#fetchOptions(name, part, terms, signal)
      if (algorithmOf(digest) === 'sha256') await fetcher.fetch(part.blob, options)
      else await (await this.#openLong(part, options)).close?.()
    })
    local.addBlob(name, part.blob, isPushed)
  }

  #fetchOptions(
    name: RepositoryName,
    { blob, sizeBytes, isDisputed }: Part & { blob: Digest },
    terms: ImageTerms,
    signal: AbortSignal,
  ): FetchOptions {
    const network = this.#networkOf(name)
    const publishers = network.tags.publishers(calledIn(network, name))
    return {
      ...terms,
      purpose: imagePurpose(name.path),
      sources: network.sources([], blob, signal, publishers),
      signal,
      ...(isDisputed ? { sizeBytesMax: sizeBytes } : { sizeBytes }),
      evenIfHere: true,
    }
  }

  /** Opens one of the repository's blobs for reading while it is fetched. */
  async #open(
    name: RepositoryName,
    part: Part & { blob: Digest },
    terms: ImageTerms,
    signal: AbortSignal,
  ): Promise<BlobSource> {
    const { local, parts, fetcher, passThrough } = this.#init
    const { blob, digest } = part
    const options = () => this.#fetchOptions(name, part, terms, signal)
    // Its image may have been deleted during the read.
    const given = (source: BlobSource) =>
      onLastByte(source, () => parts.find(name, digest) && local.addBlob(name, blob, false))
    local.expectBlob(name, blob)
    if (algorithmOf(digest) === 'sha512') return given(await this.#openLong(part, options()))
    try {
      return given(await fetcher.open(blob, options()))
    } catch (error) {
      signal.throwIfAborted()
      if (!(error instanceof AgentError) || error.code !== 'limit') throw error
      return given(await passThrough.open(blob, options()))
    }
  }

  /** Verifies the blob's SHA-512, which until now is only the pusher's claim. */
  async #openLong({ digest, blob }: Part & { blob: Digest }, options: FetchOptions): Promise<BlobSource> {
    const { local, fetcher, blobs } = this.#init
    await fetcher.fetch(blob, options)
    if ((await untilAborted(this.#longHashOf(blob), options.signal)) !== digestHex(digest))
      throw new AgentError('corrupt', `what is announced to be ${digest} is something else`)
    local.nameBlob(digest, blob)
    return await opened(blobs, blob, options.signal)
  }

  /** Remembered, or each request under a false name would hash the blob again. */
  #longHashOf(blob: Digest): Promise<string> {
    const hash = this.#longHashes.get(blob) ?? sha512Of(this.#init.blobs, blob)
    this.#longHashes.set(blob, hash)
    hash.catch(() => this.#longHashes.delete(blob))
    return hash
  }

  async #describe(name: RepositoryName, held: HeldManifest, signal: AbortSignal): Promise<AnnouncedManifest> {
    const { local, fetched, parts } = this.#init
    const { longDigests, ...facts } = await fetched.facts(name, held, signal)
    const manifest = announcementOf(held, local.blobNamed(held.digest), facts, longDigests, (one) =>
      local.blobNamed(one),
    )
    const isPrivate = notePrivacy(parts, { name, repository: name.path, network: this.#networkOf(name) })
    // Every member can read the record, so it omits a private image's labels.
    return isPrivate ? { ...manifest, private: true, labels: {} } : manifest
  }

  #findRecord(network: ImageNetwork, name: RepositoryName, { tag, digest }: Reference): ImageTag | undefined {
    if (tag !== undefined) return network.tags.get(calledIn(network, name), tag)
    return network.tags.announcement(calledIn(network, name), digest)
  }

  #networkOf({ space, text }: RepositoryName): ImageNetwork {
    const network = this.#init.networkOf(space)
    if (network) return network
    throw new AgentError('not-found', `the network of ${text} is not running on this node`, {
      next: 'Run `agent status` to see why.',
    })
  }
}

/** The announcement for a local manifest. */
export function announcementOf(
  { digest, sizeBytes, mediaType }: HeldManifest,
  blob: Digest | undefined,
  facts: Pick<AnnouncedManifest, 'platforms' | 'labels' | 'imageBytes' | 'artifactType' | 'subject'>,
  longDigests: readonly OciDigest[],
  blobNamed: (digest: OciDigest) => Digest | undefined,
): AnnouncedManifest {
  const aliases = longDigests.flatMap((one) => {
    const named = blobNamed(one)
    return named === undefined ? [] : [{ digest: one, blob: fromHex(named) }]
  })
  const { platforms, labels, imageBytes, artifactType, subject } = facts
  return {
    digest,
    blob: fromHex(blob ?? ''),
    sizeBytes,
    mediaType,
    imageBytes,
    platforms,
    labels,
    ...(artifactType !== undefined && { artifactType }),
    ...(subject !== undefined && { subject }),
    ...(aliases.length > 0 && { aliases }),
  }
}

/** In the open network a repository without a publisher is this node's own. */
function calledIn({ tags }: ImageNetwork, { path }: RepositoryName): string {
  return tags.callOf(path)
}

/** The publisher whose peer id is part of the repository's name. Only the open network has those. */
function ownerOf(network: ImageNetwork, name: RepositoryName): string[] {
  return name.space === OPEN_NETWORK_ID ? network.tags.publishers(calledIn(network, name)) : []
}

/** Tells other nodes which repository has the manifest. The record is renewed only if they cannot find the manifest by hash alone. */
function announceUntagged({ tags }: ImageNetwork, { path }: RepositoryName, manifest: AnnouncedManifest): void {
  const { digest, subject, aliases } = manifest
  const isFoundByHash = subject === undefined && aliases === undefined && !digest.startsWith('sha512:')
  if (isFoundByHash) tags.mentionManifest(path, manifest)
  const called = tags.callOf(path)
  const seemsElsewhere = tags.announcement(called, digest) === undefined && tags.isElsewhere(called, digest)
  if (!isFoundByHash || seemsElsewhere) tags.addManifest(path, manifest)
}

/** In hex. It goes on when the client has gone, or a client could have it started again and again. */
async function sha512Of(blobs: Pick<BlobStore, 'open'>, blob: Digest): Promise<string> {
  const signal = withTimeout(HASH_MS_MAX)
  const source = await opened(blobs, blob, signal)
  try {
    const hasher = createHash('sha512')
    for await (const chunk of source.read(0, source.sizeBytes, signal)) hasher.update(chunk)
    return hasher.digest('hex')
  } finally {
    await source.close?.()
  }
}

function layerKey({ space, path }: RepositoryName, digest: OciDigest): string {
  return `${space}/${path}@${digest}`
}

function ignoreNotFound(error: unknown): undefined {
  if (error instanceof AgentError && error.code === 'not-found') return undefined
  throw error
}
