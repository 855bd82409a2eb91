/**
 * The records that the open network's store has evicted. A fresh record gets room at the expense of others, but only once: otherwise nodes
 * would bring each other's evicted records back at every sync.
 *
 * The size is fixed, and a new key replaces a random older one. A forgotten record may get in once more, so even a flood that fills the table dies down,
 * and nothing that is new is refused for it.
 */
import { createHash, randomBytes } from 'node:crypto'
import type { Key } from './record-tables.ts'

/** 12 bytes each. */
const SLOTS = 2 ** 18

export type Version = Key & { readonly seq: number }

export class Evicted {
  readonly #secret = randomBytes(32)
  /** Most nodes never evict anything. */
  #table: { prints: Uint32Array; seqs: Float64Array } | undefined

  add(version: Version): void {
    if (this.covers(version)) return
    const { slot, print } = this.#placeOf(version)
    this.#table ??= { prints: new Uint32Array(SLOTS), seqs: new Float64Array(SLOTS) }
    this.#table.prints[slot] = print
    this.#table.seqs[slot] = version.seq
  }

  /** Also true for an older version, which must not take the room that the newer one is refused. */
  covers(version: Version): boolean {
    if (this.#table === undefined) return false
    const { slot, print } = this.#placeOf(version)
    return this.#table.prints[slot] === print && version.seq <= (this.#table.seqs[slot] ?? 0)
  }

  /** No other node can predict it, so none can choose keys that replace each other. */
  #placeOf({ publisher, kind, name }: Key): { slot: number; print: number } {
    const hash = createHash('sha256').update(this.#secret).update(publisher).update(`${kind}\0${name}`).digest()
    return { slot: hash.readUInt32BE(0) % SLOTS, print: hash.readUInt32BE(4) }
  }
}
