/**
 * Assigns each name a loopback address. It is derived from a hash of the name, so it is usually the same on every node. It is stored before it is
 * handed out, so it survives restarts and no two names share one.
 *
 * Names are evicted only when the table is full, from the network and member that have the most. A program may still use an evicted name's
 * address, so a member that could evict others' names could take their connections with a name that has the same hash.
 */
import { createHash } from 'node:crypto'
import { type Database, migrate, transaction } from '../../../engine/state/database.ts'
import { addressAt, placeOf, sizeOf } from './address-range.ts'
import type { AddressRange } from './keys.ts'

/** A network of a thousand nodes has a few thousand names, of which local programs use only some. */
const NAMES_MAX = 16_384
/** The maximum load factor of the range, so that probing finds a free address quickly. */
const FULL_PARTS = 3 / 4

const STEPS = [
  `CREATE TABLE name_addresses (name TEXT PRIMARY KEY, place INTEGER NOT NULL UNIQUE, used_ms INTEGER NOT NULL) STRICT;
   CREATE INDEX name_addresses_used ON name_addresses (used_ms)`,
  `ALTER TABLE name_addresses ADD COLUMN network TEXT NOT NULL DEFAULT '';
   ALTER TABLE name_addresses ADD COLUMN payer TEXT NOT NULL DEFAULT '';
   CREATE INDEX name_addresses_payer ON name_addresses (network, payer, used_ms)`,
]

const EVICT = `
  WITH n AS (SELECT network FROM name_addresses GROUP BY network ORDER BY count(*) DESC LIMIT 1),
       p AS (SELECT network, payer FROM name_addresses WHERE network = (SELECT network FROM n) GROUP BY payer ORDER BY count(*) DESC LIMIT 1)
  DELETE FROM name_addresses
  WHERE rowid = (SELECT rowid FROM name_addresses WHERE (network, payer) = (SELECT network, payer FROM p) ORDER BY used_ms LIMIT 1)`

/** Whose room a name takes: `payer` is the peer id of a member that offers it. */
export type Owner = { network: string; payer: string }

export type NamedAddress = { name: string; address: string; usedMs: number }

export class NameAddresses {
  readonly range: AddressRange
  readonly #db: Database
  readonly #max: number

  constructor(db: Database, range: AddressRange) {
    migrate(db, 'name-addresses', STEPS)
    this.#db = db
    this.range = range
    this.#max = Math.min(NAMES_MAX, Math.floor(sizeOf(range) * FULL_PARTS))
    // Left over from an earlier, larger range.
    db.prepare('DELETE FROM name_addresses WHERE place >= ?').run(sizeOf(range))
  }

  /** Returns a name's address, assigning one if necessary, and marks it as used. */
  use(name: string, nowMs: number, { network, payer }: Owner): string {
    const known = this.#db
      .prepare('UPDATE name_addresses SET used_ms = ?, network = ?, payer = ? WHERE name = ? RETURNING place')
      .get(nowMs, network, payer, name) as { place: number } | undefined
    return addressAt(this.range, known?.place ?? this.#add(name, nowMs, { network, payer }))
  }

  /** Looks up a name's address without assigning one. */
  get(name: string): string | undefined {
    const row = this.#db.prepare('SELECT place FROM name_addresses WHERE name = ?').get(name) as
      | { place: number }
      | undefined
    return row && addressAt(this.range, row.place)
  }

  /** Reverse lookup. */
  nameAt(address: string): string | undefined {
    const place = placeOf(this.range, address)
    if (place === undefined) return undefined
    const row = this.#db.prepare('SELECT name FROM name_addresses WHERE place = ?').get(place)
    return row?.name as string | undefined
  }

  /** Names used since `ms`, most recent first. */
  usedSince(ms: number): NamedAddress[] {
    const rows = this.#db
      .prepare('SELECT name, place, used_ms AS usedMs FROM name_addresses WHERE used_ms >= ? ORDER BY used_ms DESC')
      .all(ms) as { name: string; place: number; usedMs: number }[]
    return rows.map(({ name, place, usedMs }) => ({ name, address: addressAt(this.range, place), usedMs }))
  }

  #add(name: string, nowMs: number, { network, payer }: Owner): number {
    return transaction(this.#db, () => {
      const { count } = this.#db.prepare('SELECT count(*) AS count FROM name_addresses').get() as { count: number }
      for (let left = count; left >= this.#max; left--) this.#db.prepare(EVICT).run()
      const isTaken = this.#db.prepare('SELECT 1 FROM name_addresses WHERE place = ?')
      let place = createHash('sha256').update(name).digest().readUInt32BE(0) % sizeOf(this.range)
      while (isTaken.get(place) !== undefined) place = (place + 1) % sizeOf(this.range)
      this.#db
        .prepare('INSERT INTO name_addresses (name, place, used_ms, network, payer) VALUES (?, ?, ?, ?, ?)')
        .run(name, place, nowMs, network, payer)
      return place
    })
  }
}
