/** Bounds a walk through nested indexes. Other nodes write them, and a few small ones can name each other billions of times. */
import { withTimeout } from '../../../base/abort.ts'
import { SlotsByPeer } from '../../../base/slots.ts'
import { isIndex, type Manifest, readManifest } from '../manifests.ts'
import type { OciDigest } from '../names.ts'
import type { ImageTag } from '../tags/image-tags.ts'
import { type FetchedManifests, wholeOf } from './fetched-manifests.ts'
import type { HeldManifest, Repositories, RepositoryName } from './repositories.ts'

/** Manifests read at any depth, and their total size, which also bounds the references in them. */
const MANIFESTS_MAX = 4_096
const BYTES_MAX = 16 * 1024 * 1024
/** Tags whose images are searched for a digest, and the time for that: a pushing client is waiting for its 404. */
export const SEARCHED_TAGS_MAX = 32
export const SEARCH_MS_MAX = 3_000
/** Manifests that a search fetches at once, and in all. */
const SEARCHED_AT_ONCE = 8
const SEARCHED_MAX = 256
/** Their total size. Any local user can start a search, and ordinary manifests have a few kilobytes. */
const SEARCHED_BYTES_MAX = 2 * 1024 * 1024

export class ManifestWalk {
  readonly #seen = new Set<OciDigest>()
  #manifests = 0
  #leftBytes: number

  constructor(bytesMax = BYTES_MAX) {
    this.#leftBytes = bytesMax
  }

  /** Whether the walk meets this manifest for the first time. */
  isNew(digest: OciDigest): boolean {
    const isNew = !this.#seen.has(digest)
    this.#seen.add(digest)
    return isNew
  }

  /** Undefined once the walk has exceeded its limits. */
  async read(held: HeldManifest, signal: AbortSignal): Promise<{ bytes: Uint8Array; manifest: Manifest } | undefined> {
    this.#leftBytes -= held.sizeBytes
    if (++this.#manifests > MANIFESTS_MAX || this.#leftBytes < 0) return undefined
    const bytes = await wholeOf(await held.open(signal), held.sizeBytes, signal)
    return { bytes, manifest: readManifest(bytes, held.mediaType) }
  }
}

type SearchDeps = { repositories: Pick<Repositories, 'resolve'>; fetched: Pick<FetchedManifests, 'read'> }

/** Looks for a blob among the images of a repository. */
export class ImageSearch {
  readonly #deps: SearchDeps
  /** Requests for blobs are not queued, so a user without rights could otherwise have any number of manifests downloaded at once. */
  readonly #turns = new SlotsByPeer(1)

  constructor(deps: SearchDeps) {
    this.#deps = deps
  }

  /** Fetches the manifests of images, which records their parts, until `find` has a result. Unavailable ones are skipped. */
  async until<T>(
    name: RepositoryName,
    images: readonly ImageTag[],
    find: () => T | undefined,
    signal: AbortSignal,
  ): Promise<T | undefined> {
    const free = name.isForAnyone ? await this.#turns.take(name.space, signal) : undefined
    await this.#fetch(name, images, find, withTimeout(SEARCH_MS_MAX, signal)).finally(free)
    signal.throwIfAborted()
    return find()
  }

  async #fetch(
    name: RepositoryName,
    images: readonly ImageTag[],
    find: () => unknown,
    signal: AbortSignal,
  ): Promise<void> {
    const { repositories, fetched } = this.#deps
    const walk = new ManifestWalk()
    let leftBytes = SEARCHED_BYTES_MAX
    const childrenOf = async ({ digest, size }: { digest: OciDigest; size: number }) => {
      if (size > leftBytes || !walk.isNew(digest)) return []
      // The claimed size is reserved, and corrected once the true one is known.
      leftBytes -= size
      const held = await repositories.resolve(name, { digest }, signal).catch(() => undefined)
      leftBytes += size - (held?.sizeBytes ?? 0)
      if (held === undefined || leftBytes < 0 || !isIndex(held.mediaType)) return []
      const firstOf = ({ manifests }: Manifest) =>
        manifests.slice(0, SEARCHED_MAX).map(({ digest, size }) => ({ digest, size }))
      return await fetched.read(name, held, firstOf, signal)
    }
    let waiting = images.map(({ body }) => ({ digest: body.digest as OciDigest, size: body.sizeBytes }))
    for (let count = 0; count < SEARCHED_MAX; count += SEARCHED_AT_ONCE) {
      if (waiting.length === 0 || signal.aborted || find() !== undefined) break
      const batch = waiting.splice(0, SEARCHED_AT_ONCE)
      const children = await Promise.all(batch.map((one) => childrenOf(one).catch(() => [])))
      waiting = [...children.flat(), ...waiting]
    }
  }
}
