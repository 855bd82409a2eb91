/** A restore goes ahead only if the service is known to be off, and keeps it so. */
import { spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { holdService, refuseIfHeld } from '../../../../agent/system/systemd/service-hold.ts'
import { needs } from '../../../support/needs.ts'
import { expectNoDescriptors } from '../../../support/passed-descriptors.ts'

/** Returns a path for the hold. */
function withSystemctl(script: string): string {
  const directory = mkdtempSync(join(tmpdir(), 'hold-'))
  writeFileSync(join(directory, 'systemctl'), `#!/bin/sh\n${script}`, { mode: 0o755 })
  vi.stubEnv('PATH', `${directory}:${process.env.PATH}`)
  onTestFinished(() => {
    vi.unstubAllEnvs()
    rmSync(directory, { recursive: true })
  })
  return join(directory, 'socket')
}

it.each([
  ['echo ActiveState=deactivating', 'is running'],
  ['exit 1', 'does not say'],
])('refuses if systemctl does `%s`, and leaves no hold', async (script, message) => {
  const path = withSystemctl(script)
  await expect(holdService(path)).rejects.toThrow(message)
  await refuseIfHeld(path)
})

it('holds off the service and other restores, but not after it has ended or was killed', async () => {
  const path = withSystemctl('echo ActiveState=inactive')
  spawnSync(process.execPath, [
    '-e',
    'net.createServer().listen(process.argv[1], () => process.kill(process.pid, 9))',
    path,
  ])
  {
    using _hold = await holdService(path, dirname(path))
    for (const other of [holdService, refuseIfHeld]) await expect(other(path)).rejects.toThrow('is working on')
  }
  await refuseIfHeld(path)
})

it('takes no descriptors if the kernel can refuse them', needs('python3'), async () => {
  const path = withSystemctl('echo ActiveState=inactive')
  using _hold = await holdService(path, dirname(path))
  expectNoDescriptors(path)
})

it('refuses while a process of the stopped service is left', async () => {
  const path = withSystemctl('echo ActiveState=failed')
  writeFileSync(join(dirname(path), 'cgroup.events'), 'populated 1\nfrozen 0\n')
  await expect(holdService(path, dirname(path))).rejects.toThrow('still runs')
})
