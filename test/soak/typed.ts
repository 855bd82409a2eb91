/**
 * `npm run soak -- typed [12|13]`: the manual, every --help example and doctor's repairs, typed by an ordinary user with sudo on machines that boot
 * Debian 12 and 13. These are the tests that CI runs in boxes. Needs root, debootstrap and systemd-nspawn.
 */
import { execFileSync, spawnSync } from 'node:child_process'
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { machineRoot } from '../machines/root.ts'

const TESTS = ['manual/manual', 'doctor/repairs', 'manual/examples'].map((name) => `test/lab/${name}.test.ts`)
const RELEASES = [12, 13] as const

const print = (line: string) => process.stdout.write(`${line}\n`)
const named = RELEASES.filter((debian) => String(debian) === process.argv[3])
const release = mkdtempSync(join(tmpdir(), 'undernet-release-'))
try {
  execFileSync('npm', ['run', 'deb', '--', '--zstd', '--tarball', '--out', release], { stdio: 'inherit' })
  for (const debian of named.length > 0 ? named : RELEASES) {
    print(`Debian ${debian}`)
    const env = { ...process.env, BOOTED_ROOT: await machineRoot(print, debian), BOOTED_RELEASE: release }
    const words = ['run', 'test:all', '--', ...TESTS]
    if (spawnSync('npm', words, { env, stdio: 'inherit' }).status !== 0) process.exitCode = 1
  }
} finally {
  rmSync(release, { recursive: true, force: true })
}
process.exit()
