/** `agent uninstall --volumes` must notice a container that has a volume, although the host's mount is not busy. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdirSync, mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { processesWithVolumes } from '../../../agent/features/volumes/install/in-use.ts'
import { run } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'

it(
  'finds a namespace that has mounted a volume elsewhere, but none that only inherited it',
  needs('root'),
  async () => {
    using scratch = mkdtempDisposableSync(join(tmpdir(), 'undernet-in-use-'))
    const [top, volume, data] = ['volumes', 'volumes/a', 'data'].map((name) => join(scratch.path, name))
    for (const path of [top, volume, data]) mkdirSync(path)
    expect((await run('mount', ['-t', 'tmpfs', 'none', volume])).code).toBe(0)
    await using stack = new AsyncDisposableStack()
    stack.defer(() => run('umount', [volume]))
    const start = async (script) => {
      const child = spawn('unshare', ['--mount', 'sh', '-c', `${script} && echo && exec cat`, 'sh', volume, data])
      const ended = once(child, 'close')
      stack.defer(() => child.kill() && ended)
      await once(child.stdout, 'data')
      return String(child.pid)
    }
    await start('true')
    expect(processesWithVolumes(top)).toEqual([])
    const container = await start('mount --bind "$1" "$2"')
    expect(processesWithVolumes(top)).toEqual([container])
  },
)
