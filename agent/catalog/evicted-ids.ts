/**
 * The ids of records that the open network's store has evicted. A fresh record gets room at the expense of others, but only once: otherwise nodes
 * would bring each other's evicted records back at every sync.
 *
 * The size is fixed, and a new id replaces a random older one. A forgotten record may get in once more, so even a flood that fills the table dies down,
 * and nothing that is new is refused for it.
 */
import { createHash, randomBytes } from 'node:crypto'

/** Four bytes each. */
const SLOTS = 2 ** 19

export class EvictedIds {
  readonly #secret = randomBytes(32)
  /** Most nodes never evict anything. */
  #prints: Uint32Array | undefined

  add(id: Uint8Array): void {
    const { slot, print } = this.#placeOf(id)
    this.#prints ??= new Uint32Array(SLOTS)
    this.#prints[slot] = print
  }

  has(id: Uint8Array): boolean {
    if (this.#prints === undefined) return false
    const { slot, print } = this.#placeOf(id)
    return this.#prints[slot] === print
  }

  /** No other node can predict it, so none can choose ids that replace each other. */
  #placeOf(id: Uint8Array): { slot: number; print: number } {
    const hash = createHash('sha256').update(this.#secret).update(id).digest()
    return { slot: hash.readUInt32BE(0) % SLOTS, print: hash.readUInt32BE(4) }
  }
}
