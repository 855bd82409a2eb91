/**
 * Limits the repository rows that describe cached content. The quota covers only blobs, but rows outlive eviction, and one blob can have rows in any
 * number of repositories. Any local user can add them by pulling. A row that is dropped comes back with the next pull.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { type Database, transaction } from '../../../engine/state/database.ts'
import type { Place } from './parts.ts'
import type { RepositoryName } from './repositories.ts'

/** Per network or upstream registry: about 4,000 images of ten layers. */
export const CACHED_ROWS = { bytesMax: 32 * 1024 * 1024 }
/** Estimates, with indexes. A row may be the only one of its repository. */
const ROW_BYTES = 400
const REFERENCE_BYTES = 320
/** The limit is enforced whenever rows of this part of it have been added. */
const SLACK = 1 / 8
/** A repository's rows beyond this part of the limit go before those of others. */
const REPOSITORY_SHARE = 1 / 8

/** Those beyond the limit, when the favoured and then the recently used come first and the evicted last. What the repository pins does not count: see publication-key.ts. */
const EXCESS = `
  WITH cached AS (
    SELECT r.id, r.path, r.favoured, m.blob, 1 AS isManifest, ${ROW_BYTES} + coalesce(octet_length(m.annotations), 0)
      + ${REFERENCE_BYTES} * (SELECT count(*) FROM oci_references WHERE repository = r.id AND parent = m.blob) AS bytes
      FROM oci_repositories AS r CROSS JOIN oci_manifests AS m ON m.repository = r.id
      WHERE r.space = :space AND m.kept = 0 AND m.fresh_ms IS NULL
    UNION ALL SELECT r.id, r.path, r.favoured, b.blob, 0, ${ROW_BYTES}
      FROM oci_repositories AS r CROSS JOIN oci_blobs AS b ON b.repository = r.id
      WHERE r.space = :space AND b.fresh_ms IS NULL AND NOT EXISTS (
        SELECT 1 FROM content_pins WHERE digest = b.blob
          AND reason > 'image:' || :space || '/' || r.path || '@' AND reason < 'image:' || :space || '/' || r.path || 'A')
  ), used AS (
    SELECT *, coalesce(
      (SELECT used_ms FROM content_blobs WHERE digest = blob), (SELECT used_ms FROM content_partials WHERE digest = blob)
    ) AS usedMs FROM cached
  ), shared AS (
    SELECT *, sum(bytes) OVER (PARTITION BY id ORDER BY usedMs DESC ROWS UNBOUNDED PRECEDING) > :bytesMax * ${REPOSITORY_SHARE} AS isOver FROM used
  )
  SELECT * FROM (SELECT *, sum(bytes) OVER (ORDER BY usedMs IS NULL, favoured DESC, isOver, usedMs DESC ROWS UNBOUNDED PRECEDING) AS total FROM shared)
    WHERE total > :bytesMax`

type Excess = Pick<Place, 'path'> & { id: number; blob: Digest; isManifest: number; usedMs: number | null }

export class CachedRows {
  readonly #db: Database
  readonly #favour
  readonly #isPrivate: (place: Place) => boolean
  /** By space, since the limit was last enforced there. */
  readonly #addedBytes = new Map<string, number>()

  /** Construct after RepositoryRows, whose tables this changes. */
  constructor(db: Database, isPrivate: (place: Place) => boolean) {
    this.#db = db
    this.#favour = db.prepare('UPDATE oci_repositories SET favoured = 1 WHERE space = ? AND path = ? AND NOT favoured')
    this.#isPrivate = isPrivate
  }

  /** Call before adding a row for a cached blob or manifest. */
  makeRoom(space: string, { references = 0, annotationBytes = 0 } = {}): void {
    const bytes = ROW_BYTES + references * REFERENCE_BYTES + annotationBytes
    const added = (this.#addedBytes.get(space) ?? Number.POSITIVE_INFINITY) + bytes
    const isDue = added > CACHED_ROWS.bytesMax * SLACK
    if (isDue) this.#trim(space)
    this.#addedBytes.set(space, isDue ? bytes : added)
  }

  /** Favours the repository if a user with rights has pulled, so that neither other users nor members' apps can push its rows out. */
  notePull({ space, path, isForAnyone, isForApp, isUnasked }: RepositoryName): void {
    if (isForAnyone || isForApp || isUnasked) return
    try {
      this.#favour.run(space, path)
    } catch {
      // Probably a full disk, which is no reason to refuse a cached image.
    }
  }

  #trim(space: string): void {
    const db = this.#db
    const excess = db.prepare(EXCESS).all({ space, ...CACHED_ROWS }) as Excess[]
    if (excess.length === 0) return
    const [dropBlob, dropManifest] = ['oci_blobs', 'oci_manifests'].map((table) =>
      db.prepare(`DELETE FROM ${table} WHERE repository = ? AND blob = ?`),
    )
    transaction(db, () => {
      for (const [path, rows] of Map.groupBy(excess, ({ path }) => path)) {
        // The row is what keeps stored bytes private.
        const isPrivate = rows.some(({ usedMs }) => usedMs !== null) && this.#isPrivate({ space, path })
        for (const { id, blob, isManifest, usedMs } of rows)
          if (usedMs === null || !isPrivate) (isManifest ? dropManifest : dropBlob)?.run(id, blob)
      }
      db.prepare(
        `DELETE FROM oci_repositories AS r WHERE space = ?
           AND NOT EXISTS (SELECT 1 FROM oci_blobs WHERE repository = r.id)
           AND NOT EXISTS (SELECT 1 FROM oci_manifests WHERE repository = r.id)`,
      ).run(space)
      db.exec(`DELETE FROM oci_digests AS d WHERE NOT EXISTS (SELECT 1 FROM oci_blobs WHERE blob = d.blob)
        AND NOT EXISTS (SELECT 1 FROM oci_manifests WHERE blob = d.blob)`)
    })
  }
}
