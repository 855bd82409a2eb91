/** The tarball's launcher, with `echo` in the place of Node. */
import { spawnSync } from 'node:child_process'
import { chownSync, mkdirSync, mkdtempDisposableSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { LAUNCHER } from '../../../../nix/tarball.ts'
import { needs } from '../../../support/needs.ts'
import { NOBODY } from '../../../support/users.ts'

describe('the tarball', needs('root'), () => {
  it('refuses to run if another user had left files where it was unpacked', () => {
    using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-tarball-'))
    const at = (path: string) => join(directory.path, path)
    mkdirSync(at('lib/node_modules/node'), { recursive: true })
    symlinkSync('/bin/echo', at('lib/node'))
    writeFileSync(at('agent'), LAUNCHER)
    const run = () => spawnSync('sh', [at('agent'), 'install'], { encoding: 'utf8' })
    expect(run()).toMatchObject({ status: 0, stdout: `--disable-sigusr1 ${at('lib/main.js')} install\n` })

    chownSync(at('lib/node_modules/node'), NOBODY, NOBODY)
    expect(run()).toMatchObject({ status: 1, stdout: '', stderr: expect.stringContaining('files of another user') })
  })
})
