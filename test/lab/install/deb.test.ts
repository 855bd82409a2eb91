/**
 * The Debian package: built twice it is the same, what is in it is what should be, and dpkg installs, upgrades, removes and purges it, into a directory
 * with an administration of its own and with the real scripts. What it does on machines that run is test/soak/machines.ts.
 */

import { execFileSync, spawnSync } from 'node:child_process'
import {
  appendFileSync,
  cpSync,
  existsSync,
  lstatSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { VERSION } from '../../../agent/base/version.ts'
import { KEYS } from '../../../agent/features.ts'
import { commentedConfig } from '../../../agent/system/install/commented-config.ts'
import { LAUNCHER } from '../../../agent/system/install/layout.ts'
import { socketUnits } from '../../../agent/system/systemd/socket-unit.ts'
import { serviceUnit } from '../../../agent/system/systemd/unit.ts'
import { tarballOf } from '../../../nix/tarball.ts'
import { type Outcome, run } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { exchangeFile } from '../installed.ts'

const SCRIPT = fileURLToPath(new URL('../../../nix/deb.ts', import.meta.url))
const NEWER = `${VERSION}+next`
/** The link that starts it with the machine. */
const ENABLED = 'etc/systemd/system/multi-user.target.wants/undernet.service'

const MANIFEST = 'var/lib/undernet-install/manifest.json'
const manifestWith = (path: string) => JSON.stringify({ entries: [{ path }] })

describe('the Debian package', needs('root', 'systemd', 'deb tools'), () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-deb-test-'))
  const at = (...names: string[]) => join(directory, ...names)
  const shown = (...args: string[]) => execFileSync('dpkg-deb', args, { encoding: 'utf8' })
  let file: string
  let again: string
  let newer: string

  beforeAll(async () => {
    // As on the machine of somebody else.
    const elsewhere = { TZ: 'Asia/Tokyo', LC_ALL: 'C.UTF-8', HOME: directory, FORCE_COLOR: '1', UNDERNET_QUOTA: '1GiB' }
    ;[file, again] = await Promise.all([build('umask 022', at('one')), build('umask 077', at('two'), elsewhere)])
    execFileSync('dpkg-deb', ['--raw-extract', file, at('unpacked')])
    newer = repacked(at('unpacked'), at('newer'))
  })
  afterAll(() => rmSync(directory, { recursive: true, force: true }))

  it('is the same, byte for byte, when it is built again', () => {
    expect(basename(file)).toMatch(new RegExp(`^undernet_${VERSION}_(amd64|arm64)\\.deb$`))
    expect(readFileSync(again).equals(readFileSync(file))).toBe(true)
    // What is not the same is seen.
    expect(readFileSync(newer).equals(readFileSync(file))).toBe(false)
  })

  it('belongs to root, and nobody else may write to it', () => {
    const entries = shown('-c', file).trimEnd().split('\n')
    expect(entries.length).toBeGreaterThan(40)
    expect(entries.filter((entry) => !/^(drwxr-xr-x|-rw-r--r--|-rwxr-xr-x) root\/root /.test(entry))).toEqual([])
    const programs = entries.filter((entry) => entry.startsWith('-rwx')).map((entry) => entry.split(' ').at(-1))
    expect(programs).toEqual([
      './usr/bin/agent',
      './usr/lib/systemd/system-generators/undernet',
      './usr/lib/undernet/node',
    ])
  })

  it('says what it needs, as its native code does', () => {
    const depends = shown('-f', file, 'Pre-Depends')
    expect(depends).toMatch(
      /libatomic1 \(>= 4\.8\), libc6 \(>= 2\.\d+\), libgcc-s1 \(>= [\d.]+\), libstdc\+\+6 \(>= [\d.]+\)$/m,
    )
    expect(shown('-f', file, 'Version').trim()).toBe(VERSION)
    expect(readFileSync(at('unpacked', 'DEBIAN', 'conffiles'), 'utf8')).toBe('/etc/undernet/agent.toml\n')
  })

  it('has the unit, the configuration and sums that are true of its files', () => {
    const text = (path: string) => readFileSync(at('unpacked', path), 'utf8')
    expect(text('usr/lib/systemd/system/undernet.service')).toBe(
      serviceUnit({ keys: KEYS, program: ['/usr/bin/agent'] }),
    )
    for (const [name, unit] of Object.entries(socketUnits())) expect(text(`usr/lib/systemd/system/${name}`)).toBe(unit)
    expect(text('etc/undernet/agent.toml')).toBe(commentedConfig(KEYS))
    const sums = spawnSync('md5sum', ['--check', '--quiet', 'DEBIAN/md5sums'], { cwd: at('unpacked') })
    expect([sums.status, String(sums.stderr)]).toEqual([0, ''])
    expect(text('usr/share/doc/undernet/copyright')).toMatch(/^Node\.js .* \(MIT\)$/m)
    for (const completion of [
      'bash-completion/completions/agent',
      'zsh/vendor-completions/_agent',
      'man/man1/agent.1.gz',
    ])
      expect(existsSync(at('unpacked', 'usr/share', completion)), completion).toBe(true)
  })

  it('runs with its own Node and its own koffi', async () => {
    const library = at('unpacked', 'usr/lib/undernet')
    const node = join(library, 'node')
    const { stdout } = await run(node, [join(library, 'main.js'), 'version', '--json'])
    expect(JSON.parse(stdout)).toMatchObject({ version: VERSION, node: process.versions.node })
    const script = `import('koffi').then(({ default: koffi }) => console.log(koffi.load(null).func('int getpid()')() === process.pid))`
    const { stdout: said, stderr } = spawnSync(node, ['--input-type=module', '-e', script], {
      cwd: library,
      encoding: 'utf8',
    })
    expect([said, stderr]).toEqual(['true\n', ''])
  })

  it('is repacked as a tarball, whose agents exchange a file', async () => {
    execFileSync('tar', ['xf', tarballOf(file, '0'), '-C', directory])
    await exchangeFile(at('undernet', 'agent'))
    expect(readFileSync(at('undernet/doc/docs/getting-started.md'), 'utf8')).toContain('agent network create')
  })

  it('has scripts that a shell can read', () => {
    for (const script of ['preinst', 'postinst', 'prerm', 'postrm'])
      expect(spawnSync('sh', ['-n', at('unpacked', 'DEBIAN', script)]).status, script).toBe(0)
  })

  it('keeps its ports unless Nix and container engines have stopped trusting them, and stops the agent before its helpers', () => {
    const prerm = readFileSync(at('unpacked', 'DEBIAN', 'prerm'), 'utf8').replace(
      /\/run\/systemd\/system|\/var\/lib\/undernet-install/g,
      directory,
    )
    const removed = (failing: string) => {
      const programs = `agent() { [ "$2" != ${failing} ] && echo "$*"; }; timeout() { echo "$*" >&3; }; systemctl() { :; }; exec 3>&1`
      const { status, stdout } = spawnSync('sh', ['-c', `${programs}\n${prerm}`, 'prerm', 'remove'], {
        encoding: 'utf8',
      })
      return [status, stdout.includes('uninstall --vpn'), /stop undernet.socket.*uninstall --run/s.test(stdout)]
    }
    expect(removed('--nix')).toEqual([1, false, false])
    expect(removed('--volumes')).toEqual([0, true, true])
  })

  it('is refused for an architecture that there is no Node of', async () => {
    expect(await run(process.execPath, [SCRIPT, '--arch', 's390x'])).toMatchObject({
      code: 2,
      stderr: expect.stringContaining('choose --arch amd64 or arm64'),
    })
  })

  it('is not installed beside what `agent install` put there', async () => {
    const system = new System(at('taken'))
    system.put(MANIFEST, manifestWith(LAUNCHER))
    const { code, stderr } = await system.tries('-i', newer)
    expect([code, stderr]).toEqual([1, expect.stringContaining("Run 'sudo agent uninstall' first")])
    expect([existsSync(system.path('usr/bin/agent')), ...system.users()]).toEqual([false])
    rmSync(system.path(MANIFEST))
    await system.dpkg('-i', newer)
  })

  it.each([
    ['leaves what `agent install` has taken over since', LAUNCHER, true],
    ['deletes everything, although the service is masked', 'undernet-run', false],
  ])('a purge %s', async (_, recorded, isKept) => {
    const system = new System(at(`purge-${isKept}`))
    await system.dpkg('-i', file)
    await system.dpkg('--remove', 'undernet')
    const files = ['var/lib/undernet/node.key', 'var/lib/undernet-run/.config/systemd/user/evil.service']
    for (const one of [...files, 'etc/systemd/system/undernet.service']) system.put(one, '')
    system.put(MANIFEST, manifestWith(recorded))
    await system.dpkg('--purge', 'undernet')
    const left = [...files.map((one) => existsSync(system.path(one))), system.isEnabled(), system.users().length > 0]
    expect(left).toEqual(Array(4).fill(isKept))
  })

  it('a purge leaves a person’s account that has the service’s name', async () => {
    const system = new System(at('person'))
    system.put('etc/passwd', 'undernet:x:1000:1000::/home/undernet:/bin/bash\n')
    system.put('etc/group', 'undernet:x:1000:\n')
    await system.dpkg('-i', file)
    const { stderr } = await system.dpkg('--purge', 'undernet')
    expect([stderr, system.users()]).toEqual([expect.stringContaining('sudo userdel undernet'), ['undernet']])
  })

  it('is installed, upgraded, removed, installed again and purged; what is the user’s stays until then', async () => {
    const system = new System(at('system'))
    const config = system.path('etc/undernet/agent.toml')
    const key = system.path('var/lib/undernet/node.key')
    await system.dpkg('-i', file)
    expect(system.users()).toEqual(['undernet'])
    expect(system.isEnabled()).toBe(true)
    // The agent ran, and somebody changed the configuration.
    mkdirSync(system.path('var/lib/undernet'), { recursive: true })
    writeFileSync(key, 'secret')
    appendFileSync(config, 'quota = "1GiB"\n')

    await system.dpkg('-i', newer)
    expect(readFileSync(config, 'utf8')).toBe(`${commentedConfig(KEYS)}quota = "1GiB"\n`)
    expect(readFileSync(key, 'utf8')).toBe('secret')

    // Who disabled the service does not find it enabled by the next version.
    system.disable()
    await system.dpkg('-i', file)
    expect(system.isEnabled()).toBe(false)

    await system.dpkg('--remove', 'undernet')
    expect(existsSync(system.path('usr/bin/agent'))).toBe(false)
    expect([existsSync(config), existsSync(key), ...system.users()]).toEqual([true, true, 'undernet'])

    await system.dpkg('-i', file)
    expect(readFileSync(config, 'utf8')).toContain('1GiB')
    await system.dpkg('--purge', 'undernet')
    for (const gone of ['etc/undernet', 'var/lib/undernet', 'usr/lib/undernet', 'usr/share/doc/undernet'])
      expect(existsSync(system.path(gone)), gone).toBe(false)
    expect(system.isEnabled()).toBe(false)
    expect(system.users()).toEqual([])
    expect(await system.dpkg('--audit')).toMatchObject({ stdout: '' })
  })
})

/** Builds with the script, as people do; resolves to the package. */
async function build(before: string, outdir: string, env = {}): Promise<string> {
  const command = [process.execPath, SCRIPT, '--zstd', '--out', outdir]
  const { code, stdout, stderr } = await run('sh', ['-c', `${before}; exec "$@"`, 'sh', ...command], env)
  expect(code, stderr).toBe(0)
  return stdout.split(', ')[0] ?? ''
}

/** The same as a newer version, without building it. */
function repacked(unpacked: string, scratch: string): string {
  cpSync(unpacked, scratch, { recursive: true })
  const control = join(scratch, 'DEBIAN', 'control')
  writeFileSync(control, readFileSync(control, 'utf8').replace(`Version: ${VERSION}`, `Version: ${NEWER}`))
  execFileSync('dpkg-deb', ['--root-owner-group', '-Znone', '--build', scratch, `${scratch}.deb`])
  return `${scratch}.deb`
}

/** A directory that dpkg takes for a system: nothing is installed there, and scripts are told to work in it. */
class System {
  readonly #root: string

  constructor(root: string) {
    this.#root = root
    for (const directory of ['var/lib/dpkg/updates', 'var/lib/dpkg/info', 'etc', 'usr/lib'])
      mkdirSync(join(root, directory), { recursive: true })
    for (const empty of ['var/lib/dpkg/status', 'etc/passwd', 'etc/group', 'etc/shadow', 'etc/gshadow'])
      writeFileSync(join(root, empty), '')
    cpSync('/etc/login.defs', join(root, 'etc/login.defs'))
  }

  path(name: string): string {
    return join(this.#root, name)
  }

  isEnabled(): boolean {
    return lstatSync(this.path(ENABLED), { throwIfNoEntry: false }) !== undefined
  }

  /** As systemctl does. */
  disable(): void {
    rmSync(this.path(ENABLED))
  }

  put(path: string, text: string): void {
    mkdirSync(dirname(this.path(path)), { recursive: true })
    writeFileSync(this.path(path), text)
  }

  users(): string[] {
    const lines = readFileSync(this.path('etc/passwd'), 'utf8').split('\n')
    return lines.map((line) => line.split(':')[0] ?? '').filter((name) => name !== '' && name !== 'root')
  }

  tries(...args: string[]): Promise<Outcome> {
    const how = ['--force-depends', '--force-script-chrootless', '--force-unsafe-io', '--log=/dev/null']
    return run('dpkg', [`--root=${this.#root}`, ...how, ...args])
  }

  async dpkg(...args: string[]): Promise<Outcome> {
    const result = await this.tries(...args)
    expect(result.code, result.stderr).toBe(0)
    return result
  }
}
