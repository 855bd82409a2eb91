/** In a directory such as /tmp, another user can create root's state directory first, and hide it whenever root checks its owner. */
import * as fs from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { StateDirectory } from '../../../../agent/engine/state/directory.ts'
import { needs } from '../../../support/needs.ts'

vi.mock('node:fs', async (original) => ({ ...(await original<typeof fs>()) }))

const OTHER_UID = 41_993

it('refuses a state directory that is missing only while its owner is checked', needs('root'), () => {
  const top = fs.mkdtempSync(join(tmpdir(), 'undernet-state-race-'))
  onTestFinished(() => fs.rmSync(top, { recursive: true }))
  const [state, hidden] = [join(top, 'state'), join(top, 'hidden')]
  fs.mkdirSync(state)
  fs.chownSync(state, OTHER_UID, OTHER_UID)
  const { openSync } = fs
  using _hiding = vi.spyOn(fs, 'openSync').mockImplementation((path, flags) => {
    fs.renameSync(state, hidden)
    try {
      return openSync(path, flags)
    } finally {
      fs.renameSync(hidden, state)
    }
  })
  expect(() => StateDirectory.open(state)[Symbol.dispose]()).toThrow('cannot be used: ENOENT')
  expect(fs.readdirSync(state)).toEqual([])
})
