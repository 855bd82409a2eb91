/**
 * Access tokens for the HTTPS endpoint, and the signatures that each has used. A signature is verified by making it again, so the secret keys are
 * stored as they are. Used signatures are in the database so that a restart does not allow a replay.
 */
import { randomBytes } from 'node:crypto'
import { AgentError, reasonOf } from '../../base/error.ts'
import { type Database, durably, migrate, transaction } from '../../engine/state/database.ts'
import type { TokenView } from './schemas.ts'

const TOKENS_MAX = 64
/** Per token: a hundred requests a second, for as long as a signature is valid. */
const SIGNATURES_MAX = 30_000

const SCHEMA = [
  `CREATE TABLE access_tokens (
     accessToken TEXT PRIMARY KEY, name TEXT NOT NULL UNIQUE, may TEXT NOT NULL, created TEXT NOT NULL, secretKey TEXT NOT NULL
   ) STRICT;
   CREATE TABLE used_signatures (signature TEXT PRIMARY KEY, token TEXT NOT NULL, expires INTEGER NOT NULL) STRICT, WITHOUT ROWID;
   CREATE INDEX used_signatures_by_token ON used_signatures (token, expires)`,
]

export type Token = TokenView & { secretKey: string }

export class Tokens {
  readonly #db: Database
  /** Tokens that were removed, but are still in the database because it could not be written. */
  readonly #disabled = new Set<string>()

  constructor(db: Database) {
    this.#db = db
    migrate(db, 'access-tokens', SCHEMA)
  }

  list(): TokenView[] {
    return this.#db
      .prepare('SELECT accessToken, name, may, created FROM access_tokens ORDER BY name')
      .all() as TokenView[]
  }

  get(accessToken: string): Token | undefined {
    if (this.#disabled.has(accessToken)) return undefined
    return this.#db.prepare('SELECT * FROM access_tokens WHERE accessToken = ?').get(accessToken) as Token | undefined
  }

  /** @throws {AgentError} `taken`, `limit` */
  create({ name, may }: Pick<Token, 'name' | 'may'>): Token {
    const all = this.list()
    if (all.some((one) => one.name === name))
      throw new AgentError('taken', `an access token called ${name} already exists`, {
        next: `Choose another name, or remove it with \`agent access-token rm ${name}\`.`,
      })
    if (all.length >= TOKENS_MAX)
      throw new AgentError('limit', `this node already has ${TOKENS_MAX} access tokens`, {
        next: 'Remove one that `agent access-token ls` shows.',
      })
    const token = {
      accessToken: `UN${randomBytes(12).toString('hex').toUpperCase()}`,
      name,
      may,
      created: new Date().toISOString(),
      secretKey: randomBytes(32).toString('hex'),
    }
    const insert = this.#db.prepare(
      'INSERT INTO access_tokens VALUES (:accessToken, :name, :may, :created, :secretKey)',
    )
    durably(this.#db, () => insert.run(token))
    return token
  }

  /** `onDisabled` is called as soon as the token no longer works, even if that cannot be saved. @throws {AgentError} `not-found`, `limit` */
  remove(reference: string, onDisabled: (token: TokenView) => void): TokenView {
    const token = this.list().find(({ name, accessToken }) => name === reference || accessToken === reference)
    if (token === undefined)
      throw new AgentError('not-found', `no access token is called ${reference}`, {
        next: '`agent access-token ls` lists them.',
      })
    this.#disabled.add(token.accessToken)
    onDisabled(token)
    try {
      durably(this.#db, () => {
        this.#db.prepare('DELETE FROM access_tokens WHERE accessToken = ?').run(token.accessToken)
        this.#db.prepare('DELETE FROM used_signatures WHERE token = ?').run(token.accessToken)
      })
    } catch (cause) {
      throw new AgentError(
        'limit',
        `the access token ${token.name} is disabled only until the agent restarts: ${reasonOf(cause)}`,
        {
          cause,
          next: `Free some disk space, then run \`agent access-token rm ${token.name}\` again.`,
        },
      )
    }
    this.#disabled.delete(token.accessToken)
    return token
  }

  /** Remembers a verified signature until it expires. @throws {AgentError} `not-allowed` if it was used before or has expired; `limit` */
  spend({ accessToken }: Token, signature: string, expiresMs: number, nowMs: number): void {
    const db = this.#db
    // It may have expired since it was verified, and its first use would be forgotten below.
    if (expiresMs < nowMs)
      throw new AgentError('not-allowed', 'this signature has expired', { next: 'Sign the request anew.' })
    transaction(db, () => {
      db.prepare('DELETE FROM used_signatures WHERE token = ? AND expires < ?').run(accessToken, nowMs)
      const used = db.prepare('SELECT count(*) AS count FROM used_signatures WHERE token = ?').get(accessToken)
      if (Number(used?.count) >= SIGNATURES_MAX)
        throw new AgentError('limit', 'this access token has made too many requests', { next: 'Wait a few minutes.' })
      const insert = db.prepare('INSERT OR IGNORE INTO used_signatures VALUES (?, ?, ?)')
      if (insert.run(signature, accessToken, expiresMs).changes === 0)
        throw new AgentError('not-allowed', 'this signature has already been used', {
          next: 'Sign each request anew. To repeat one within a second, add a header X-Amz-Nonce with a random value.',
        })
    })
  }
}
