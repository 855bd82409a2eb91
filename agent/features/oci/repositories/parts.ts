/**
 * Information from fetched manifests: the blobs that a repository references and their sizes, known before they are fetched, and which
 * repositories required credentials. repository-rows.ts records which repositories contain a blob, and thus which grants cover it.
 */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { Purpose } from '../../../engine/content/content.ts'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'
import { algorithmOf, type OciDigest, type RepositoryPath } from '../names.ts'
import type { RepositoryName } from './repositories.ts'

/** Per network or upstream registry: as many images as in cached-rows.ts, and at most 32 MiB. The oldest parts are dropped, and restored when their manifest is read again. */
const PARTS_MAX = 40_000
/** Manifests per space that are remembered as noted, which saves parsing them at every request. */
const NOTED_MAX = 10_000
/** Any row of `oci_private` makes its repository private. Earlier versions wrote other values where this goes. */
const KNOWN = 'known'

const SCHEMA = [
  `
  CREATE TABLE oci_parts (
    nth INTEGER PRIMARY KEY AUTOINCREMENT, space TEXT NOT NULL, path TEXT NOT NULL, digest TEXT NOT NULL,
    blob TEXT, size_bytes INTEGER NOT NULL, UNIQUE (space, path, digest)
  ) STRICT;
  CREATE TABLE oci_private (
    space TEXT NOT NULL, path TEXT NOT NULL, blob TEXT NOT NULL, PRIMARY KEY (space, path, blob)
  ) STRICT, WITHOUT ROWID;
  `,
  `
  ALTER TABLE oci_parts ADD COLUMN disputed INTEGER NOT NULL DEFAULT 0;
  CREATE INDEX oci_parts_space ON oci_parts (space);
  `,
  // Earlier versions added a blob to a mirror at its first byte. Where that could expose something, it must be delivered again.
  `
  UPDATE oci_blobs AS b SET expected = 1 FROM oci_repositories AS r
  WHERE r.id = b.repository AND r.space LIKE 'upstream:%' AND (
    b.blob NOT IN (SELECT digest FROM content_blobs)
    OR EXISTS (
      SELECT 1 FROM oci_blobs AS c JOIN oci_repositories AS o ON o.id = c.repository
      WHERE c.blob = b.blob AND o.id != r.id
        AND (o.space NOT LIKE 'upstream:%' OR EXISTS (SELECT 1 FROM oci_private WHERE space = o.space AND path = o.path))
    )
  );
  `,
]

/** `blob` is undefined for a SHA-512 with no known alias. If manifests disagree on the size, it is disputed, and this is the largest. */
export type Part = { digest: OciDigest; blob: Digest | undefined; sizeBytes: number; isDisputed?: boolean }
export type Place = Pick<RepositoryName, 'space' | 'path'>
type PartRow = { blob: Digest | null; sizeBytes: number; disputed: number }
type BlobPlace = Place & { isExpected: boolean }

/** The layers that are pulled from one repository are one download. */
export function imagePurpose(repository: string): Purpose {
  return { key: `image ${repository}`, name: `${repository} (image)` }
}

export class Parts {
  readonly #db: Database
  readonly #sql
  /** By space: the manifests whose parts are all in the table, as `path@digest`. */
  readonly #noted = new Map<string, Set<string>>()

  /** Construct after LocalRepositories, whose tables this reads. */
  constructor(db: Database) {
    migrate(db, 'oci-parts', SCHEMA)
    this.#db = db
    this.#sql = {
      put: db.prepare(`INSERT INTO oci_parts (space, path, digest, blob, size_bytes) VALUES (?, ?, ?, ?, ?)
        ON CONFLICT DO UPDATE SET blob = coalesce(excluded.blob, blob), size_bytes = max(size_bytes, excluded.size_bytes),
          disputed = disputed OR size_bytes != excluded.size_bytes`),
      trim: db.prepare(`DELETE FROM oci_parts WHERE space = :space
        AND nth <= (SELECT nth FROM oci_parts WHERE space = :space ORDER BY nth DESC LIMIT 1 OFFSET ${PARTS_MAX})`),
      find: db.prepare(
        'SELECT blob, size_bytes AS sizeBytes, disputed FROM oci_parts WHERE space = ? AND path = ? AND digest = ?',
      ),
      drop: db.prepare('DELETE FROM oci_parts WHERE space = ? AND path = ? AND digest = ?'),
      hide: db.prepare('INSERT OR IGNORE INTO oci_private VALUES (?, ?, ?)'),
      unhide: db.prepare('DELETE FROM oci_private WHERE space = ? AND path = ?'),
      isPrivate: db.prepare('SELECT 1 FROM oci_private WHERE space = ? AND path = ? LIMIT 1'),
      isFavoured: db.prepare('SELECT 1 FROM oci_repositories WHERE space = ? AND path = ? AND favoured'),
      forget: db.prepare('DELETE FROM oci_parts WHERE space = ?'),
      places: db.prepare(`
        SELECT r.space, r.path, b.expected AS isExpected FROM (
          SELECT repository, expected FROM oci_blobs WHERE blob = :blob
          UNION SELECT repository, 0 FROM oci_manifests WHERE blob = :blob
        ) AS b JOIN oci_repositories AS r ON r.id = b.repository
        WHERE :spaces IS NULL OR r.space IN (SELECT value FROM json_each(:spaces))`),
    }
  }

  /** Name the manifest only if these are all of its parts. */
  note(place: Place, manifest: OciDigest | undefined, parts: readonly Part[]): void {
    const { space, path } = place
    const replacesAlias = parts.some(
      ({ digest, blob }) =>
        algorithmOf(digest) === 'sha512' && blob && (this.find(place, digest)?.blob ?? blob) !== blob,
    )
    const trimmed = transaction(this.#db, () => {
      for (const { digest, blob, sizeBytes } of parts) this.#sql.put.run(space, path, digest, blob ?? null, sizeBytes)
      return this.#sql.trim.run({ space }).changes
    })
    const noted = this.#noted.get(space) ?? new Set()
    if (replacesAlias || trimmed > 0 || noted.size >= NOTED_MAX) noted.clear()
    if (trimmed === 0 && manifest !== undefined) this.#noted.set(space, noted.add(`${path}@${manifest}`))
  }

  isNoted({ space, path }: Place, manifest: OciDigest): boolean {
    return this.#noted.get(space)?.has(`${path}@${manifest}`) ?? false
  }

  drop({ space, path }: Place, digests: readonly OciDigest[]): void {
    if (digests.length === 0) return
    this.#noted.delete(space)
    transaction(this.#db, () => {
      for (const digest of digests) this.#sql.drop.run(space, path, digest)
    })
  }

  find({ space, path }: Place, digest: OciDigest): Part | undefined {
    const row = this.#sql.find.get(space, path, digest) as PartRow | undefined
    return row && { digest, blob: row.blob ?? undefined, sizeBytes: row.sizeBytes, isDisputed: row.disputed === 1 }
  }

  /** Records that the repository required credentials, or was built on one that did. This covers all of its content, until the user undoes it. */
  markPrivate({ space, path }: Place): void {
    this.#sql.hide.run(space, path, KNOWN)
  }

  markPublic({ space, path }: Place): void {
    this.#sql.unhide.run(space, path)
  }

  isPrivate({ space, path }: Place): boolean {
    return this.#sql.isPrivate.get(space, path) !== undefined
  }

  /** Whether a user with rights has pulled from the repository: see cached-rows.ts. */
  isFavoured({ space, path }: Place): boolean {
    return this.#sql.isFavoured.get(space, path) !== undefined
  }

  /** The local repositories that contain or expect a blob: all of them, or those in `spaces`. */
  placesOf(blob: Digest, spaces?: readonly string[]): BlobPlace[] {
    const rows = this.#sql.places.all({ blob, spaces: spaces ? JSON.stringify(spaces) : null }) as {
      space: string
      path: RepositoryPath
      isExpected: number
    }[]
    return rows.map((row) => ({ ...row, isExpected: row.isExpected === 1 }))
  }

  forgetSpace(space: string): void {
    this.#noted.delete(space)
    this.#sql.forget.run(space)
  }
}
