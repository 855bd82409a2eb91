/** Keeping the agent's accounts away from nix-daemon. */
import { execFileSync } from 'node:child_process'
import { chmodSync, mkdtempDisposableSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { checkDaemonUsers } from '../../../../../agent/features/nix/install/nix-daemon.ts'
import { needs } from '../../../../support/needs.ts'

function warnings(conf: string, { mode = 0o755, passwd = 'undernet-run:x:990:990::/:/usr/sbin/nologin\n' } = {}) {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-daemon-'))
  chmodSync(directory.path, mode)
  const files: Record<string, string> = {
    '/etc/passwd': passwd,
    '/etc/nix/nix.conf': conf,
    '/etc/nix/custom.conf': 'allowed-users = ann',
  }
  return checkDaemonUsers((path) => files[path], directory.path).map(({ id }) => id)
}

it.each([
  '',
  '# allowed-users = ann',
  'extra-allowed-users = ann',
  'include custom.conf\nallowed-users = *',
  'include nix.conf',
])('warns that the containers’ user may use nix-daemon with %j', (conf) =>
  expect(warnings(conf)).toEqual(['nix.daemon-open']),
)

it('reads a file that includes itself a thousand times only a few times', () => {
  expect(warnings('include nix.conf\n'.repeat(1_000))).toEqual(['nix.daemon-open'])
})

it('does not warn if that user is kept out, or does not exist', () => {
  expect(warnings('allowed-users = ann # not *')).toEqual([])
  expect(warnings('!include custom.conf')).toEqual([])
  expect(warnings('', { mode: 0o770 })).toEqual([])
  expect(warnings('', { passwd: '' })).toEqual([])
})

it('hides the other mounts of /nix, except where a user could plant a link', needs('mounts'), () => {
  const show = `import('./agent/features/nix/install/nix-daemon.ts').then((it) => console.log(it.hiddenDaemonFiles('/mnt/nix/daemon')[0].text))`
  const script = `mount -t tmpfs -o mode=755 disk /mnt; mkdir -p "/mnt/my disk/daemon" /mnt/nix /mnt/ann/nix; chown nobody /mnt/ann
    mount --bind "/mnt/my disk" /mnt/nix; mount --bind /mnt/nix /mnt/ann/nix; $0 -e "${show}"`
  const printed = String(execFileSync('unshare', ['-m', 'sh', '-ec', script, process.execPath]))
  expect(printed.match(/^Inaccessible.*/gm)).toEqual(['InaccessiblePaths="-/mnt/my disk/daemon"'])
})
