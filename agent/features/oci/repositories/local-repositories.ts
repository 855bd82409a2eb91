/**
 * This node's repositories: pushed content and cached content.
 *
 * Everything reachable from a tag (its manifest, child manifests, configs, layers and referrers) is pinned and served
 * to the peers of the repository's network. Untagged pushed content is pinned and served for a day, since the rest of the push may
 * still arrive. After that, or once its tag has moved, content is evictable but remains available by digest.
 * What has lost its tag is still served to peers, like a cached copy.
 *
 * A referrer, such as a signature, may be the only copy for an image that is tagged on another node. It then stands alone:
 * it stays pinned until it or its subject is deleted.
 *
 * A push is durable when it resolves: the bytes are written first, then its rows and pins in one transaction.
 */

import { hash, randomUUID } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../../base/error.ts'
import { every } from '../../../base/loop.ts'
import { type BlobSource, type BlobStore, TEMPORARY_PIN } from '../../../engine/content/content.ts'
import { freshPin, imageKey, OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { type Database, durably, transaction } from '../../../engine/state/database.ts'
import { OciError } from '../errors.ts'
import { type Manifest, readManifest } from '../manifests.ts'
import { algorithmOf, type OciDigest, ofSha256, ofSha512, type Reference, type Tag } from '../names.ts'
import { prefixOf } from '../upstream/spaces.ts'
import { CachedRows } from './cached-rows.ts'
import type { Place } from './parts.ts'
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
import { type ManifestRow, RepositoryRows } from './repository-rows.ts'

/** Grace period for untagged content: the rest of its push may take as long as an upload. */
const FRESH_MS_MAX = 24 * 60 * 60_000
/** Expired content is swept at this interval and at startup. */
const SWEEP_MS = 60 * 60_000
/** Nesting limit for indexes. Real ones have at most two levels, and each level is walked whenever a tag moves. */
const DEPTH_MAX = 4
/** Size limit of a referrers page; each entry may have 4 MiB of annotations. */
const REFERRERS_BYTES_MAX = 4 * 1024 * 1024
const REFERRERS_MAX = 1_000
/** A fetched referrer with more is listed without its annotations: a large row slows every lookup in its table. */
const ANNOTATION_BYTES_MAX = { usual: 64 * 1024, fromStrangers: 4 * 1024 }
/** Missing references listed in an error. */
const MISSING_MAX = 20

export type RepositoryBlobs = Pick<BlobStore, 'has' | 'sizeOf' | 'open' | 'write' | 'pin' | 'unpin' | 'networksOf'> & {
  readonly index: { unpinAll(reason: string): void; dropFetched(digest: Digest, network: string): void }
  evict(blob: { digest: Digest; sizeBytes: number; partialOf: undefined }): boolean
}

/** What the repositories need from their networks. */
type Peers = {
  /** Whether a tag that another node has set points to the manifest. */
  haveTagged(place: Place, digest: OciDigest): boolean
  /** Serves the blob without a pin, under the grants of its repositories. */
  keepServing(blob: Digest, network: string): void
  /** Whether the blob is kept there as a file or for a mirror, which no image's deletion ends. */
  isKept(blob: Digest, network: string): boolean
}

type Init = {
  db: Database
  blobs: RepositoryBlobs
  peers?: Peers
  isPrivate?: (place: Place) => boolean
  now?: () => number
}

export class LocalRepositories implements Repositories, Disposable {
  readonly #db: Database
  readonly #blobs: RepositoryBlobs
  readonly #rows: RepositoryRows
  readonly #cached: CachedRows
  readonly #peers: Peers | undefined
  readonly #now: () => number
  readonly #sweeping: Disposable

  constructor({ db, blobs, peers, isPrivate = () => false, now = Date.now }: Init) {
    this.#db = db
    this.#blobs = blobs
    this.#rows = new RepositoryRows(db)
    this.#cached = new CachedRows(db, isPrivate)
    this.#peers = peers
    this.#now = now
    this.sweep()
    this.#sweeping = every(SWEEP_MS, () => this.sweep())
  }

  async exists(name: RepositoryName): Promise<boolean> {
    return this.has(name)
  }

  has({ space, path }: RepositoryName): boolean {
    return this.#rows.find(space, path) !== undefined
  }

  async resolve(name: RepositoryName, reference: Reference): Promise<HeldManifest | undefined> {
    const found = this.#find(name, reference)
    if (found === undefined || !this.#blobs.has(found.row.blob)) return undefined
    this.#cached.notePull(name)
    const { digest, row } = found
    const { blob, sizeBytes, mediaType } = row
    return { digest, sizeBytes, mediaType, open: (reader) => this.#open(blob, reader) }
  }

  async blob({ space, path }: RepositoryName, digest: OciDigest): Promise<Held | undefined> {
    const repository = this.#rows.find(space, path)
    const blob = this.#rows.blobNamed(digest)
    if (repository === undefined || blob === undefined || !this.#rows.hasBlob(repository, blob)) return undefined
    const sizeBytes = this.#blobs.sizeOf(blob)
    return sizeBytes === undefined ? undefined : { digest, sizeBytes, open: (reader) => this.#open(blob, reader) }
  }

  async tags(
    { space, path }: RepositoryName,
    { n, last }: { n: number; last: string | undefined },
  ): Promise<TagPage | undefined> {
    const repository = this.#rows.find(space, path)
    if (repository === undefined) return undefined
    const found = this.#rows.tags(repository, last ?? '', n + 1)
    return { tags: found.slice(0, n), hasMore: found.length > n }
  }

  async referrers(
    { space, path }: RepositoryName,
    digest: OciDigest,
    { artifactType, last, among }: ReferrerQuery & { among?: ReadonlySet<string> },
  ): Promise<ReferrerPage> {
    const repository = this.#rows.find(space, path)
    const descriptors: Descriptor[] = []
    let bytes = 0
    if (repository === undefined) return { descriptors, hasMore: false }
    for (const one of this.#rows.referrers(repository, digest, artifactType, last ?? '')) {
      if (among?.has(one.digest) === false) continue
      bytes += JSON.stringify(one).length
      if (descriptors.length > 0 && (bytes > REFERRERS_BYTES_MAX || descriptors.length >= REFERRERS_MAX))
        return { descriptors, hasMore: true }
      descriptors.push(one)
    }
    return { descriptors, hasMore: false }
  }

  async putManifest(name: RepositoryName, push: ManifestPush, signal: AbortSignal): Promise<PushedManifest> {
    const manifest = readManifest(push.bytes, push.mediaType)
    this.#refuseMissing(name, manifest)
    this.#refuseWrongSizes(manifest)
    return await this.#put(name, manifest, push, signal, () => this.#refuseMissing(name, manifest))
  }

  /** Stores a manifest from a peer or upstream registry. Its references may be missing. Unless tagged, it is evictable. */
  async adoptManifest(
    name: RepositoryName,
    fetched: ManifestPush & { isHearsay?: boolean },
    signal: AbortSignal,
  ): Promise<PushedManifest> {
    const manifest = readManifest(fetched.bytes, fetched.mediaType)
    const bytes = Buffer.byteLength(JSON.stringify(manifest.annotations ?? {}))
    const bytesMax = ANNOTATION_BYTES_MAX[name.space === OPEN_NETWORK_ID ? 'fromStrangers' : 'usual']
    const annotations = bytes > bytesMax ? undefined : manifest.annotations
    const references = manifest.blobs.length + manifest.manifests.length
    this.#cached.makeRoom(name.space, { references, annotationBytes: annotations ? bytes : 0 })
    const subject = fetched.isHearsay ? undefined : manifest.subject
    const adopted = await this.#put(name, { ...manifest, annotations, subject }, fetched, signal, undefined)
    this.#cached.notePull(name)
    return adopted
  }

  /**
   * Adds a stored blob to the repository. A pushed blob stays pinned until its manifest arrives.
   * @param also runs in the same transaction
   */
  addBlob({ space, path }: RepositoryName, blob: Digest, isPushed: boolean, also: () => void = () => {}): void {
    if (!isPushed) this.#cached.makeRoom(space)
    transaction(this.#db, () => {
      this.#rows.putBlob(this.#rows.findOrMake(space, path), blob, isPushed ? this.#now() : undefined)
      if (isPushed) this.#blobs.pin(blob, freshPin(space, path))
      also()
    })
  }

  /**
   * Notes that a blob is being fetched for one of this repository's manifests. Anyone can reference any digest, so the blob is not in
   * the repository until `addBlob`, even if it is on disk. Until then the row only determines which grants cover the arriving pieces.
   */
  expectBlob({ space, path }: RepositoryName, blob: Digest): void {
    this.#cached.makeRoom(space)
    transaction(this.#db, () => this.#rows.expectBlob(this.#rows.findOrMake(space, path), blob))
  }

  /** Records a blob's verified SHA-512. */
  nameBlob(digest: OciDigest, blob: Digest): void {
    this.#rows.name(digest, blob)
  }

  /** Resolves a client's digest to a local blob in any repository. */
  blobNamed(digest: OciDigest): Digest | undefined {
    const blob = this.#rows.blobNamed(digest)
    return blob !== undefined && this.#blobs.has(blob) ? blob : undefined
  }

  async mount(name: RepositoryName, digest: OciDigest, from: RepositoryName | undefined): Promise<boolean> {
    const blob = this.blobNamed(digest)
    if (blob === undefined) return false
    if (from === undefined) {
      if (!this.#rows.isBlobInSpace(name.space, blob)) return false
    } else {
      const source = this.#rows.find(from.space, from.path)
      if (source === undefined || !this.#rows.hasBlob(source, blob)) return false
    }
    this.addBlob(name, blob, true)
    return true
  }

  async deleteTag({ space, path }: RepositoryName, tag: Tag): Promise<boolean> {
    const repository = this.#rows.find(space, path)
    if (repository === undefined) return false
    return durably(this.#db, () => {
      const isDeleted = this.#rows.dropTag(repository, tag)
      if (isDeleted) this.#unpinUntagged(repository, { space, path }, 'untagged')
      return isDeleted
    })
  }

  async deleteManifest({ space, path }: RepositoryName, digest: OciDigest): Promise<boolean> {
    this.#releaseReferrers({ space, path }, digest)
    const found = this.#find({ space, path }, { digest })
    if (found === undefined) return false
    const { repository, row } = found
    durably(this.#db, () => {
      this.#blobs.index.unpinAll(imageKey(space, path, ofSha256(row.blob)))
      this.#blobs.unpin(row.blob, freshPin(space, path))
      const layers = this.#layersOf(repository, row.blob)
      this.#rows.dropManifest(repository, row.blob)
      for (const layer of layers) if (!this.#rows.isUsedInSpace(space, layer)) this.#dropFetched(space, layer)
      this.#stopServing(space, row.blob)
      this.#unpinUntagged(repository, { space, path }, 'deleted')
    })
    this.#dropUnneeded(space, row.blob)
    return true
  }

  async deleteBlob(name: RepositoryName, digest: OciDigest): Promise<boolean> {
    return this.deleteBlobs(name, [digest])
  }

  /** With one write to the disk. False if the repository has none of them. */
  deleteBlobs({ space, path }: Place, digests: readonly OciDigest[]): boolean {
    const repository = this.#rows.find(space, path)
    if (repository === undefined) return false
    const blobs = digests
      .flatMap((digest) => this.#rows.blobNamed(digest) ?? [])
      .filter((blob) => this.#rows.hasBlob(repository, blob))
    if (blobs.length === 0) return false
    durably(this.#db, () => {
      for (const blob of blobs) {
        this.#rows.dropBlob(repository, blob)
        this.#stopServing(space, blob)
        this.#blobs.unpin(blob, freshPin(space, path))
      }
    })
    for (const blob of blobs) this.#dropUnneeded(space, blob)
    return true
  }

  /** A stored manifest of the repository that references the blob. */
  manifestUsing({ space, path }: RepositoryName, digest: OciDigest): OciDigest | undefined {
    const repository = this.#rows.find(space, path)
    const blob = this.#rows.blobNamed(digest)
    if (repository === undefined || blob === undefined) return undefined
    const parent = this.#rows.parents(repository, blob).find((one) => this.#blobs.has(one))
    return parent === undefined ? undefined : this.#rows.manifest(repository, parent)?.digest
  }

  /** The blobs that the repository needs only for this manifest. */
  blobsOnlyOf(name: RepositoryName, digest: OciDigest): OciDigest[] {
    const found = this.#find(name, { digest })
    return found === undefined ? [] : this.#rows.ownBlobs(found.repository, found.row.blob).map(ofSha256)
  }

  /** The space's repositories that contain a manifest. */
  pathsIn(space: string): string[] {
    return this.#rows.withManifests(space)
  }

  /** A manifest's tags, for display. */
  tagsOf({ space, path }: RepositoryName, digest: OciDigest): Tag[] {
    const found = this.#find({ space, path }, { digest })
    return found === undefined ? [] : this.#rows.tagsOf(found.repository, found.row.blob)
  }

  /** Deletes the content that was stored only for a network that this node has left. */
  forgetSpace(space: string): void {
    const blobs = this.#rows.blobsIn(space)
    transaction(this.#db, () => {
      for (const { id, path } of this.#rows.inSpace(space)) {
        for (const blob of this.#rows.kept(id)) this.#blobs.index.unpinAll(imageKey(space, path, ofSha256(blob)))
        this.#blobs.index.unpinAll(freshPin(space, path))
      }
      this.#rows.forgetSpace(space)
    })
    for (const blob of blobs) this.#dropUnneeded(space, blob)
  }

  /** Unpins pushed content that is still untagged after a day. */
  sweep(): void {
    const old = this.#rows.freshBefore(this.#now() - FRESH_MS_MAX)
    if (old.length === 0) return
    transaction(this.#db, () => {
      for (const { space, path, repository, blob } of old) {
        // Earlier versions gave standalone referrers only the grace period.
        if (this.#rows.setStandalone(repository, blob)) this.#keep(repository, { space, path }, blob)
        this.#blobs.unpin(blob, freshPin(space, path))
        this.#rows.settle(repository, blob)
      }
    })
  }

  [Symbol.dispose](): void {
    this.#sweeping[Symbol.dispose]()
  }

  #find(
    { space, path }: Pick<RepositoryName, 'space' | 'path'>,
    { tag, digest: asked }: Reference,
  ): { repository: number; digest: OciDigest; row: ManifestRow } | undefined {
    const repository = this.#rows.find(space, path)
    if (repository === undefined) return undefined
    const tagged = tag === undefined ? undefined : this.#rows.tag(repository, tag)
    const digest = asked ?? tagged?.digest
    const blob = tagged?.blob ?? (asked && this.#rows.blobNamed(asked))
    const row = blob && this.#rows.manifest(repository, blob)
    return digest && row ? { repository, digest, row } : undefined
  }

  async #open(blob: Digest, reader: AbortSignal): Promise<BlobSource> {
    const source = await this.#blobs.open(blob, reader)
    if (source) return source
    throw new AgentError('not-found', `the blob ${blob} is no longer stored on this node`, { next: 'Push it again.' })
  }

  /** @param check runs again once all bytes are on disk */
  async #put(
    name: RepositoryName,
    manifest: Manifest,
    push: ManifestPush,
    signal: AbortSignal,
    check: (() => void) | undefined,
  ): Promise<PushedManifest> {
    const blob = hash('sha256', push.bytes, 'hex')
    const digest = digestOf(push, blob)
    const pin = `${TEMPORARY_PIN}image/${randomUUID()}`
    this.#blobs.pin(blob, pin)
    try {
      if (!this.#blobs.has(blob)) await this.#blobs.write(blob, [push.bytes], signal, { pin })
      durably(this.#db, () => {
        check?.()
        this.#record(name, manifest, { digest, blob, push, isPushed: check !== undefined })
      })
    } finally {
      this.#blobs.unpin(blob, pin)
    }
    return { digest, subject: manifest.subject }
  }

  /** In a transaction. */
  #record(
    { space, path }: RepositoryName,
    manifest: Manifest,
    { digest, blob, push, isPushed }: { digest: OciDigest; blob: Digest; push: ManifestPush; isPushed: boolean },
  ): void {
    const repository = this.#rows.findOrMake(space, path)
    const { mediaType, artifactType, subject } = manifest
    // Only a list of referrers shows them.
    const annotations = subject && manifest.annotations
    const children = [...new Set(manifest.manifests.map((one) => this.#rows.blobNamed(one.digest)))]
    const depths = children.map((child) =>
      child === undefined ? 0 : (this.#rows.manifest(repository, child)?.depth ?? 0),
    )
    const depth = children.length === 0 ? 0 : 1 + depths.reduce((most, one) => Math.max(most, one), 0)
    if (depth > DEPTH_MAX) throw new OciError('MANIFEST_INVALID', `more than ${DEPTH_MAX} levels of nested indexes`)
    const references = [
      ...children.map((child) => ({ blob: child, isManifest: true })),
      ...manifest.blobs.map((one) => ({ blob: this.#rows.blobNamed(one.digest), isManifest: false })),
    ].flatMap(({ blob: named, isManifest }) => (named === undefined ? [] : { blob: named, isManifest }))
    const freshMs = isPushed ? this.#now() : undefined
    const sizeBytes = push.bytes.byteLength
    const row = { blob, digest, sizeBytes, mediaType, artifactType, annotations, subject, depth, references, freshMs }
    this.#rows.putManifest(repository, row)
    this.#rows.name(digest, blob)
    if (isPushed) this.#blobs.pin(blob, freshPin(space, path))
    const leaving = push.tags.some((tag) => {
      const before = this.#rows.tag(repository, tag)
      return before !== undefined && before.blob !== blob
    })
    for (const tag of push.tags) this.#rows.putTag(repository, tag, digest, blob)
    const subjectBlob = subject && this.#rows.blobNamed(subject)
    const isSubjectKept = isPushed && subjectBlob !== undefined && this.#rows.manifest(repository, subjectBlob)?.isKept
    const isKept = this.#rows.manifest(repository, blob)?.isKept
    const isStandalone = isPushed && !isSubjectKept && this.#rows.setStandalone(repository, blob)
    if (push.tags.length > 0 || isSubjectKept || isKept || isStandalone) this.#keep(repository, { space, path }, blob)
    if (push.tags.length > 0)
      for (const one of this.#rows.reachedFrom(repository, blob))
        this.#rows.tieReferrers(repository, ofSha256(one.blob))
    if (leaving) this.#unpinUntagged(repository, { space, path }, 'untagged')
  }

  /** Pins a manifest and everything reachable from it. Call inside a transaction. */
  #keep(repository: number, { space, path }: Pick<RepositoryName, 'space' | 'path'>, from: Digest): void {
    const fresh = freshPin(space, path)
    for (const { blob } of this.#rows.reachedFrom(repository, from)) {
      const reason = imageKey(space, path, ofSha256(blob))
      for (const one of [blob, ...this.#layersOf(repository, blob)]) {
        this.#blobs.pin(one, reason)
        this.#blobs.unpin(one, fresh)
        this.#rows.settle(repository, one)
      }
      this.#rows.setKept(repository, blob, true)
    }
  }

  /** Makes content that no tag reaches evictable. Call inside a transaction. */
  #unpinUntagged(repository: number, { space, path }: Place, cause: 'untagged' | 'deleted'): void {
    const unreached = this.#unreached(repository)
    const taggedElsewhere = unreached.filter((blob) =>
      this.#peers?.haveTagged({ space, path }, this.#rows.manifest(repository, blob)?.digest ?? ofSha256(blob)),
    )
    for (const { blob } of taggedElsewhere.flatMap((one) => this.#rows.reachedFrom(repository, one)))
      this.#rows.setStandalone(repository, blob)
    for (const blob of taggedElsewhere.length > 0 ? this.#unreached(repository) : unreached) {
      if (cause === 'untagged') this.#keepServing(repository, space, blob)
      this.#blobs.index.unpinAll(imageKey(space, path, ofSha256(blob)))
      this.#rows.setKept(repository, blob, false)
    }
  }

  /** Call before unpinning the manifest: only what is served now continues to be. */
  #keepServing(repository: number, space: string, manifest: Digest): void {
    for (const blob of [manifest, ...this.#layersOf(repository, manifest)])
      if (this.#blobs.has(blob) && [...this.#blobs.networksOf(blob)].includes(space))
        this.#peers?.keepServing(blob, space)
  }

  /** A manifest's config and layers, except those outside the repository (foreign, or never supplied), which must not be exposed to its network. */
  #layersOf(repository: number, manifest: Digest): Digest[] {
    return this.#rows
      .references(repository, manifest)
      .filter((one) => !one.isManifest && this.#rows.hasBlob(repository, one.blob))
      .map(({ blob }) => blob)
  }

  /** The pinned manifests that nothing keeps any longer. */
  #unreached(repository: number): Digest[] {
    const reached = new Set(this.#rows.reachedFromRoots(repository).map(({ blob }) => blob))
    return this.#rows.kept(repository).filter((blob) => !reached.has(blob))
  }

  /** Unpins the standalone referrers of a deleted manifest, which this node may never have had. */
  #releaseReferrers(place: Place, subject: OciDigest): void {
    const repository = this.#rows.find(place.space, place.path)
    if (repository === undefined) return
    transaction(this.#db, () => {
      if (this.#rows.tieReferrers(repository, subject)) this.#unpinUntagged(repository, place, 'deleted')
    })
  }

  /** Deleted content may have to stay on disk, where its repository's grants would no longer guard it. */
  #stopServing(space: string, blob: Digest): void {
    if (!this.#rows.isInSpace(space, blob)) this.#dropFetched(space, blob)
  }

  #dropFetched(space: string, blob: Digest): void {
    if (!this.#peers?.isKept(blob, space)) this.#blobs.index.dropFetched(blob, space)
  }

  /** Evicts deleted content immediately, unless it is a file too or another network has it. Otherwise it could still be fetched by hash. */
  #dropUnneeded(space: string, blob: Digest): void {
    const sizeBytes = this.#blobs.sizeOf(blob)
    if (sizeBytes === undefined || this.#rows.isAnywhere(blob)) return
    const isMirrored = prefixOf(space) !== undefined
    const isNeededIn = (network: string) => (!isMirrored && network !== space) || this.#peers?.isKept(blob, network)
    if ([...this.#blobs.networksOf(blob)].some(isNeededIn)) return
    this.#blobs.evict({ digest: blob, sizeBytes, partialOf: undefined })
  }

  #refuseMissing({ space, path, text }: RepositoryName, { blobs, manifests }: Manifest): void {
    const repository = this.#rows.find(space, path)
    const isHere = (digest: OciDigest, isIn: (repository: number, blob: Digest) => boolean) => {
      const blob = this.blobNamed(digest)
      return repository !== undefined && blob !== undefined && isIn(repository, blob)
    }
    const missing = [
      ...blobs.filter((one) => !one.isForeign && !isHere(one.digest, (id, blob) => this.#rows.hasBlob(id, blob))),
      ...manifests.filter((one) => !isHere(one.digest, (id, blob) => this.#rows.manifest(id, blob) !== undefined)),
    ].map(({ digest }) => digest)
    const [first] = missing
    if (first === undefined) return
    const others = missing.length > 1 ? ` and ${missing.length - 1} more` : ''
    const detail = missing.slice(0, MISSING_MAX).map((digest) => ({ digest }))
    throw new OciError(
      'MANIFEST_BLOB_UNKNOWN',
      `the manifest references ${first}${others}, which ${text} does not contain`,
      {
        detail,
      },
    )
  }

  /** Clients check each size, so none could pull the image. Foreign layers are left out, since they may be another repository's. */
  #refuseWrongSizes({ blobs, manifests }: Manifest): void {
    for (const { digest, size } of [...blobs.filter(({ isForeign }) => !isForeign), ...manifests]) {
      const blob = this.blobNamed(digest)
      const sizeBytes = blob && this.#blobs.sizeOf(blob)
      if (sizeBytes !== undefined && sizeBytes !== size)
        throw new OciError(
          'MANIFEST_INVALID',
          `the manifest states ${size} bytes for ${digest}, which has ${sizeBytes}`,
        )
    }
  }
}

/** @throws {OciError} DIGEST_INVALID if the bytes do not match the client's digest */
function digestOf({ digest, bytes }: ManifestPush, sha256: Digest): OciDigest {
  if (digest === undefined) return ofSha256(sha256)
  const found = algorithmOf(digest) === 'sha256' ? ofSha256(sha256) : ofSha512(hash('sha512', bytes, 'hex'))
  if (found === digest) return digest
  throw new OciError('DIGEST_INVALID', `the manifest has the digest ${found}, not ${digest}`)
}
