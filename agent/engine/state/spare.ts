/**
 * A database's spare: a second file with all of its rows that cannot be had again (tables.ts), from which repair.ts rebuilds it.
 *
 * Temporary triggers note which rows change, and those are copied once their transaction is over, through a connection of its own. So the spare
 * always shows a committed state, and no fault of it can fail a write. It is written afresh after a migration, after an unclean stop, and if it
 * is itself damaged or missing.
 */
import { rmSync, statSync } from 'node:fs'
import { DatabaseSync, type SQLInputValue } from 'node:sqlite'
import { reasonOf } from '../../base/error.ts'
import { isDamage } from './disk.ts'
import { copyRows, copyTables, generationOf, quoted, restOfSchema, type Table, tablesOf } from './tables.ts'

/** Unlike the database's other companions, its name does not match `*.db*`, which people move away as one. */
const SPARE_SUFFIX = '.spare'
/** Changes are copied before anyone hears of them, except those that are frequent and cheap to lose. Conditions as in tables.ts. */
const MAY_WAIT: Readonly<Record<string, string>> = {
  content_blobs: 'true',
  content_fetched: 'true',
  content_notes: 'true',
  content_partials: 'true',
  content_pinned: 'true',
  content_pins: "ROW.reason GLOB 'temporary:*'",
  content_reasons: 'true',
  content_unsynced: 'true',
  image_history: 'true',
  known_peers: 'NOT ROW.is_member',
  nix_held: 'NOT ROW.pushed',
  uptime: 'true',
}
/** Those wait this long, or for this many rows, which take a few milliseconds to copy. A copy that failed waits as long. */
const WAITING = { msMax: 10_000, rowsMax: 512 }
/** A spare that has fallen this far behind is written afresh, so that memory stays bounded while the disk is full. */
const BEHIND_ROWS_MAX = 100_000
const EVENTS = { INSERT: ['new'], UPDATE: ['old', 'new'], DELETE: ['old'] }

type Watched = { table: Table; keys: Map<string, SQLInputValue[]>; copy?: ReturnType<typeof copyRows> }
/** `stamp` describes the database's files after a clean stop. `damage` is what the agent found wrong with it while running. */
type SpareNotes = { generation: number; stamp: string | undefined; damage: string | undefined }

export class Spare {
  /** Why the spare is not up to date. */
  fault: string | undefined
  readonly #db: DatabaseSync
  readonly #path: string
  #file: DatabaseSync | undefined
  /** Undefined while the spare has to be written afresh. */
  #watched: Watched[] | undefined
  #changedRows = 0
  #isDue = false
  #isDamaged = false
  #timer: NodeJS.Timeout | undefined

  /** `isCurrent`: the spare is sound, and the database has not changed since both were closed. */
  constructor(db: DatabaseSync, path: string, isCurrent: boolean) {
    this.#db = db
    this.#path = path
    // Otherwise a row that REPLACE deletes would fire no trigger.
    db.exec('PRAGMA recursive_triggers = ON')
    db.function('spare_changed', { varargs: true, useBigIntArguments: true }, (table, mayWait, ...key) => {
      this.#changed(Number(table), Boolean(mayWait), key)
      return null
    })
    if (!isCurrent) this.outdate()
    else
      this.#attempt(() => {
        this.#open().exec("DELETE FROM spare_notes WHERE name = 'stamp'")
        this.#watch(tablesOf(db))
      })
  }

  /** Call before the schema changes. */
  outdate(): void {
    if (this.#watched !== undefined) this.#unwatch()
    this.#copySoon()
  }

  /** Copies what has changed. With `isDurable`, that survives a power cut. Never throws. */
  update({ isDurable = false } = {}): void {
    this.#isDue = false
    if (!this.#db.isOpen || this.#isDamaged || (this.#watched !== undefined && this.#changedRows === 0)) return
    if (this.#db.isTransaction) this.#copyLater()
    else this.#copy(isDurable)
  }

  #copy(isDurable: boolean): void {
    this.#attempt(() => {
      const file = this.#open()
      const tables = this.#watched === undefined ? tablesOf(this.#db) : undefined
      file.exec(`PRAGMA synchronous = ${isDurable ? 'FULL' : 'NORMAL'}; BEGIN`)
      if (tables === undefined) this.#copyChanged(file)
      else this.#copyAll(file, tables)
      const generation = generationOf(this.#db)
      if (generation !== generationOf(file)) file.exec(`PRAGMA user_version = ${generation}`)
      file.exec('COMMIT')
      if (tables !== undefined) this.#watch(tables)
      for (const { keys } of this.#watched ?? []) keys.clear()
      this.#changedRows = 0
      this.fault = undefined
    })
  }

  /** Leaves no deleted data in the spare's files. */
  dropHistory(): void {
    this.update()
    this.#attempt(() => this.#file?.exec('PRAGMA wal_checkpoint(TRUNCATE)'))
  }

  /** Has the next start rebuild the database. What is written to it from now on is not believed. */
  condemn(damage: string): void {
    this.#isDamaged = true
    // A copy may be under way.
    this.#closeFile()
    this.#note('damage', damage)
  }

  /** Call `update` before the database closes, and this afterwards. */
  close(): void {
    const stamp = stampOf(this.#path)
    if (this.#watched !== undefined && this.#changedRows === 0 && !this.#isDamaged && stamp) this.#note('stamp', stamp)
    clearTimeout(this.#timer)
    this.#closeFile()
  }

  #note(name: string, value: string): void {
    this.#attempt(() => this.#open().prepare('REPLACE INTO spare_notes VALUES (?, ?)').run(name, value))
  }

  #changed(table: number, mayWait: boolean, key: SQLInputValue[]): void {
    this.#watched?.[table]?.keys.set(JSON.stringify(key.map(String)), key)
    if (++this.#changedRows <= WAITING.rowsMax && mayWait) this.#copyLater()
    else if (this.fault === undefined || !mayWait) this.#copySoon()
  }

  #copySoon(): void {
    if (!this.#isDue) queueMicrotask(() => this.update())
    this.#isDue = true
  }

  #copyLater(): void {
    this.#timer ??= setTimeout(() => {
      this.#timer = undefined
      this.update()
    }, WAITING.msMax).unref()
  }

  #copyChanged(file: DatabaseSync): void {
    for (const one of this.#watched ?? []) {
      if (one.keys.size === 0) continue
      one.copy ??= copyRows(this.#db, file, one.table)
      one.copy(one.keys.values())
    }
  }

  #copyAll(file: DatabaseSync, tables: readonly Table[]): void {
    for (const { name } of tablesOf(file)) file.exec(`DROP TABLE ${quoted(name)}`)
    file.exec('DELETE FROM spare_notes; DELETE FROM spare_schema')
    copyTables(this.#db, file, tables)
    const insert = file.prepare('INSERT INTO spare_schema VALUES (?)')
    for (const sql of restOfSchema(this.#db)) insert.run(sql)
  }

  #watch(tables: readonly Table[]): void {
    this.#watched = tables.map((table) => ({ table, keys: new Map() }))
    this.#db.exec(tables.flatMap(triggersOf).join(';'))
  }

  #unwatch(): void {
    const names = this.#db.prepare("SELECT name FROM temp.sqlite_schema WHERE name GLOB 'spare_*'").all()
    this.#db.exec(names.map(({ name }) => `DROP TRIGGER temp.${String(name)};`).join(''))
    this.#watched = undefined
  }

  #open(): DatabaseSync {
    if (this.#file !== undefined) return this.#file
    this.#file = new DatabaseSync(sparePathOf(this.#path), { enableForeignKeyConstraints: false })
    this.#file.exec(`
      PRAGMA journal_mode = WAL;
      PRAGMA synchronous = NORMAL;
      PRAGMA secure_delete = ON;
      PRAGMA cache_size = -512;
      CREATE TABLE IF NOT EXISTS spare_notes (name TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT;
      CREATE TABLE IF NOT EXISTS spare_schema (sql TEXT NOT NULL) STRICT;
    `)
    return this.#file
  }

  #closeFile(): void {
    this.#file?.close()
    this.#file = undefined
    for (const one of this.#watched ?? []) delete one.copy
  }

  #attempt(work: () => unknown): void {
    try {
      work()
    } catch (error) {
      this.fault = reasonOf(error)
      this.#closeFile()
      // If the damage is the database's, it has condemned itself by now.
      if (this.#isDamaged || !this.#db.isOpen) return
      this.#copyLater()
      if (isDamage(error)) removeSpare(this.#path)
      if (isDamage(error) || this.#changedRows > BEHIND_ROWS_MAX) this.#unwatch()
    }
  }
}

/** `path` is the database's, here and below. */
export function sparePathOf(path: string): string {
  return path.replace(/\.db$/, '') + SPARE_SUFFIX
}

export function removeSpare(path: string): void {
  for (const suffix of ['-wal', '-shm', '-journal', '']) rmSync(sparePathOf(path) + suffix, { force: true })
}

/** What a spare says about its database. @throws if it is damaged */
export function notesIn(spare: DatabaseSync): SpareNotes {
  const note = spare.prepare('SELECT value FROM spare_notes WHERE name = ?')
  const [stamp, damage] = ['stamp', 'damage'].map((name) => note.get(name)?.value as string | undefined)
  return { generation: generationOf(spare), stamp, damage }
}

/** Changes whenever a program writes to the database or replaces it. Undefined if it is missing. */
export function stampOf(path: string): string | undefined {
  const [file, log] = [path, `${path}-wal`].map((one) => statSync(one, { bigint: true, throwIfNoEntry: false }))
  return file && `${file.ino} ${file.size} ${file.ctimeNs} ${log?.size ?? 0}`
}

function triggersOf({ name, key, kept }: Table, nth: number): string[] {
  if (kept === undefined) return []
  return Object.entries(EVENTS).map(([event, rows]) => {
    const calls = rows.map((row) => {
      const values = [nth, MAY_WAIT[name] ?? 'false', ...key.map((column) => `ROW.${column}`)]
      return `SELECT spare_changed(${values.join()}) WHERE ${kept};`.replaceAll('ROW', row)
    })
    return `CREATE TEMP TRIGGER spare_${nth}_${event} AFTER ${event} ON main.${quoted(name)} BEGIN ${calls.join('')} END`
  })
}
