/**
 * The agent's SQLite state database. It uses WAL, so kill -9 never loses a commit. Each part of the agent owns its
 * tables and migrations. A file written by a newer agent is refused. Deleted data is overwritten, because it may
 * contain secrets. A damaged or missing file is rebuilt from its spare (repair.ts).
 */
import { existsSync, rmSync, statSync } from 'node:fs'
import { dirname } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { AgentError, reasonOf } from '../../base/error.ts'
import { diskError } from './disk.ts'
import { damageIn, dropDamaged, repair } from './repair.ts'
import { SCHEMA_VERSIONS } from './schema.ts'
import { notesIn, removeSpare, type Spare, sparePathOf, stampOf } from './spare.ts'
import { generationOf } from './tables.ts'
import { dropCopy, keepCopy, refuseNewer } from './upgrade.ts'
import { WatchedDatabase } from './watched-database.ts'

/** Another process may hold the write lock for as long as a backup takes to copy a page. */
const BUSY_MS = 5_000
/** Checking reads the whole file, which would delay the start by seconds. A larger one is checked only if it has changed since a clean stop. */
const CHECKED_BYTES_MAX = 32 * 1024 * 1024

/** The database type that parts take; tests pass one opened on ':memory:'. */
export type Database = DatabaseSync

/**
 * Opens or creates a database, repairs it if necessary, and keeps a copy if migrations are pending. `wasUsed` tells a lost database from a new
 * one, if it has no spare either.
 *
 * @throws {AgentError} `limit` if the disk is full; `failed` if a newer agent wrote it, or the system refuses access.
 */
export function openDatabase(path: string, { wasUsed = (): boolean => false } = {}): Database {
  let db: DatabaseSync | undefined
  try {
    const { damage, isSpareCurrent } = path === ':memory:' ? {} : examine(path, wasUsed)
    if (damage !== undefined) repair(path, damage)
    db = path === ':memory:' ? new DatabaseSync(path) : new WatchedDatabase(path)
    db.exec(`
      PRAGMA busy_timeout = ${BUSY_MS};
      PRAGMA journal_mode = WAL;
      PRAGMA synchronous = NORMAL;
      PRAGMA foreign_keys = ON;
      PRAGMA secure_delete = ON;
      CREATE TABLE IF NOT EXISTS schema_versions (part TEXT PRIMARY KEY, version INTEGER NOT NULL) STRICT;
    `)
    refuseNewer(db, path)
    dropHistory(db)
    keepCopy(db, path)
    if (db instanceof WatchedDatabase) db.keepSpare(damage === undefined && isSpareCurrent === true)
    return db
  } catch (cause) {
    db?.close()
    if (cause instanceof AgentError) throw cause
    const told = diskError(cause, dirname(path))
    if (told instanceof AgentError && told.code === 'limit') throw told
    throw new AgentError('failed', `the state database ${path} cannot be used: ${reasonOf(cause)}`, {
      cause,
      next: 'Check that its disk is writable, and that the files there belong to the agent’s user. Then start the agent again.',
    })
  }
}

/** Removes a spare that is damaged. */
function examine(path: string, wasUsed: () => boolean): { damage?: string | undefined; isSpareCurrent?: boolean } {
  const stamp = stampOf(path)
  let notes: ReturnType<typeof notesIn> | undefined
  const checkSpare = (spare: Database) => {
    const read = notesIn(spare)
    const damage = isSmall(sparePathOf(path)) || read.stamp !== stamp ? faultIn(spare) : undefined
    if (damage === undefined) notes = read
    return damage
  }
  const hadSpare = existsSync(sparePathOf(path))
  if (!hadSpare || damageIn(sparePathOf(path), checkSpare) !== undefined) removeSpare(path)
  if (stamp === undefined) return hadSpare || wasUsed() ? { damage: 'it was missing' } : {}
  if (notes?.damage !== undefined) return { damage: notes.damage }
  const isSpareCurrent = notes?.stamp === stamp
  const damage = damageIn(path, (db) => {
    if (db.prepare('SELECT 1 FROM sqlite_schema').get() === undefined)
      return hadSpare || wasUsed() ? 'it was empty' : undefined
    // SQLite ignores a damaged log in silence. After a clean stop there is no log, so an older file was put there on purpose.
    if (notes && notes.stamp === undefined && generationOf(db) < notes.generation)
      return 'it had lost its latest changes'
    return isSmall(path) || !isSpareCurrent ? faultIn(db) : undefined
  })
  return { damage, isSpareCurrent }
}

function isSmall(path: string): boolean {
  return statSync(path).size <= CHECKED_BYTES_MAX
}

function faultIn(db: Database): string | undefined {
  const verdict = String(db.prepare('PRAGMA quick_check(1)').get()?.quick_check)
  return verdict === 'ok' ? undefined : verdict.split('\n').at(-1)
}

/** Undefined for a database in memory. */
export function spareOf(db: Database): Spare | undefined {
  return db instanceof WatchedDatabase ? db.spare : undefined
}

/**
 * Truncates the write-ahead log, so that no file retains deleted data. Waits for readers in other processes; if they
 * persist, the log is truncated later.
 */
export function dropHistory(db: Database): void {
  db.prepare('PRAGMA wal_checkpoint(TRUNCATE)').get()
  spareOf(db)?.dropHistory()
}

/** Removes the pre-upgrade copy and damaged files, which may retain deleted data. */
export function dropCopies(db: Database): void {
  const path = db.location()
  if (path === null) return
  dropCopy(path)
  dropDamaged(path)
}

/** Deletes a closed database with all its copies. The file itself goes last, so that an interrupted removal is noticed. */
export function removeDatabase(path: string): void {
  removeSpare(path)
  dropCopy(path)
  dropDamaged(path)
  for (const suffix of ['-wal', '-shm', '']) rmSync(`${path}${suffix}`, { force: true })
}

/**
 * Migrates one part's tables: `steps[i]` turns version i into i + 1, in its own transaction. schema.ts must list the
 * number of steps.
 *
 * @throws {AgentError} `failed` if a newer agent wrote the file.
 */
export function migrate(db: Database, part: string, steps: readonly string[]): void {
  if (steps.length !== (SCHEMA_VERSIONS[part] ?? steps.length))
    throw new Error(`the version of ${part} in engine/state/schema.ts must be ${steps.length}`)
  const row = db.prepare('SELECT version FROM schema_versions WHERE part = ?').get(part) as
    | { version: number }
    | undefined
  const version = row?.version ?? 0
  if (version > steps.length) {
    throw new AgentError(
      'failed',
      `the state was written by a newer agent (${part} version ${version}, known here: ${steps.length})`,
      {
        next: 'Install the newer agent again, or use another --state directory.',
      },
    )
  }
  for (const [at, step] of steps.entries()) {
    if (at < version) continue
    spareOf(db)?.outdate()
    transaction(db, () => {
      db.exec(step)
      db.prepare(
        'INSERT INTO schema_versions (part, version) VALUES (?, ?) ON CONFLICT (part) DO UPDATE SET version = excluded.version',
      ).run(part, at + 1)
    })
  }
}

/** Runs `work` atomically. Does not nest. */
export function transaction<T>(db: Database, work: () => T): T {
  db.exec('BEGIN IMMEDIATE')
  try {
    const result = work()
    db.exec('COMMIT')
    return result
  } catch (error) {
    if (db.isTransaction) db.exec('ROLLBACK')
    throw error
  }
}

/** Like `transaction`, but also survives a power cut if the disk honours fsync. For irreplaceable data. Joins a running transaction. */
export function durably<T>(db: Database, work: () => T): T {
  if (db.isTransaction) return work()
  db.exec('PRAGMA synchronous = FULL')
  try {
    const result = transaction(db, () => {
      const changes = totalChanges(db)
      const done = work()
      if (totalChanges(db) !== changes) db.exec(`PRAGMA main.user_version = ${generationOf(db) + 1}`)
      return done
    })
    spareOf(db)?.update({ isDurable: true })
    return result
  } finally {
    db.exec('PRAGMA synchronous = NORMAL')
  }
}

function totalChanges(db: Database): unknown {
  return db.prepare('SELECT total_changes() AS count').get()?.count
}
