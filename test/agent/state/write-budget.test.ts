/** Measuring what a commit writes. */
import { mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { openDatabase } from '../../../agent/state/database.ts'
import { bytesWritten } from '../../../agent/state/write-budget.ts'

const MIB = 1024 * 1024

it('measures commits across checkpoints, and guesses while a query is open', () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-budget-'))
  using db = openDatabase(join(directory.path, 'state.db'))
  db.exec(`CREATE TABLE a (bytes BLOB); INSERT INTO a VALUES (randomblob(${5 * MIB})), (NULL)`)
  const rewrite = () => db.exec(`UPDATE a SET bytes = randomblob(${5 * MIB}) WHERE rowid = 1`)
  // Each ends in a checkpoint, and leaves the log as long as it was.
  for (let nth = 0; nth < 3; nth++) expect(bytesWritten(db, rewrite) / MIB).toBeCloseTo(10, 0)
  expect(bytesWritten(db, () => db.exec('DELETE FROM a WHERE rowid = 3'))).toBe(0)
  for (const _row of db.prepare('SELECT rowid FROM a').iterate())
    expect(bytesWritten(db, () => db.exec('UPDATE a SET bytes = 1 WHERE rowid = 2'))).toBe(MIB)
})
