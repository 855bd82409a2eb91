/**
 * Upgrades and downgrades. A database from a newer agent is refused untouched. Before a migration, a copy is saved as
 * `<database>.before-upgrade` to allow a rollback.
 *
 * The copy is made atomically, once per upgrade: an interrupted upgrade resumes at the next start and keeps it. Because
 * it contains secrets, it is removed after COPY_MS_MAX or when a network is left.
 */
import { chmodSync, renameSync, rmSync, statSync } from 'node:fs'
import { dirname } from 'node:path'
import type { DatabaseSync } from 'node:sqlite'
import { AgentError } from '../../base/error.ts'
import { syncPathNow } from './disk.ts'
import { SCHEMA_VERSIONS } from './schema.ts'

export const COPY_SUFFIX = '.before-upgrade'
/** Marks a copy that is still being written. */
const PARTIAL_SUFFIX = '.before-upgrade.new'
/** How long a rollback remains possible. */
const COPY_MS_MAX = 30 * 24 * 3_600_000

type Version = { part: string; version: number }

/** @throws {AgentError} `failed` when a newer agent wrote it */
export function refuseNewer(db: DatabaseSync, path: string): void {
  const newer = versionsIn(db).filter(({ part, version }) => version > (SCHEMA_VERSIONS[part] ?? version))
  if (newer.length > 0) throw newerError(newer, path)
}

/** Copies a database that needs migrating. Call right after opening it. */
export function keepCopy(db: DatabaseSync, path: string): void {
  const isPending = versionsIn(db).some(({ part, version }) => version < (SCHEMA_VERSIONS[part] ?? version))
  const copy = `${path}${COPY_SUFFIX}`
  const target = JSON.stringify(SCHEMA_VERSIONS)
  if (!isPending) db.exec('DROP TABLE IF EXISTS schema_upgrade')
  // An upgrade may stay unfinished for good: the open network's tables are not migrated while it is turned off.
  if (!isPending || begunFor(db) === target) {
    if (isOld(copy)) rmSync(copy, { force: true })
    return
  }
  const partial = `${path}${PARTIAL_SUFFIX}`
  rmSync(partial, { force: true })
  db.prepare('VACUUM INTO ?').run(partial)
  chmodSync(partial, 0o600)
  syncPathNow(partial)
  renameSync(partial, copy)
  syncPathNow(dirname(path))
  db.exec('CREATE TABLE IF NOT EXISTS schema_upgrade (target TEXT NOT NULL) STRICT')
  db.exec('DELETE FROM schema_upgrade')
  db.prepare('INSERT INTO schema_upgrade VALUES (?)').run(target)
}

/** Removes the pre-upgrade copy, which may retain deleted data. */
export function dropCopy(path: string): void {
  for (const suffix of [COPY_SUFFIX, PARTIAL_SUFFIX]) rmSync(`${path}${suffix}`, { force: true })
}

/** The target versions of an upgrade that is not known to have finished. */
function begunFor(db: DatabaseSync): string | undefined {
  const isThere = db.prepare("SELECT 1 FROM sqlite_master WHERE name = 'schema_upgrade'").get() !== undefined
  const row = isThere ? db.prepare('SELECT target FROM schema_upgrade').get() : undefined
  return (row as { target: string } | undefined)?.target
}

function versionsIn(db: DatabaseSync): Version[] {
  return db.prepare('SELECT part, version FROM schema_versions ORDER BY part').all() as Version[]
}

function isOld(path: string): boolean {
  const stats = statSync(path, { throwIfNoEntry: false })
  return stats !== undefined && Date.now() - stats.mtimeMs > COPY_MS_MAX
}

function newerError(newer: readonly Version[], path: string): AgentError {
  const parts = newer.map(({ part, version }) => `${part} ${version}, known here: ${SCHEMA_VERSIONS[part]}`)
  const copied = statSync(`${path}${COPY_SUFFIX}`, { throwIfNoEntry: false })?.mtime.toISOString().slice(0, 10)
  const back = copied
    ? ` \`agent restore --before-upgrade\` goes back to the state of ${copied}: later changes on this node are lost.`
    : ' Or use another directory with --state.'
  return new AgentError(
    'failed',
    `the state in ${path} was written by a newer agent (${parts.join('; ')}); this version would lose data`,
    { next: `Install the newer agent again.${back}` },
  )
}
