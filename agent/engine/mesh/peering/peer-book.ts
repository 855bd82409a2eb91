/**
 * Persists previously connected peers, so that a node can rejoin the mesh without a bootstrap or a LAN peer. Members of closed networks rank first and
 * are never displaced by strangers; then come peers that this node has dialled, then those that stayed for long. Within each rank, address
 * ranges take turns, newest peer first. Ranges are those that we observed, since a peer can announce any address.
 */
import { type Database, migrate, transaction } from '../../state/database.ts'
import { WriteBudget } from '../../state/write-budget.ts'
import { dialable, hostIn, siteOf } from '../addresses.ts'

/** Some 300 bytes each; after a few dozen that do not answer, older ones are no better. */
const PEERS_MAX = 1_000
/** Strangers of one site (addresses.ts). Keys are free, and a few peers are enough to find the rest. */
const SITE_PEERS_MAX = 8
/** A peer that stayed this long has served gossip and lookups, and is likely to be there again. */
const STAYED_MS = 10 * 60_000
/** Dropped at once from a full book, since ranking all of it takes milliseconds. */
const PRUNED = 50
const ADDRESSES_MAX = 16
/** A peer that comes and goes is not worth a write each time. */
const REWRITE_MS = 10 * 60_000
/** A few thousand writes for strangers that this node has dialled, and as many for the others. Beyond that they are not remembered. */
const WRITTEN_BYTES_PER_DAY_MAX = 64 * 1024 * 1024

const SCHEMA = [
  `CREATE TABLE known_peers (
     peer_id TEXT PRIMARY KEY,
     addresses TEXT NOT NULL,
     connected_ms INTEGER NOT NULL
   ) STRICT;
   CREATE INDEX known_peers_by_time ON known_peers (connected_ms);`,
  `ALTER TABLE known_peers ADD COLUMN is_member INTEGER NOT NULL DEFAULT 0;`,
  `ALTER TABLE known_peers ADD COLUMN was_dialled INTEGER NOT NULL DEFAULT 0;
   ALTER TABLE known_peers ADD COLUMN has_stayed INTEGER NOT NULL DEFAULT 0;
   ALTER TABLE known_peers ADD COLUMN site TEXT NOT NULL DEFAULT '';
   UPDATE known_peers SET site = peer_id;`,
  'ALTER TABLE known_peers ADD COLUMN member_range TEXT;',
]

const RANK = 'is_member DESC, was_dialled DESC, has_stayed DESC'
const BEST_FIRST = `FROM known_peers
  ORDER BY ${RANK}, row_number() OVER (PARTITION BY site ORDER BY ${RANK}, connected_ms DESC), connected_ms DESC`

/** `group` is the address range or relay that the connection came from. */
export type Sighting = { isMember: boolean; wasDialled: boolean; group: string }
export type KnownPeer = {
  peerId: string
  addresses: string[]
  connectedMs: number
  isMember: boolean
  wasDialled: boolean
  /** The address range that a member last came from. Behind a NAT, it is none of its addresses. */
  range?: string
}
type Row = {
  peer_id: string
  addresses: string
  connected_ms: number
  is_member: number
  was_dialled: number
  member_range: string | null
}

export class PeerBook {
  readonly #db: Database
  readonly #budgets = {
    dialled: new WriteBudget(WRITTEN_BYTES_PER_DAY_MAX),
    others: new WriteBudget(WRITTEN_BYTES_PER_DAY_MAX),
  }

  constructor(db: Database) {
    migrate(db, 'peers', SCHEMA)
    this.#db = db
  }

  /** Records a connected peer and its addresses. */
  remember(peerId: string, addresses: readonly string[], sighting: Sighting, nowMs: number): void {
    if (addresses.length === 0) return
    const json = JSON.stringify(addresses.slice(0, ADDRESSES_MAX))
    const known = this.#db.prepare('SELECT * FROM known_peers WHERE peer_id = ?').get(peerId) as Row | undefined
    const [isMember, wasDialled] = [Number(sighting.isMember), Number(sighting.wasDialled || known?.was_dialled === 1)]
    const isSame = known?.addresses === json && known.is_member === isMember && known.was_dialled === wasDialled
    // A relay's id has neither sign.
    const range = sighting.isMember && /[.:]/.test(sighting.group) ? sighting.group : (known?.member_range ?? null)
    if (isSame && known.member_range === range && nowMs - known.connected_ms < REWRITE_MS) return
    const site = siteOf(sighting.group)
    const put = this.#db.prepare(
      `INSERT INTO known_peers (peer_id, addresses, connected_ms, is_member, was_dialled, site, member_range) VALUES (?, ?, ?, ?, ?, ?, ?)
         ON CONFLICT (peer_id) DO UPDATE SET
           addresses = excluded.addresses, connected_ms = excluded.connected_ms, is_member = excluded.is_member,
           was_dialled = excluded.was_dialled, site = excluded.site, member_range = excluded.member_range`,
    )
    const write = () =>
      transaction(this.#db, () => {
        put.run(peerId, json, nowMs, isMember, wasDialled, site, range)
        this.#prune(site)
      })
    // A former member must lose its rank.
    if (sighting.isMember || known?.is_member === 1) write()
    else this.#budgets[sighting.wasDialled ? 'dialled' : 'others'].attempt(write)
  }

  /** Records how long a peer's connection has lasted. This writes once per row, so it needs no budget. */
  credit(peerId: string, lastedMs: number): void {
    if (lastedMs < STAYED_MS) return
    this.#db.prepare('UPDATE known_peers SET has_stayed = 1 WHERE peer_id = ? AND has_stayed = 0').run(peerId)
  }

  /** The best peers to dial, in order. */
  recent(limit: number): KnownPeer[] {
    const rows = this.#db.prepare(`SELECT * ${BEST_FIRST} LIMIT ?`).all(limit) as Row[]
    return rows.map((row) => ({
      peerId: row.peer_id,
      // Older agents stored whatever a peer announced.
      addresses: dialable(JSON.parse(row.addresses) as string[], row.peer_id)
        .filter((address) => hostIn(address) !== undefined)
        .map(String),
      connectedMs: row.connected_ms,
      isMember: row.is_member === 1,
      wasDialled: row.was_dialled === 1,
      ...(row.member_range !== null && { range: row.member_range }),
    }))
  }

  get size(): number {
    return (this.#db.prepare('SELECT count(*) AS size FROM known_peers').get() as { size: number }).size
  }

  #prune(site: string): void {
    this.#db
      .prepare(
        `DELETE FROM known_peers WHERE peer_id IN
           (SELECT peer_id FROM known_peers WHERE site = ? AND is_member = 0 ORDER BY ${RANK}, connected_ms DESC LIMIT -1 OFFSET ?)`,
      )
      .run(site, SITE_PEERS_MAX)
    if (this.size <= PEERS_MAX) return
    this.#db
      .prepare(`DELETE FROM known_peers WHERE peer_id IN (SELECT peer_id ${BEST_FIRST} LIMIT -1 OFFSET ?)`)
      .run(PEERS_MAX - PRUNED)
  }
}
