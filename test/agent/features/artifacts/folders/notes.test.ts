/** Where commands keep their notes about folders. */
import { chmodSync, chownSync, mkdirSync, mkdtempSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { Notes } from '../../../../../agent/features/artifacts/folders/commands/notes.ts'
import { needs } from '../../../../support/needs.ts'
import { NOBODY } from '../../../../support/users.ts'

it.for(['owns', 'can write to'])(
  'root keeps none below a directory that another user %s',
  needs('root'),
  async (how) => {
    const place = mkdtempSync(join(tmpdir(), 'undernet-notes-'))
    onTestFinished(() => {
      vi.unstubAllEnvs()
      rmSync(place, { recursive: true })
    })
    const cache = join(place, 'theirs/cache')
    mkdirSync(cache, { recursive: true })
    if (how === 'owns') chownSync(join(place, 'theirs'), NOBODY, NOBODY)
    else chmodSync(join(place, 'theirs'), 0o777)
    vi.stubEnv('XDG_CACHE_HOME', cache)
    const notes = new Notes<number>('published', 'folder')
    expect([notes.write(1), await notes.lock(''), readdirSync(cache)]).toEqual([false, undefined, []])
  },
)
