/** The agent needs Linux, and says so elsewhere. */
import { spawnSync } from 'node:child_process'
import { expect, it } from 'vitest'

it.each([
  ['darwin', 'macOS'],
  ['win32', 'Windows'],
])('on %s, says that %s is not supported', (platform, name) => {
  const pretending = `data:text/javascript,Object.defineProperty(process, 'platform', { value: '${platform}' })`
  const words = ['--import', pretending, 'agent/main.ts', 'version']
  expect(spawnSync(process.execPath, words, { encoding: 'utf8' })).toMatchObject({
    status: 1,
    stdout: '',
    stderr: expect.stringContaining(`${name} is not supported`),
  })
})
