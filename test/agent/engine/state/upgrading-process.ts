/**
 * For upgrade.test.ts: brings a database of an older agent to the versions of today, and dies by SIGKILL right after a given number of
 * writing statements. `node upgrading-process.ts PATH STATEMENTS`.
 */
import { DatabaseSync, StatementSync } from 'node:sqlite'
import { BlobIndex } from '../../../../agent/engine/content/store/blob-index.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'

const [, , path = '', statements = ''] = process.argv
let left = Number(statements)

function counted<Work extends (...values: never[]) => unknown>(work: Work): Work {
  return new Proxy(work, {
    apply(target, self, values) {
      const result: unknown = Reflect.apply(target, self, values)
      if (--left === 0) process.kill(process.pid, 'SIGKILL')
      return result
    },
  })
}
for (const [prototype, method] of [
  [DatabaseSync.prototype, 'exec'],
  [StatementSync.prototype, 'run'],
] as const)
  Reflect.set(prototype, method, counted(Reflect.get(prototype, method)))

const db = openDatabase(path)
new BlobIndex(db)
db.close()
