/** Root follows only those links to a destination that no other user could have placed. */
import { chmodSync, chownSync, mkdirSync, mkdtempSync, readdirSync, rmSync, symlinkSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, test, vi } from 'vitest'
import { createDestination } from '../../../agent/folders/commands/destination.ts'
import { needs } from '../../needs.ts'

const OTHER_UID = 41_991

describe('a destination of root', needs('root'), () => {
  let top = ''
  const at = (path: string) => join(top, path)
  beforeEach(() => {
    top = mkdtempSync(join(tmpdir(), 'undernet-destination-'))
    for (const path of ['outer/inner', 'real']) mkdirSync(at(path), { recursive: true })
    symlinkSync('../../real', at('outer/inner/link'))
  })
  afterEach(() => {
    vi.unstubAllEnvs()
    rmSync(top, { recursive: true })
  })

  test.each([0, OTHER_UID])('is created behind a link of root or of whoever ran sudo (%i)', (uid) => {
    vi.stubEnv('SUDO_UID', String(OTHER_UID))
    chownSync(at('outer'), uid, uid)
    expect(createDestination(at('outer/inner/link/a/b'))).toEqual({ path: at('real/a/b'), isExposed: false })
  })

  test.each([
    ['belongs to another user', () => chownSync(at('outer'), OTHER_UID, 0)],
    ['anyone may change', () => chmodSync(at('outer'), 0o777)],
    ['is like /tmp', () => chmodSync(at('outer/inner'), 0o1777)],
  ])('is refused at a link in a directory that %s', (_, expose) => {
    expose()
    expect(() => createDestination(at('outer/inner/link/a'))).toThrow('another user could have placed')
    expect(readdirSync(at('real'))).toEqual([])
  })

  test('may be in another user’s directory', () => {
    chownSync(at('outer'), OTHER_UID, 0)
    expect(createDestination(at('outer/new'))).toEqual({ path: at('outer/new'), isExposed: true })
  })

  test('is refused at a loop of links', () => {
    symlinkSync(at('loop'), at('loop'))
    expect(() => createDestination(at('loop'))).toThrow('too many levels')
  })
})
