/**
 * The secrets of the dashboard: one-time codes, the sessions that browsers get for them, and the key of the read-only link.
 *
 * Sessions survive a restart, and only their hashes are stored. The key is stored as it is, so that `--share` can print the same link again.
 *
 * Known gap: if systemd does not hold the port, another user can take it while the agent is down, and leave a script
 * that later uses a session.
 */
import { createHash, randomBytes } from 'node:crypto'
import { type Database, durably, migrate } from '../../engine/state/database.ts'

/** Long enough to paste a link into a browser. */
export const CODE_MS = 5 * 60_000
const CODES_MAX = 16
const SESSION_MS = 30 * 24 * 3_600_000
/** The oldest make way for new ones. */
const SESSIONS_MAX = 32

const STEPS = [
  `CREATE TABLE dashboard_sessions (hash TEXT PRIMARY KEY, expires INTEGER NOT NULL) STRICT;
   CREATE TABLE dashboard_share (network TEXT NOT NULL, key TEXT NOT NULL) STRICT`,
]

/** `network` is an id. */
export type Shared = { network: string; key: string }

export class Sessions {
  readonly #db: Database
  /** When each code expires, on the monotonic clock, by its hash. */
  readonly #codes = new Map<string, number>()

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'dashboard', STEPS)
  }

  newCode(): string {
    const code = newSecret()
    const [oldest = ''] = this.#codes.keys()
    if (this.#codes.size >= CODES_MAX) this.#codes.delete(oldest)
    this.#codes.set(hashOf(code), performance.now() + CODE_MS)
    return code
  }

  /** Uses up a code, and returns the secret of a new session. Undefined if the code is unknown, used or expired. */
  redeem(code: string): string | undefined {
    const expiresMs = this.#codes.get(hashOf(code)) ?? 0
    this.#codes.delete(hashOf(code))
    if (expiresMs < performance.now()) return undefined
    const secret = newSecret()
    durably(this.#db, () => {
      this.#db
        .prepare(
          'DELETE FROM dashboard_sessions WHERE rowid NOT IN (SELECT rowid FROM dashboard_sessions ORDER BY rowid DESC LIMIT ?)',
        )
        .run(SESSIONS_MAX - 1)
      this.#db.prepare('INSERT INTO dashboard_sessions VALUES (?, ?)').run(hashOf(secret), Date.now() + SESSION_MS)
    })
    return secret
  }

  isSession(secret: string): boolean {
    const found = this.#db.prepare('SELECT 1 FROM dashboard_sessions WHERE hash = ? AND expires > ?')
    return found.get(hashOf(secret), Date.now()) !== undefined
  }

  /** Returns how many sessions there were. */
  endAll(): number {
    this.#codes.clear()
    return Number(durably(this.#db, () => this.#db.prepare('DELETE FROM dashboard_sessions').run()).changes)
  }

  shared(): Shared | undefined {
    return this.#db.prepare('SELECT network, key FROM dashboard_share').get() as Shared | undefined
  }

  /** Compares hashes, so that the time taken says nothing about the key. */
  isSharedKey(key: string): boolean {
    const shared = this.shared()
    return shared !== undefined && hashOf(shared.key) === hashOf(key)
  }

  share(network: string): Shared {
    const shared = { network, key: newSecret() }
    durably(this.#db, () => this.#db.prepare('INSERT INTO dashboard_share VALUES (:network, :key)').run(shared))
    return shared
  }

  unshare(): void {
    durably(this.#db, () => this.#db.exec('DELETE FROM dashboard_share'))
  }
}

/** 128 bits. */
function newSecret(): string {
  return randomBytes(16).toString('hex')
}

function hashOf(secret: string): string {
  return createHash('sha256').update(secret).digest('hex')
}
