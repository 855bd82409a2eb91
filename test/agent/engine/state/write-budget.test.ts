/** Measuring what a commit writes. */
import { mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { bytesWritten } from '../../../../agent/engine/state/write-budget.ts'

const MIB = 1024 * 1024

it('counts the log and the checkpoint, and nothing for a commit that changes nothing', () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-budget-'))
  using db = openDatabase(join(directory.path, 'state.db'))
  db.exec('CREATE TABLE a (bytes BLOB)')
  const bytes = bytesWritten(() => db.exec(`INSERT INTO a VALUES (randomblob(${5 * MIB}))`))
  expect(Number(bytes) / MIB).toBeCloseTo(10, 0)
  expect(bytesWritten(() => db.exec('DELETE FROM a WHERE rowid = 3'))).toBe(0)
})
