/** What the state directory's owner plants there costs root's commands neither their time nor the machine's memory. */
import { execFileSync } from 'node:child_process'
import { mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { afterEach, beforeEach, describe, expect, it, vi } from 'vitest'
import { StateDirectory } from '../../../../agent/engine/state/directory.ts'
import { COPY_SUFFIX } from '../../../../agent/engine/state/upgrade.ts'
import { workOnState } from '../../../../agent/system/helpers/state/state-work.ts'
import { needs } from '../../../support/needs.ts'

const ENDLESS = 'WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c) SELECT count(*) FROM c'

describe('a planted file', needs('root'), () => {
  let directory = ''
  beforeEach(() => {
    directory = mkdtempSync(join(tmpdir(), 'undernet-planted-'))
  })
  afterEach(() => {
    vi.restoreAllMocks()
    rmSync(directory, { recursive: true })
  })

  function plant(name: string, sql: string, uid = 41993): void {
    using db = new DatabaseSync(join(directory, name))
    db.exec(sql)
    execFileSync('chown', ['-R', `${uid}:${uid}`, directory])
  }

  function undoWithTrigger(query: string, uid?: number) {
    plant(
      `state.db${COPY_SUFFIX}`,
      // A trigger on the tokens themselves would be refused.
      `CREATE TABLE access_tokens (id PRIMARY KEY); INSERT INTO access_tokens VALUES (1);
       CREATE TABLE other (id REFERENCES access_tokens ON DELETE CASCADE); INSERT INTO other VALUES (1);
       CREATE TRIGGER planted AFTER DELETE ON other BEGIN ${query}; END`,
      uid,
    )
    return workOnState('undoUpgrade', { directory })
  }

  it('is reported by the doctor', async () => {
    plant('a.db', `CREATE VIEW schema_versions (part, version) AS SELECT 1, (${ENDLESS})`)
    plant('b.db', 'CREATE TABLE schema_versions (part, version)')
    execFileSync('mkfifo', [join(directory, 'b.db-journal')])
    const findings = JSON.stringify(await workOnState('examine', { directory }))
    expect(findings).toContain('a.db is damaged: it has a view')
    expect(findings).toContain('b.db-journal is damaged: it is not a regular file')
  })

  it('cannot keep the helper running', async () => {
    const now = performance.now.bind(performance)
    vi.spyOn(performance, 'now').mockImplementation(() => 30 * now())
    await expect(undoWithTrigger(ENDLESS)).rejects.toThrow('took too long')
  })

  it.each([41993, 0])('cannot fill the memory in a directory of uid %i', async (uid) => {
    const blobs = Array.from({ length: 6 }, (_, nth) => `zeroblob(400000000 + ${nth}) || 'x'`)
    await expect(undoWithTrigger(`SELECT ${blobs.join()}`, uid)).rejects.toThrow('took too much memory')
  })

  it('is not followed to name the agent that holds the directory', () => {
    using held = StateDirectory.open(directory)
    writeFileSync(held.file('bait'), '{"pid":1}')
    rmSync(held.file('holder.json'))
    symlinkSync('bait', held.file('holder.json'))
    expect(() => StateDirectory.open(directory)).toThrow(/uses the state in \S+$/)
  })
})
