/** Ends the tokens in a restored database. Nothing else knows which of them were used or removed after the backup, so those would work again. */
import { DatabaseSync } from 'node:sqlite'

export type EndedTokens = { invitations: number; accessTokens: number }

/** The database may have the schema of any earlier agent. */
export function endTokens(path: string): EndedTokens {
  using db = new DatabaseSync(path)
  const empty = (table: string, where = 'true') => {
    if (db.prepare("SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?").get(table) === undefined) return 0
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
