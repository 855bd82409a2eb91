/**
 * The versions of a file or folder. Its record lists the latest ones, and `name@3` refers to one of them.
 *
 * The publisher treats blobs that only earlier versions use like fetched ones: it serves them until it needs the space. It removes them
 * when their version drops off the list or the name is unpublished.
 */
import { type ArtifactBody, type Digest, EARLIER_MAX } from '../../protocols/artifact/artifact.ts'
import { PUBLICATION_PIN, publicationKey } from '../content/publication-key.ts'
import type { BlobIndex } from '../content/store/blob-index.ts'
import { AgentError } from '../error.ts'
import { type Database, migrate, transaction } from '../state/database.ts'
import type { Artifact, SettledBy } from './artifacts.ts'
import { cidOf } from './cid-text.ts'

const SCHEMA = [
  `CREATE TABLE earlier_blobs (
     network TEXT NOT NULL, name TEXT NOT NULL, digest TEXT NOT NULL, version INTEGER NOT NULL,
     PRIMARY KEY (network, name, digest)
   ) STRICT, WITHOUT ROWID`,
  'CREATE INDEX earlier_blobs_digest ON earlier_blobs (network, digest)',
]

export function versionOf(body: ArtifactBody): number {
  return body.type === 'nix' ? 1 : (body.version ?? 1)
}

/** The artifact at each of its listed versions, newest first. */
export function versionsOf(artifact: Artifact): Artifact[] {
  const { body } = artifact
  if (body.type === 'nix') return [artifact]
  const earlier = (body.earlier ?? []).slice(0, versionOf(body) - 1).map(({ cid, sizeBytes, issued }, at) => {
    const version = versionOf(body) - 1 - at
    return { ...artifact, cid: cid.toString(), issued, body: { ...body, cid, sizeBytes, version, earlier: [] } }
  })
  return [artifact, ...earlier]
}

/** Resolves a reference that may end in `@version`. @throws {AgentError} `not-found`, `usage` */
export function resolveVersion(ref: string, resolve: (ref: string, by: SettledBy) => Artifact): Artifact {
  const [, name, version] = /^(.+)@(\d+)$/.exec(ref) ?? []
  if (name === undefined) return resolve(ref, 'content')
  // Whoever publishes a record for that CID would choose the content.
  if (cidOf(name) !== undefined)
    throw new AgentError('usage', 'a CID has no versions', {
      next: `Leave out @${version}, or use the artifact's name.`,
    })
  const found = versionsOf(resolve(name, 'publisher')).find(({ body }) => versionOf(body) === Number(version))
  if (found) return found
  throw new AgentError('not-found', `${name} has no version ${version}`, {
    next: `\`agent history ${name}\` lists its versions.`,
  })
}

/** Adds the history to a body that replaces `before`. Publishing the same content again creates no version. */
export function withHistory(body: ArtifactBody, before: Artifact | undefined): ArtifactBody {
  if (body.type === 'nix' || before?.body.type !== body.type) return body
  const isSame = before.body.cid.equals(body.cid)
  const earlier = versionsOf(before)
    .slice(isSame ? 1 : 0)
    .slice(0, EARLIER_MAX)
    .map(({ body: { cid, sizeBytes }, issued }) => ({ cid, sizeBytes, issued }))
  return earlier.length === 0 ? body : { ...body, version: versionOf(before.body) + (isSame ? 0 : 1), earlier }
}

export class EarlierBlobs {
  readonly #db: Database
  readonly #index: BlobIndex
  readonly #sql

  constructor(db: Database, index: BlobIndex) {
    migrate(db, 'earlier-blobs', SCHEMA)
    this.#db = db
    this.#index = index
    this.#sql = {
      put: db.prepare('INSERT OR REPLACE INTO earlier_blobs VALUES (?, ?, ?, ?)'),
      expire: db.prepare(
        'DELETE FROM earlier_blobs WHERE network = ? AND name = ? AND version NOT BETWEEN ? AND ? RETURNING digest',
      ),
      isListed: db.prepare('SELECT 1 FROM earlier_blobs WHERE network = ? AND digest = ?'),
      forget: db.prepare('DELETE FROM earlier_blobs WHERE network = ?'),
    }
  }

  /**
   * Call just before a publication's pins are set to `current`, which deletes its other pinned blobs. This unpins those to keep, and pins
   * those of versions that are no longer listed. `version` is 0 if the name is unpublished.
   */
  prepare(network: string, name: string, version: number, current: readonly Digest[]): void {
    const index = this.#index
    const reason = `${PUBLICATION_PIN}${publicationKey(network, name)}`
    transaction(this.#db, () => {
      const staying = new Set(current)
      const replaced = new Set(index.pinned(reason)).difference(staying)
      for (const digest of version > 1 ? replaced : [])
        if (index.get(digest) !== undefined) this.#sql.put.run(network, name, digest, version - 1)
      const expired = this.#sql.expire.all(network, name, version - EARLIER_MAX, version - 1)
      for (const digest of replaced.union(new Set(expired.map((row) => row.digest as Digest))).difference(staying)) {
        // An earlier version of another name may have the same bytes.
        if (index.get(digest) !== undefined && this.#sql.isListed.get(network, digest) !== undefined) {
          index.addEarlier(digest, network)
          index.unpin(digest, reason)
        } else index.pin(digest, reason)
      }
    })
  }

  forget(network: string): void {
    this.#sql.forget.run(network)
  }
}
