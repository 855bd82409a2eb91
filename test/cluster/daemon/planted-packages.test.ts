/** Node looks for packages in every directory above a program. Another user may own one of those, as in /tmp. */
import { cpSync, existsSync, mkdirSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, onTestFinished, test } from 'vitest'
import { Bundle, run } from '../../support/agents.ts'

test('the bundle runs no optional package that lies above it', async () => {
  using bundle = await Bundle.build()
  const above = mkdtempSync(join(tmpdir(), 'undernet-planted-'))
  onTestFinished(() => rmSync(above, { recursive: true }))
  cpSync(bundle.directory, join(above, 'private'), { recursive: true })
  const [planted, ran] = [join(above, 'node_modules', 'bufferutil'), join(above, 'ran')]
  mkdirSync(planted, { recursive: true })
  writeFileSync(join(planted, 'index.js'), `require('node:fs').writeFileSync(${JSON.stringify(ran)}, '')`)
  const words = ['exec', 'web', '--socket', join(above, 'none.sock'), '--', 'true']
  const { stderr } = await run(process.execPath, [join(above, 'private', 'dist', 'main.js'), ...words])
  expect([stderr, existsSync(ran)]).toEqual([expect.stringContaining('no agent is running'), false])
})
