/**
 * The peers that were of use: the publishers in the open network whose content this node has most recently fetched by name. They come before strangers
 * in a full store (bounds.ts), and as sources. So nothing that a peer can bring about may add it here.
 *
 * Known gap: a stranger who overloads the store can tell which keys still get through, and so which are on this list.
 */
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import { type Database, migrate, transaction } from '../state/database.ts'

/** A tenth of the store's publishers, so that newcomers still find room. */
const USED_MAX = 1_000

const STEPS = ['CREATE TABLE used_publishers (nth INTEGER PRIMARY KEY, publisher TEXT NOT NULL UNIQUE) STRICT;']

export class UsedPublishers {
  readonly #db: Database
  /** Keys in hexadecimal, least recently used first. */
  #keys: string[]
  #known: ReadonlySet<string>
  /** Every eviction asks about every holder, which is too often to parse their ids. */
  readonly #peerIds: Set<string>

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'used-publishers', STEPS)
    const rows = db.prepare('SELECT publisher FROM used_publishers ORDER BY nth').all()
    this.#keys = rows.map(({ publisher }) => publisher as string)
    this.#known = new Set(this.#keys)
    this.#peerIds = new Set(this.#keys.map((key) => peerIdOf(fromHex(key))))
  }

  has(publisher: Uint8Array): boolean {
    return this.#known.has(hexOf(publisher))
  }

  hasPeer(peerId: string): boolean {
    return this.#peerIds.has(peerId)
  }

  add(publisher: Uint8Array): void {
    const key = hexOf(publisher)
    if (this.#keys.at(-1) === key) return
    const keys = [...this.#keys.filter((other) => other !== key), key]
    transaction(this.#db, () => {
      for (const oldest of keys.slice(0, -USED_MAX))
        this.#db.prepare('DELETE FROM used_publishers WHERE publisher = ?').run(oldest)
      this.#db.prepare('REPLACE INTO used_publishers (publisher) VALUES (?)').run(key)
    })
    for (const oldest of keys.slice(0, -USED_MAX)) this.#peerIds.delete(peerIdOf(fromHex(oldest)))
    this.#peerIds.add(peerIdOf(publisher))
    this.#keys = keys.slice(-USED_MAX)
    this.#known = new Set(this.#keys)
  }
}
