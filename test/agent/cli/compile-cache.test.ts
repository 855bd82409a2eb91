/** Node runs whatever is in its compile cache, so the service, whose user an intruder may have been, must not have one. */
import { execFileSync } from 'node:child_process'
import { mkdtempSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'

it.each([
  { who: 'a person', isService: false, made: ['.cache'] },
  { who: 'the service', isService: true, made: [] },
])('for $who, leaves $made in the home directory', ({ isService, made }) => {
  const home = mkdtempSync(join(tmpdir(), 'undernet-home-'))
  onTestFinished(() => rmSync(home, { recursive: true }))
  const env = { HOME: home, ...(isService && { STATE_DIRECTORY: home }) }
  execFileSync(process.execPath, ['agent/main.ts', '--help'], { env })
  expect(readdirSync(home)).toEqual(made)
})
