/** The agent for any Linux with glibc: a directory `undernet` with the package's files and a launcher. `undernet/agent install` installs it. */

import { execFileSync } from 'node:child_process'
import { copyFileSync, mkdirSync, mkdtempDisposableSync, renameSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { NO_DEBUGGER_FLAG } from '../agent/system/systemd/unit.ts'

/** tar keeps the files that were in the directory before, and Node would load them. */
export const LAUNCHER = `#!/bin/sh
here=$(dirname "$(readlink -f "$0")")
foreign=$(find "$here" ! -user "$(stat -c %u "$here/agent")" -print -quit) || exit
if [ -n "$foreign" ]; then
  echo "agent: $here has files of another user. Unpack the tarball again, in a directory that only you can write to." >&2
  exit 1
fi
exec "$here/lib/node" ${NO_DEBUGGER_FLAG} "$here/lib/main.js" "$@"
`

/** Repacks a Debian package reproducibly, and returns the new file, which is next to it. */
export function tarballOf(deb: string, epoch: string): string {
  using scratch = mkdtempDisposableSync(join(tmpdir(), 'undernet-tarball-'))
  const at = (path: string) => join(scratch.path, path)
  execFileSync('dpkg-deb', ['--extract', deb, scratch.path])
  mkdirSync(at('undernet'))
  renameSync(at('usr/lib/undernet'), at('undernet/lib'))
  renameSync(at('usr/share/doc/undernet'), at('undernet/doc'))
  copyFileSync(new URL('../LICENSE', import.meta.url), at('undernet/doc/LICENSE'))
  writeFileSync(at('undernet/agent'), LAUNCHER, { mode: 0o755 })
  const file = deb.replace(/\.deb$/, '.tar.gz')
  const normalized = ['--sort=name', `--mtime=@${epoch}`, '--owner=0', '--group=0', '--mode=u=rwX,go=rX']
  execFileSync('tar', [...normalized, '-czf', file, '-C', scratch.path, 'undernet'])
  return file
}
