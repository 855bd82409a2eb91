/** Ending the tokens in a database whose structure an intruder has changed. */
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { expect, it, onTestFinished } from 'vitest'
import { endTokens } from '../../../../agent/system/helpers/state/tokens.ts'

function database(change: string): string {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-tokens-'))
  onTestFinished(() => rmSync(directory, { recursive: true }))
  using db = new DatabaseSync(join(directory, 'state.db'))
  db.exec(`CREATE TABLE other AS SELECT 1 AS id; CREATE TABLE Access_Tokens AS SELECT 1 AS id; ${change}`)
  return join(directory, 'state.db')
}

it('finds a table however its name is capitalised', () => {
  expect(endTokens(database(''))).toEqual({ accessTokens: 1, invitations: 0 })
})

it.each([
  'CREATE TRIGGER t BEFORE DELETE ON access_tokens BEGIN SELECT RAISE(IGNORE); END',
  'CREATE TRIGGER t AFTER INSERT ON other BEGIN INSERT INTO ACCESS_TOKENS VALUES (1); END',
  'CREATE VIEW dashboard_sessions AS SELECT * FROM other',
])('refuses a database with %s', (change) => {
  expect(() => endTokens(database(change))).toThrow('trigger or view')
})
