/**
 * Persists previously connected peers, so that a node can rejoin the mesh without a bootstrap or a LAN peer. Members of closed networks rank first and
 * are never displaced by strangers; the rest rank by recency.
 */
import { type Database, migrate } from '../../state/database.ts'
import { dialable, hostIn } from '../addresses.ts'

/** Some 300 bytes each; after a few dozen that do not answer, older ones are no better. */
const PEERS_MAX = 1_000
const ADDRESSES_MAX = 16
/** A peer that comes and goes is not worth a write each time. */
const REWRITE_MS = 10 * 60_000

const SCHEMA = [
  `CREATE TABLE known_peers (
     peer_id TEXT PRIMARY KEY,
     addresses TEXT NOT NULL,
     connected_ms INTEGER NOT NULL
   ) STRICT;
   CREATE INDEX known_peers_by_time ON known_peers (connected_ms);`,
  `ALTER TABLE known_peers ADD COLUMN is_member INTEGER NOT NULL DEFAULT 0;`,
]

export type KnownPeer = { peerId: string; addresses: string[]; connectedMs: number; isMember: boolean }
type Row = { peer_id: string; addresses: string; connected_ms: number; is_member: number }

export class PeerBook {
  readonly #db: Database

  constructor(db: Database) {
    migrate(db, 'peers', SCHEMA)
    this.#db = db
  }

  /** Records a connected peer, its addresses, and whether it shares a closed network with us. */
  remember(peerId: string, addresses: readonly string[], isMember: boolean, nowMs: number): void {
    if (addresses.length === 0) return
    const json = JSON.stringify(addresses.slice(0, ADDRESSES_MAX))
    const known = this.#db.prepare('SELECT * FROM known_peers WHERE peer_id = ?').get(peerId) as Row | undefined
    const isSame = known?.addresses === json && known.is_member === Number(isMember)
    if (isSame && nowMs - known.connected_ms < REWRITE_MS) return
    this.#db
      .prepare(
        `INSERT INTO known_peers (peer_id, addresses, connected_ms, is_member) VALUES (?, ?, ?, ?)
         ON CONFLICT (peer_id) DO UPDATE SET
           addresses = excluded.addresses, connected_ms = excluded.connected_ms, is_member = excluded.is_member`,
      )
      .run(peerId, json, nowMs, Number(isMember))
    if (known === undefined) this.#prune()
  }

  /** Members first, then the peers that were connected last. */
  recent(limit: number): KnownPeer[] {
    const rows = this.#db
      .prepare('SELECT * FROM known_peers ORDER BY is_member DESC, connected_ms DESC LIMIT ?')
      .all(limit) as Row[]
    return rows.map((row) => ({
      peerId: row.peer_id,
      // Older agents stored whatever a peer announced.
      addresses: dialable(JSON.parse(row.addresses) as string[], row.peer_id)
        .filter((address) => hostIn(address) !== undefined)
        .map(String),
      connectedMs: row.connected_ms,
      isMember: row.is_member === 1,
    }))
  }

  get size(): number {
    return (this.#db.prepare('SELECT count(*) AS size FROM known_peers').get() as { size: number }).size
  }

  #prune(): void {
    this.#db
      .prepare(
        `DELETE FROM known_peers WHERE peer_id IN
           (SELECT peer_id FROM known_peers ORDER BY is_member DESC, connected_ms DESC LIMIT -1 OFFSET ?)`,
      )
      .run(PEERS_MAX)
  }
}
