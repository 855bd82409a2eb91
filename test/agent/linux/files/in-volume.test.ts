/** Root's checks of paths in a volume that is mounted at a path of the administrator's choice. */

import { execFileSync } from 'node:child_process'
import { mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { VOLUMES_MOUNTS } from '../../../../agent/linux/files/in-volume.ts'
import { needs } from '../../../support/needs.ts'

const AGENT = new URL('../../../../agent/', import.meta.url).href
const MOUNT = `truncate -s 128M "$0" && mkfs.btrfs -q "$0" >/dev/null && mount -t tmpfs -o mode=755 none /run &&
  mkdir -p ${VOLUMES_MOUNTS} /run/first /run/data && mount -o loop "$0" /run/first && mount --bind /run/first /run/data &&
  umount /run/first && ln -s /etc /run/data/link && exec "$1" --input-type=module -e "$2"`
const CHECKS = `import { realPathOf } from '${AGENT}linux/files/held-path.ts'
  import { isFixedByRoot, isOutOfOthersReach } from '${AGENT}linux/files/shared-directory.ts'
  import { ownerOf } from '${AGENT}engine/state/owner.ts'
  import { requireRootOnly } from '${AGENT}system/helpers/volumes/root-directory.ts'
  for (const check of [realPathOf, isFixedByRoot, isOutOfOthersReach, ownerOf, requireRootOnly])
    try { console.log(check('/run/data/link') !== false) } catch (error) { console.log(error.code === 'not-allowed' ? false : error) }`

it.for([
  [`${'a'.repeat(32)}.img`, false],
  ['other.img', true],
] as const)('trusts a link of root’s in %s: %s', needs('root', 'btrfs'), ([name, isTrusted]) => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-in-volume-'))
  const words = ['--mount', 'sh', '-c', MOUNT, join(directory.path, name), process.execPath, CHECKS]
  expect(String(execFileSync('unshare', words))).toBe(`${isTrusted}\n`.repeat(5))
})
