/**
 * Replaces a damaged or missing database by one that is built from its spare (spare.ts), or else from what is still readable in it, or else is
 * empty. The damaged file is set aside. The new database says what happened in its table `repairs`.
 *
 * A source is used whole or not at all: a node that had forgotten some revocations would not know that it had.
 */
import { existsSync, readdirSync, renameSync, rmSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { reasonOf } from '../../base/error.ts'
import { isDamage, syncPathNow } from './disk.ts'
import { sparePathOf } from './spare.ts'
import { copyTables, generationOf, restOfSchema, tablesOf } from './tables.ts'

/** Followed by the time. */
const DAMAGED_SUFFIX = '.damaged-'
const COMPANIONS = ['-wal', '-shm', '-journal']
/** A disk that keeps failing must not be filled as well. The oldest always stays, since the others descend from it. */
const DAMAGED_MAX = 3

export type Repair = {
  atMs: number
  /** What was wrong, such as `file is not a database`. */
  damage: string
  source: 'spare' | 'itself' | 'nothing'
  /** Where the damaged file is now. */
  aside: string | null
  /** Whether an agent has started completely since. */
  isSettled: number
}

/** Interrupting it loses nothing that the spare has. @throws if the disk is full */
export function repair(path: string, damage: string): void {
  const fresh = `${path}.new`
  const atMs = Date.now()
  const time = new Date(atMs).toISOString().replaceAll(':', '-')
  const aside = existsSync(path) ? `${path}${DAMAGED_SUFFIX}${time}` : null
  const sources = [
    ['spare', sparePathOf(path)],
    ['itself', path],
  ] as const
  try {
    const [source = 'nothing'] = sources.find(([kind, from]) => existsSync(from) && fill(fresh, from, kind)) ?? []
    if (source === 'nothing') rmSync(fresh, { force: true })
    using db = new DatabaseSync(fresh)
    db.exec(`CREATE TABLE IF NOT EXISTS repairs (
      atMs INTEGER NOT NULL, damage TEXT NOT NULL, source TEXT NOT NULL, aside TEXT, isSettled INTEGER NOT NULL
    ) STRICT`)
    db.prepare('INSERT INTO repairs VALUES (?, ?, ?, ?, 0)').run(atMs, damage, source, aside)
  } catch (error) {
    rmSync(fresh, { force: true })
    throw error
  }
  syncPathNow(fresh)
  for (const old of damagedFiles(path).slice(1, 2 - DAMAGED_MAX)) removeWithCompanions(old)
  for (const suffix of ['', ...COMPANIONS]) {
    if (aside !== null && existsSync(path + suffix)) renameSync(path + suffix, aside + suffix)
    else rmSync(path + suffix, { force: true })
  }
  renameSync(fresh, path)
  syncPathNow(dirname(path))
}

/** Oldest first. */
export function repairsOf(db: DatabaseSync): Repair[] {
  if (db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = 'repairs'").get() === undefined) return []
  return db.prepare('SELECT * FROM repairs ORDER BY rowid').all() as Repair[]
}

/** Whether the database may not know of everything on the disk yet, because this start follows its repair. */
export function isJustRepaired(db: DatabaseSync): boolean {
  return repairsOf(db).some(({ isSettled }) => !isSettled)
}

export function settleRepairs(db: DatabaseSync): void {
  if (isJustRepaired(db)) db.exec('UPDATE repairs SET isSettled = 1')
}

/** When the database last had to start empty. It does not know what is older, so nothing older may be deleted as a leftover. */
export function emptiedMsOf(db: DatabaseSync): number | undefined {
  return repairsOf(db).findLast(({ source }) => source === 'nothing')?.atMs
}

/** Removes the files that were set aside, which may retain deleted data. */
export function dropDamaged(path: string): void {
  for (const file of damagedFiles(path)) removeWithCompanions(file)
}

/** Undefined if the check finds nothing. @throws unless the file is to blame */
export function damageIn(path: string, check: (db: DatabaseSync) => string | undefined): string | undefined {
  try {
    using db = new DatabaseSync(path, { timeout: 5_000 })
    return check(db)
  } catch (error) {
    if (!isDamage(error, { isOpening: true })) throw error
    return reasonOf(error)
  }
}

/** Returns false if the source is damaged too. */
function fill(fresh: string, source: string, kind: Repair['source']): boolean {
  rmSync(fresh, { force: true })
  using to = new DatabaseSync(fresh, { enableForeignKeyConstraints: false })
  const damage = damageIn(source, (from) => {
    const tables = tablesOf(from)
    if (!tables.some(({ name }) => name === 'schema_versions')) return 'it is empty'
    to.exec(`PRAGMA journal_mode = MEMORY; BEGIN; PRAGMA user_version = ${generationOf(from)}`)
    copyTables(from, to, tables)
    const listed = kind === 'spare' && from.prepare('SELECT sql FROM spare_schema ORDER BY rowid').all()
    for (const sql of listed ? listed.map((row) => String(row.sql)) : restOfSchema(from)) to.exec(sql)
    to.exec('COMMIT')
    return undefined
  })
  return damage === undefined
}

function damagedFiles(path: string): string[] {
  const isOne = (name: string) => name.startsWith(basename(path) + DAMAGED_SUFFIX) && name.endsWith('Z')
  return readdirSync(dirname(path))
    .filter(isOne)
    .sort()
    .map((name) => join(dirname(path), name))
}

function removeWithCompanions(file: string): void {
  for (const suffix of [...COMPANIONS, '']) rmSync(file + suffix, { force: true })
}
