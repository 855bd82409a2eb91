/** Which mount points an intruder could redirect. */
import { spawnSync } from 'node:child_process'
import { mkdtempDisposable, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { checkMountPoints } from '../../../../agent/system/install/mount-points.ts'
import { needs } from '../../../support/needs.ts'

it.each([
  [1, '  UUID=1\t/var/lib//undernet/restic ext4 nofail 0 2'],
  [1, 'tank/apps /var/lib/undernet-run/.local zfs rw 0 0'],
  [0, 'UUID=1 /var/lib/undernet/ ext4 defaults\n#UUID=2 /var/lib/undernet/blobs ext4 defaults\n'],
  [0, 'x /var/lib/undernet-run/x fuse rw,user_id=995,group_id=995 0 0'],
  [0, '/usr/share /var/lib/undernet none bind'],
  [1, '/srv/st /var/lib/undernet none bind\n/dev/sdz /srv/st/restic ext4 nofail'],
  [1, '/srv/var /var none rbind,nofail\n/dev/sdz /srv/var/lib/undernet/restic ext4 nofail'],
  [1, '/var/lib/undernet/node /var/lib/undernet none bind'],
  [1, 'SCRATCH /var/lib/undernet none bind'],
  [1, 'SCRATCH-missing /var/lib/undernet none bind'],
])('finds %i in %j', async (count, text) => {
  await using directory = await mkdtempDisposable('/tmp/mount-points-')
  const table = join(directory.path, 'fstab')
  await writeFile(table, text.replace('SCRATCH', directory.path))
  expect(checkMountPoints([table, `${table}.missing`])).toHaveLength(count)
})

it('reads past any user’s mounts, or says that it could not', async () => {
  await using directory = await mkdtempDisposable('/tmp/mount-points-')
  const table = join(directory.path, 'mounts')
  const padding = `x /var/lib/undernet-run/${'deep/'.repeat(9_000)} fuse rw,user_id=995 0 0\n`.repeat(80)
  await writeFile(table, `${padding}/dev/sdz /var/lib/undernet/restic ext4 rw 0 0\n`)
  expect(checkMountPoints([table])).toMatchObject([{ message: expect.stringContaining('inside /var/lib/undernet,') }])
  expect(checkMountPoints([table], 0)).toMatchObject([{ id: 'install.mount-table' }])
})

it('does not wait for a mount on the state directory that never answers', needs('mounts', 'fuse'), () => {
  const module = new URL('../../../../agent/system/install/mount-points.ts', import.meta.url).href
  const asking = `import('${module}').then(({ checkMountPoints }) => checkMountPoints([])).then(console.log)`
  const script = `set -e; mount -t tmpfs none /var; mkdir -p /var/lib/undernet; exec 3<>/dev/fuse
    mount -ic -t fuse -o fd=3,rootmode=40000,user_id=990,group_id=990,allow_other silent /var/lib/undernet
    timeout -s KILL 20 "$0" -e "$1"`
  const words = ['--mount', 'sh', '-c', script, process.execPath, asking]
  expect(spawnSync('unshare', words, { encoding: 'utf8' }).stdout).toBe('[]\n')
})
