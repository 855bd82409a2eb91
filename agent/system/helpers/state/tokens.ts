/** Ends the tokens in a restored database. Nothing else knows which of them were used or removed after the backup, so those would work again. */
import { DatabaseSync } from 'node:sqlite'
import { AgentError } from '../../../base/error.ts'

export type EndedTokens = { invitations: number; accessTokens: number }

const TABLES = /dashboard_sessions|dashboard_share|invitations|access_tokens/i

/** The database may have the schema of any earlier agent. @throws {AgentError} `corrupt` if a trigger or view could bring tokens back */
export function endTokens(path: string): EndedTokens {
  using db = new DatabaseSync(path)
  for (const { sql } of db.prepare('SELECT CAST(sql AS TEXT) AS sql FROM sqlite_master').iterate())
    if (TABLES.test(String(sql)) && !/^CREATE (?:TABLE|INDEX|UNIQUE INDEX) /.test(String(sql)))
      throw new AgentError('corrupt', 'its database has a trigger or view on tokens, which no agent creates', {
        next: 'Someone has tampered with it. Restore an older backup.',
      })
  const empty = (table: string, where = 'true') => {
    if (db.prepare(`PRAGMA table_info(${table})`).get() === undefined) return 0
    return Number(db.prepare(`DELETE FROM ${table} WHERE ${where}`).run().changes)
  }
  empty('dashboard_sessions')
  empty('dashboard_share')
  const isOpen = `expires_ms > ${Date.now()} AND uses > (SELECT count(*) FROM invitation_uses WHERE invitation = id)`
  const ended = { invitations: empty('invitations', isOpen), accessTokens: empty('access_tokens') }
  // A clock that is wrong now could have hidden one.
  empty('invitations')
  return ended
}
