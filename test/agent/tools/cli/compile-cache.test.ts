/** Node runs whatever is in its compile cache, so the service, whose user an intruder may have been, must not have one. */
import { execFileSync } from 'node:child_process'
import { chmodSync, mkdirSync, mkdtempSync, readdirSync, rmSync, symlinkSync } from 'node:fs'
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

it.each(['open/cache', 'link'])('is not used if others can replace a directory on the way: %s', (path) => {
  const place = mkdtempSync(join(tmpdir(), 'undernet-home-'))
  onTestFinished(() => rmSync(place, { recursive: true }))
  mkdirSync(join(place, 'open/cache'), { recursive: true, mode: 0o700 })
  chmodSync(join(place, 'open'), 0o777)
  symlinkSync('open/cache', join(place, 'link'))
  execFileSync(process.execPath, ['agent/main.ts', '--help'], { env: { XDG_CACHE_HOME: join(place, path) } })
  expect(readdirSync(join(place, 'open/cache'))).toEqual([])
})
