/**
 * Keeps room inside a database's own files, so that small transactions still commit when the disk is full.
 *
 * SQLite reuses free pages and its write-ahead log, and shrinks neither while the database is open. A separate file to delete in an emergency would
 * not do: whatever has filled the disk takes that room too, and ext4 gives it to root first. The database's spare needs no reserve, since it catches up later.
 */
import { statSync } from 'node:fs'
import { dirname } from 'node:path'
import type { Database } from './database.ts'
import { freeBytesOf } from './disk.ts'

/** More than the log holds between two checkpoints, which is 1,000 pages. */
const RESERVE_BYTES = 6 * 1024 * 1024
/** A reserve that fits into the log but not into the database file would block every later checkpoint. */
const FREE_BYTES_MIN = 8 * RESERVE_BYTES

/** Refills the reserve if it is low, and the disk has room. Cheap otherwise. */
export function reserveRoom(db: Database): void {
  const file = db.location()
  if (file === null || (freeBytesOf(dirname(file)) ?? 0) < FREE_BYTES_MIN) return
  const free = db
    .prepare('SELECT freelist_count * page_size AS bytes FROM pragma_freelist_count, pragma_page_size')
    .get()
  const logBytes = statSync(`${file}-wal`, { throwIfNoEntry: false })?.size ?? 0
  if (logBytes >= RESERVE_BYTES && Number(free?.bytes) >= RESERVE_BYTES / 2) return
  // Separate transactions, or the pages would never be written.
  db.exec(`
    CREATE TABLE IF NOT EXISTS reserved_room AS SELECT zeroblob(${RESERVE_BYTES});
    DROP TABLE reserved_room;
    PRAGMA wal_checkpoint;
  `)
}
