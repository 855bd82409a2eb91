/** The state directory: modes, and one agent at a time, also after kill -9. */
import { spawn, spawnSync } from 'node:child_process'
import { once } from 'node:events'
import { chmodSync, chownSync, mkdtempSync, readdirSync, statSync, symlinkSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { StateDirectory } from '../../../../agent/engine/state/directory.ts'
import { needs } from '../../../support/needs.ts'
import { NOBODY } from '../../../support/users.ts'

const MODULE = new URL('../../../../agent/engine/state/directory.ts', import.meta.url).href
const scratch = () => join(mkdtempSync(join(tmpdir(), 'undernet-state-')), 'state')

describe('state directory', () => {
  it('is made for its owner only, and closed when it was open to others', () => {
    const path = scratch()
    StateDirectory.open(path)[Symbol.dispose]()
    expect(statSync(path).mode & 0o777).toBe(0o700)
    chmodSync(path, 0o755)
    StateDirectory.open(path)[Symbol.dispose]()
    expect(statSync(path).mode & 0o777).toBe(0o700)
  })

  it('tells a second agent who holds it, and is free again once released', () => {
    const path = scratch()
    const first = StateDirectory.open(path)
    expect(() => StateDirectory.open(path)).toThrow(
      new RegExp(`another agent uses the state in .* \\(process ${process.pid}`),
    )
    first[Symbol.dispose]()
    StateDirectory.open(path)[Symbol.dispose]()
  })

  it('is free at once after its holder was killed', async () => {
    const path = scratch()
    const source = `import { StateDirectory } from ${JSON.stringify(MODULE)}
      globalThis.state = StateDirectory.open(${JSON.stringify(path)}); console.log('held'); setInterval(() => {}, 1e6)`
    const child = spawn(process.execPath, ['--input-type=module-typescript', '-e', source], {
      stdio: ['ignore', 'pipe', 'inherit'],
    })
    await once(child.stdout, 'data')
    expect(() => StateDirectory.open(path)).toThrow(`process ${child.pid}`)
    child.kill('SIGKILL')
    await once(child, 'exit')
    StateDirectory.open(path)[Symbol.dispose]()
  })

  it('is refused below a directory that another user has planted in one like /tmp', needs('root'), () => {
    const common = mkdtempSync(join(tmpdir(), 'undernet-state-'))
    const planted = mkdtempSync(join(common, 'planted-'))
    chmodSync(common, 0o1777)
    chmodSync(planted, 0o777)
    chownSync(planted, NOBODY - 1, NOBODY - 1)
    const errorFor = (path: string) => {
      const script = `import('${MODULE}').then(({ StateDirectory }) => { process.setuid(${NOBODY}); StateDirectory.open('${path}') })`
      return spawnSync(process.execPath, ['-e', script], { encoding: 'utf8' }).stderr
    }
    expect(errorFor(join(planted, 'state'))).toContain(`${planted} belongs to another user`)
    symlinkSync(planted, join(common, 'link'))
    expect(errorFor(join(common, 'link/state'))).toContain(`${planted} belongs to another user`)
    expect(readdirSync(join(planted, 'state'))).toEqual([])
    expect(errorFor(join(common, 'own/state'))).toBe('')
  })

  it('says what to do when it cannot be made', () => {
    expect(() => StateDirectory.open('/dev/null/state')).toThrow(/cannot be used: ENOTDIR/)
  })
})
