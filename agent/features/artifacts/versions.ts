/**
 * The versions of a file or folder. Its record lists the latest ones, and `name@3` refers to one of them.
 *
 * The publisher treats blobs that only earlier versions use like fetched ones: it serves them until it needs the space. It removes them
 * when their version drops off the list or is withdrawn (withdrawals.ts), or the name is unpublished.
 */
import { type ArtifactBody, type Digest, EARLIER_MAX } from '../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../base/error.ts'
import { PUBLICATION_PIN, publicationKey } from '../../engine/content/publication-key.ts'
import type { BlobIndex } from '../../engine/content/store/blob-index.ts'
import { type Database, migrate, transaction } from '../../engine/state/database.ts'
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

/** The artifact at each of its versions that are not withdrawn, newest first. */
export function versionsOf(artifact: Artifact): Artifact[] {
  const { body } = artifact
  if (body.type === 'nix') return [artifact]
  const earlier = earlierOf(body).flatMap(({ cid, sizeBytes, issued, withdrawn, executable = false }, at) => {
    const version = versionOf(body) - 1 - at
    const then = { ...body, cid, sizeBytes, version, earlier: [], ...(body.type === 'file' && { executable }) }
    return withdrawn ? [] : { ...artifact, cid: cid.toString(), issued, body: then }
  })
  return [artifact, ...earlier]
}

function earlierOf(body: Exclude<ArtifactBody, { type: 'nix' }>) {
  return (body.earlier ?? []).slice(0, versionOf(body) - 1)
}

/** Splits `name@3`. */
export function splitVersion(ref: string): { name: string; version: number | undefined } {
  const [, name = ref, version] = /^(.+)@(\d+)$/.exec(ref) ?? []
  return { name, version: version === undefined ? undefined : Number(version) }
}

/** Marks one earlier version as withdrawn, or all. Returns the new body, and those that it no longer offers. @throws {AgentError} `not-found`, `usage` */
export function withWithdrawn(
  artifact: Artifact,
  version: number | undefined,
): { body: ArtifactBody; gone: Artifact[] } {
  const { name, body } = artifact
  if (version === versionOf(body))
    throw new AgentError('usage', `${name}@${version} is the current version`, {
      next: `Publish a corrected one first, or withdraw all versions: agent unpublish ${name}`,
    })
  const isMeant = (one: number) => one === (version ?? one)
  const gone = versionsOf(artifact).filter((one, at) => at > 0 && isMeant(versionOf(one.body)))
  if (body.type === 'nix' || gone.length === 0) throw noVersion(name, version)
  const earlier = earlierOf(body).map((one, at) =>
    isMeant(versionOf(body) - 1 - at) ? { ...one, withdrawn: true } : one,
  )
  return { body: { ...body, earlier }, gone }
}

function noVersion(name: string, version: number | undefined): AgentError {
  return new AgentError(
    'not-found',
    `${name} has no ${version === undefined ? 'earlier version' : `version ${version}`}`,
    {
      next: `\`agent history ${name}\` lists its versions.`,
    },
  )
}

/** Resolves a reference that may end in `@version`. @throws {AgentError} `not-found`, `usage` */
export function resolveVersion(ref: string, resolve: (ref: string, by: SettledBy) => Artifact): Artifact {
  const { name, version } = splitVersion(ref)
  if (version === undefined) return resolve(ref, 'content')
  // Whoever publishes a record for that CID would choose the content.
  if (cidOf(name) !== undefined)
    throw new AgentError('usage', 'a CID has no versions', {
      next: `Leave out @${version}, or use the artifact's name.`,
    })
  const found = versionsOf(resolve(name, 'publisher')).find(({ body }) => versionOf(body) === version)
  if (found) return found
  throw noVersion(name, version)
}

/** Adds the history to a body that replaces `before`. Publishing the same content again creates no version. */
export function withHistory(body: ArtifactBody, before: Artifact | undefined): ArtifactBody {
  if (body.type === 'nix' || before?.body.type !== body.type) return body
  const isSame = before.body.cid.equals(body.cid)
  const { cid, sizeBytes } = before.body
  const mode = before.body.type === 'file' && before.body.executable === true && { executable: true }
  const replaced = isSame ? [] : [{ cid, sizeBytes, issued: before.issued, ...mode }]
  const earlier = [...replaced, ...earlierOf(before.body)].slice(0, EARLIER_MAX)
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
      isListedElsewhere: db.prepare('SELECT 1 FROM earlier_blobs WHERE network = ? AND digest = ? AND name != ?'),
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

  /** Whether an earlier version of another of this node's publications has the blob. */
  isKeptFor(network: string, digest: Digest, { except }: { except: string }): boolean {
    return this.#sql.isListedElsewhere.get(network, digest, except) !== undefined
  }

  forget(network: string): void {
    this.#sql.forget.run(network)
  }
}
