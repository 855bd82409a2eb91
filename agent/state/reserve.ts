/**
 * Keeps room inside a database's own files, so that small transactions still commit when the disk is full.
 *
 * SQLite reuses free pages and its write-ahead log, and shrinks neither while the database is open. A separate file to delete in an emergency would
 * not do: whatever has filled the disk takes that room too, and ext4 gives it to root first.
 */
import { statSync } from 'node:fs'
import { dirname } from 'node:path'
import type { Database } from './database.ts'
import { freeBytesOf } from './disk.ts'

/** More than the log holds between two checkpoints, which is 1,000 pages. */
const RESERVE_BYTES = 6 * 1024 * 1024
/** A reserve that fits into the log but not into the database file would block every later checkpoint. */
const FREE_BYTES_MIN = 8 * RESERVE_BYTES

/** Refills the reserve of each attached file if it is low, and the disk has room. Cheap otherwise. */
export function reserveRoom(db: Database): void {
  for (const { name, file } of db.prepare('PRAGMA database_list').all() as { name: string; file: string }[]) {
    if (file === '' || (freeBytesOf(dirname(file)) ?? 0) < FREE_BYTES_MIN) continue
    const pragma = (what: string) => Number(db.prepare(`PRAGMA ${name}.${what}`).get()?.[what])
    const logBytes = statSync(`${file}-wal`, { throwIfNoEntry: false })?.size ?? 0
    if (logBytes >= RESERVE_BYTES && pragma('freelist_count') * pragma('page_size') >= RESERVE_BYTES / 2) continue
    // Separate transactions, or the pages would never be written.
    db.exec(`
      CREATE TABLE IF NOT EXISTS ${name}.reserved_room AS SELECT zeroblob(${RESERVE_BYTES});
      DROP TABLE ${name}.reserved_room;
      PRAGMA ${name}.wal_checkpoint;
    `)
  }
}
