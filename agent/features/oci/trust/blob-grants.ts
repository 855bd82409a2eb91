/**
 * Decides which grants entitle a peer to a blob of an image.
 *
 * A blob is exposed in a network by a pin or by having been fetched there. Image pins name their origin, and fetches are
 * recorded here unless they fail. Such a blob is served only under the grants of a repository that has it: without one
 * (it was deleted, its mirror left the network, it proved not to be a manifest) it is served to nobody.
 * A blob that was here as a file first stays one, since anyone can make it a layer of an image and then delete that.
 *
 * Known gap: a layer that two repositories share is served only under the grants of the one that was pulled first.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { BlobUse } from '../../../../protocols/pieces/exchange.ts'
import type { BlobFetcher, BlobHolder, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import { networkOfPin, OPEN_NETWORK_ID, PUBLICATION_PIN } from '../../../engine/content/publication-key.ts'
import type { BlobIndex } from '../../../engine/content/store/blob-index.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import type { Parts, Place } from '../repositories/parts.ts'
import { prefixOf } from '../upstream/spaces.ts'

/** The rows of evicted blobs are dropped after this many fetches. */
export const SWEEP_GUARDS = 10_000
const STORED = 'SELECT digest, network FROM content_fetched UNION SELECT digest, network FROM content_partials'
const SCHEMA = [
  `
  CREATE TABLE oci_fetched (blob TEXT NOT NULL, network TEXT NOT NULL, PRIMARY KEY (blob, network)) STRICT, WITHOUT ROWID;
  INSERT INTO oci_fetched SELECT * FROM (${STORED})
    WHERE digest IN (SELECT blob FROM oci_blobs UNION SELECT blob FROM oci_manifests);
  `,
  // The repository for which it was fetched; empty if that was several at once. Null for a manifest from an upstream registry.
  'ALTER TABLE oci_fetched ADD COLUMN repository TEXT;',
]

export type BlobGrantsInit = {
  db: Database
  index: Pick<BlobIndex, 'pins' | 'fetchedIn' | 'isEarlier'>
  /** What this node publishes without a copy: store paths and followed folders. */
  inPlace: Pick<BlobHolder, 'networksOf'>
  parts: Pick<Parts, 'placesOf' | 'isFavoured'>
  /** The spaces of the upstream registries that are mirrored in a network. */
  mirrorsIn: (network: string) => string[]
  isPrivate: (place: Place) => boolean
}

export class BlobGrants {
  readonly #init: BlobGrantsInit
  readonly #sql
  /** Running fetches, by blob and network. */
  readonly #running = new Map<string, number>()
  /** The same for files and NARs. */
  readonly #files = new Map<string, number>()
  #guards = 0

  /** Construct after LocalRepositories, whose tables this reads. */
  constructor(init: BlobGrantsInit) {
    const { db } = init
    this.#init = init
    migrate(db, 'oci-fetched', SCHEMA)
    this.#sql = {
      add: db.prepare('INSERT OR REPLACE INTO oci_fetched VALUES (?, ?, ?)'),
      drop: db.prepare('DELETE FROM oci_fetched WHERE blob = ? AND network = ?'),
      find: db.prepare('SELECT repository FROM oci_fetched WHERE blob = ? AND network = ?'),
      sweep: db.prepare(`DELETE FROM oci_fetched AS o
        WHERE NOT EXISTS (SELECT 1 FROM content_fetched WHERE digest = o.blob AND network = o.network)
          AND o.blob || ' ' || o.network NOT IN (SELECT value FROM json_each(?))`),
    }
    this.#sweep()
  }

  /**
   * Hold this while fetching a blob for an image. One that was fetched earlier keeps its kind. A failed fetch leaves no
   * trace, or an image that names a file's hash would acquire the file when it arrives later.
   */
  guard(blob: Digest, network: string, repository?: string): Disposable {
    if (++this.#guards % SWEEP_GUARDS === 0) this.#sweep()
    const key = `${blob} ${network}`
    const isStored = () => this.#init.index.fetchedIn(blob).includes(network)
    // Otherwise a repository could take over the pieces that arrive for another.
    const isContested = this.#running.has(key) && this.#sql.find.get(blob, network)?.repository !== (repository ?? null)
    if (!isStored()) this.#sql.add.run(blob, network, isContested || this.#files.has(key) ? '' : (repository ?? null))
    this.#running.set(key, (this.#running.get(key) ?? 0) + 1)
    return {
      [Symbol.dispose]: () => {
        const others = (this.#running.get(key) ?? 1) - 1
        if (others > 0) return void this.#running.set(key, others)
        this.#running.delete(key)
        try {
          if (!isStored()) this.#sql.drop.run(blob, network)
        } catch {
          // A full disk must not mask the fetch's own error. The next start drops the row.
        }
      },
    }
  }

  /** Hold this while fetching anything else. An image whose download stalls meanwhile would otherwise acquire those bytes. */
  guardFile(blob: Digest, network: string): Disposable {
    const key = `${blob} ${network}`
    if (!this.#init.index.fetchedIn(blob).includes(network)) {
      if (this.#running.has(key)) this.#sql.add.run(blob, network, '')
      // An image's copy is gone, but its row has not been swept.
      else if (this.#sql.find.get(blob, network) !== undefined) this.#sql.drop.run(blob, network)
    }
    this.#files.set(key, (this.#files.get(key) ?? 0) + 1)
    return {
      [Symbol.dispose]: () => {
        const others = (this.#files.get(key) ?? 1) - 1
        if (others > 0) this.#files.set(key, others)
        else this.#files.delete(key)
      },
    }
  }

  /** Whether the blob is kept in the network as a file, a NAR or an earlier version, whichever images also have it. */
  isFetchedFile(blob: Digest, network: string): boolean {
    const { index } = this.#init
    if (this.#sql.find.get(blob, network) !== undefined) return index.isEarlier(blob, network)
    return index.fetchedIn(blob).includes(network)
  }

  /** Wraps the two ways to store content for a network, so that their users cannot forget `guard`. */
  guarding(fetcher: BlobFetcher, blobs: BlobStore) {
    const withGuard = (blob: Digest, options: FetchOptions) => ({
      ...options,
      guard: () => this.guard(blob, options.network, options.repository),
    })
    const guarded: { fetcher: BlobFetcher; blobs: Pick<BlobStore, 'has' | 'sizeOf' | 'open' | 'write'> } = {
      fetcher: {
        fetch: (blob, options) => fetcher.fetch(blob, withGuard(blob, options)),
        open: (blob, options) => fetcher.open(blob, withGuard(blob, options)),
      },
      blobs: {
        has: (blob) => blobs.has(blob),
        sizeOf: (blob) => blobs.sizeOf(blob),
        open: (blob, reader) => blobs.open(blob, reader),
        write: async (blob, chunks, signal, options) => {
          if (blob === undefined) throw new TypeError('a fetched blob must have a digest')
          using _guard = options?.network === undefined ? undefined : this.guard(blob, options.network)
          return await blobs.write(blob, chunks, signal, options)
        },
      },
    }
    return guarded
  }

  /**
   * The verbs that each entitle a peer to the blob, which may be none; undefined if neither it nor the request concerns an image.
   * The peer will serve the blob under the grants of `repository`, so its rights to files and to other repositories do not count,
   * and `image:private` counts only if it will keep the blob private. Without `use` it gets no content, and all of its rights count.
   */
  verbsFor(blob: Digest, network: string, use: BlobUse = { private: true }): string[] | undefined {
    const { repository } = use
    const { index, inPlace, parts, mirrorsIn, isPrivate } = this.#init
    const named = parts
      .placesOf(blob, [network, ...mirrorsIn(network)])
      .map((one) => ({ ...one, name: nameOf(one), isPrivate: isPrivate(one) }))
    const holding = named.filter(({ isExpected }) => !isExpected)
    const pins = index.pins(blob).filter((pin) => networkOfPin(pin) === network)
    const isForImage = Boolean(repository)
    const fetched = this.#sql.find.get(blob, network) as { repository: string | null } | undefined
    const isImage =
      holding.length > 0 ||
      named.some((one) => one.isPrivate) ||
      pins.some((pin) => !pin.startsWith(PUBLICATION_PIN)) ||
      fetched !== undefined
    if (!isImage) return isForImage ? [] : undefined
    const isPublished =
      pins.some((pin) => pin.startsWith(PUBLICATION_PIN)) || [...inPlace.networksOf(blob)].includes(network)
    const isFile = isPublished || this.isFetchedFile(blob, network)
    // Anyone can reference any digest, so a repository that merely expects the blob counts only if the bytes were fetched for it.
    const isOnlyFetched = holding.length === 0 && !isFile && fetched !== undefined
    const isPrivateAnywhere = isOnlyFetched && parts.placesOf(blob).some(isPrivate)
    const entitling = !isOnlyFetched
      ? holding
      : named
          .filter(({ name, space }) =>
            fetched.repository === null ? prefixOf(space) !== undefined : name === fetched.repository,
          )
          .filter((one) => one.isPrivate || !isPrivateAnywhere)
    const verbs = entitling
      // The open network grants every verb to everybody.
      .filter((one) => !one.isPrivate || (use.private && network !== OPEN_NETWORK_ID))
      // Otherwise any local user could have this node host content for the public.
      .filter((one) => one.space !== OPEN_NETWORK_ID || pins.length > 0 || parts.isFavoured(one))
      .filter((one) => repository === undefined || one.name === repository || isPublicMirror(one))
      .map((one) => `image:${one.isPrivate ? 'private' : 'pull'} ${one.name}`)
    return isFile && !isForImage ? ['content:fetch', ...verbs] : verbs
  }

  /** The row of an absent blob guards nothing, unless its fetch is running. */
  #sweep(): void {
    this.#sql.sweep.run(JSON.stringify([...this.#running.keys()]))
  }
}

/** A repository's name in the network that it belongs to. */
function nameOf({ space, path }: Place): string {
  const prefix = prefixOf(space)
  return prefix === undefined ? path : `${prefix}/${path}`
}

/** Anyone can download these from upstream, and their base layers are shared among repositories. */
function isPublicMirror({ space, isPrivate }: Place & { isPrivate: boolean }): boolean {
  return !isPrivate && prefixOf(space) !== undefined
}
