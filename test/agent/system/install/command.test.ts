/**
 * `agent install` into a directory, and out of it again, with the real sysusers, a bundle that is one line and a Node that only leads to the real one. On machines that
 * boot: test/soak/install.ts.
 */

import { spawnSync } from 'node:child_process'
import { existsSync, mkdirSync, mkdtempSync, rmSync, statSync, symlinkSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { parse } from 'smol-toml'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { podmanFiles } from '../../../../agent/features/apps/install/podman.ts'
import { LINGER_FILE } from '../../../../agent/features/apps/install/podman-units.ts'
import { loadConfig } from '../../../../agent/features.ts'
import { applyChange, planChanges } from '../../../../agent/system/install/change.ts'
import { lockInstallation } from '../../../../agent/system/install/machine.ts'
import { Manifest } from '../../../../agent/system/install/manifest.ts'
import { hashOf, Root } from '../../../../agent/system/install/root.ts'
import { withMark } from '../../../../agent/system/systemd/client-marks.ts'
import { needs } from '../../../support/needs.ts'
import { run } from '../../tools/cli/capture.ts'
import { Tree } from './tree.ts'

/** sysusers and userdel keep the version before, and a lock, as they do for every user. */
const OF_THEIR_OWN = /^\/etc\/((passwd|group|shadow|gshadow|subuid|subgid)-|\.pwd\.lock)$/
/** Below node_modules, so that koffi is found. */
const CACHE = fileURLToPath(new URL('../../../../node_modules/.cache', import.meta.url))
let bundle: string
const started = process.argv[1]

beforeAll(() => {
  mkdirSync(CACHE, { recursive: true })
  bundle = mkdtempSync(join(CACHE, 'install-'))
  writeFileSync(join(bundle, 'main.js'), 'console.log("hello")\n')
  // The real one is 120 MB, which would be copied a dozen times.
  const node = join(bundle, 'node_modules/node')
  mkdirSync(join(node, 'bin'), { recursive: true })
  writeFileSync(join(node, 'package.json'), '{"name":"node"}')
  writeFileSync(join(node, 'bin/node'), `#!/bin/sh\nexec ${process.execPath} "$@"\n`)
  process.argv[1] = join(bundle, 'main.js')
})
afterAll(() => {
  process.argv[1] = started as string
  rmSync(bundle, { recursive: true, force: true })
})

function machine(): Tree {
  const tree = new Tree()
  tree.put('etc/passwd', 'root:x:0:0:root:/root:/bin/sh\n')
  tree.put('etc/group', 'root:x:0:\n')
  tree.put('etc/shadow', 'root:*:20000::::::\n')
  tree.put('etc/gshadow', 'root:*::\n')
  return tree
}

describe('agent install --root', needs('root', 'systemd'), () => {
  it('shows everything first, does it, does it only once, and takes all of it away', async () => {
    using tree = machine()
    const to = ['--root', tree.directory]
    const before = tree.snapshot(OF_THEIR_OWN)

    const summary = await run(['install', '--dry-run', ...to])
    expect(summary.out.trim().split('\n')).toHaveLength(9)
    const plan = await run(['install', '--dry-run', '--verbose', ...to])
    expect(plan.status, plan.err).toBe(0)
    for (const line of [
      'create   /etc/systemd/system/undernet.service',
      '  + Type=notify',
      '  + #max_peers = 24',
      'create   /usr/local/bin/agent (executable)',
      `run      systemd-sysusers --root=${tree.directory} undernet.conf`,
    ])
      expect(plan.out).toContain(`${line}\n`)
    expect(tree.snapshot(OF_THEIR_OWN)).toEqual(before)

    const first = await run(['install', ...to])
    expect(first.status, first.err).toBe(0)
    expect(tree.read('etc/passwd')).toMatch(/^undernet:x:\d+:\d+:undernet agent:\/:\/usr\/sbin\/nologin$/m)
    expect(tree.read('etc/shadow')).toMatch(/^undernet:.*:1:$/m)
    const after = tree.snapshot()
    expect(after['etc/systemd/system/multi-user.target.wants/undernet.service']).toBe(
      '-> /etc/systemd/system/undernet.service',
    )
    expect(after['etc/systemd/system/sockets.target.wants/undernet.socket']).toBe(
      '-> /etc/systemd/system/undernet.socket',
    )
    const second = await run(['install', ...to])
    expect(second).toEqual({ status: 0, out: 'Nothing to change: everything is up to date.\n', err: '' })
    expect(tree.snapshot()).toEqual(after)

    const stays = await run(['uninstall', '--dry-run', ...to])
    expect(stays.out).toContain('remove   /usr/local/bin/agent\n')
    expect(tree.snapshot()).toEqual(after)
    const gone = await run(['uninstall', ...to])
    expect(gone.status, gone.err).toBe(0)
    expect(gone.out).toContain('The agent has been removed completely.')
    expect(tree.snapshot(OF_THEIR_OWN)).toEqual(before)
    // As after an installation that was killed at once.
    Manifest.load(new Root(tree.directory)).record({
      kind: 'directory',
      path: '/usr/local/lib/undernet',
      part: 'agent',
    })
    expect((await run(['uninstall', ...to])).out).toContain('Nothing to remove')
    expect(existsSync(join(tree.directory, '/var/lib/undernet-install'))).toBe(false)
  })

  it('puts a program there that runs, and a configuration that holds', async () => {
    using tree = machine()
    expect((await run(['install', '--root', tree.directory])).status).toBe(0)
    const program = join(tree.directory, 'usr/local/lib/undernet/current')
    const said = spawnSync(join(program, 'bin/node'), [join(program, 'dist/main.js')], { encoding: 'utf8' })
    expect(said.stdout).toBe('hello\n')
    const koffi = spawnSync(join(program, 'bin/node'), ['-e', "require('koffi').load(null)"], {
      cwd: program,
      encoding: 'utf8',
    })
    expect(koffi.status, koffi.stderr).toBe(0)

    const toml = tree.read('etc/undernet/agent.toml')
    expect(parse(toml)).toEqual({})
    const all = join(tree.directory, 'all.toml')
    writeFileSync(all, toml.replace(/^#(?=[a-z_]+ = |\s+"|\])/gm, ''))
    const env = { STATE_DIRECTORY: '/var/lib/undernet', RUNTIME_DIRECTORY: '/run/undernet' }
    const shown = ({ entries }: ReturnType<typeof loadConfig>) =>
      Object.fromEntries(entries.filter(({ key }) => key !== 'name').map(({ key, value }) => [key, value]))
    expect(shown(loadConfig({ env, file: all }))).toEqual(
      shown(loadConfig({ env, file: join(tree.directory, 'etc/undernet/agent.toml') })),
    )
  })

  it('keeps the state, and the user to whom it belongs, until it is purged', async () => {
    using tree = machine()
    const to = ['--root', tree.directory]
    tree.put('run/other', '')
    const before = tree.snapshot(OF_THEIR_OWN)
    await run(['install', ...to])
    tree.put('var/lib/undernet/node.key', 'key')
    tree.put('etc/undernet/agent.toml', 'name = "mine"\n')
    const left = await run(['uninstall', ...to])
    expect(left.out).toContain('left     /etc/undernet/agent.toml (modified since installation)')
    expect(left.out).toContain('Kept: /var/lib/undernet')
    expect(tree.read('etc/passwd')).toContain('undernet:')
    await run(['install', ...to])
    expect(tree.read('etc/undernet/agent.toml')).toBe('name = "mine"\n')
    using elsewhere = new Tree()
    elsewhere.put('kept', 'of somebody else')
    symlinkSync(elsewhere.directory, join(tree.directory, 'var/lib/undernet/link'))
    tree.put('run/undernet/agent.sock/deep', 'what systemd could not remove')
    const purged = await run(['uninstall', '--purge', '--yes', ...to])
    expect(purged.status, purged.err).toBe(0)
    expect(elsewhere.read('kept')).toBe('of somebody else')
    expect(tree.snapshot(OF_THEIR_OWN)).toEqual(before)
  })

  it('is removed while masked, and leaves the mask', async () => {
    using tree = machine()
    const to = ['--root', tree.directory]
    await run(['install', ...to])
    const unit = join(tree.directory, 'etc/systemd/system/undernet.service')
    rmSync(unit)
    symlinkSync('/dev/null', unit)
    expect(await run(['uninstall', ...to])).toMatchObject({ status: 0, out: expect.stringContaining('it is masked') })
  })

  it('is not removed while a setting that it does not know still points at its port', async () => {
    using tree = machine()
    const to = ['--root', tree.directory]
    await run(['install', ...to])
    tree.put('etc/nix/nix.conf', withMark('http://127.0.0.1:7478', ['extra-substituters = x']).join('\n'))
    for (const flags of [['--nix'], []])
      expect((await run(['uninstall', ...flags, ...to])).err).toContain('any user could take that port')
    expect(tree.read('etc/systemd/system/undernet.socket')).toContain('[Socket]')
    tree.put('etc/nix/nix.conf', '')
    expect((await run(['uninstall', ...to])).status).toBe(0)
  })

  it('keeps the volumes of containers, and their user, until they are purged', async () => {
    using tree = machine()
    using elsewhere = new Tree()
    elsewhere.put('kept', 'of somebody else')
    const to = ['--root', tree.directory]
    await run(['install', ...to])
    const before = tree.snapshot(OF_THEIR_OWN)
    expect((await run(['install', '--run', ...to])).err).toContain('--run needs a running machine')
    const root = new Root(tree.directory)
    const manifest = Manifest.load(root)
    manifest.record({ kind: 'user', path: 'undernet-run', part: 'run' })
    for (const step of planChanges(podmanFiles(root), root, manifest)) applyChange(step, root, manifest)
    spawnSync('systemd-sysusers', [`--root=${tree.directory}`])
    tree.put('var/lib/undernet-run/volume', 'data')
    symlinkSync(elsewhere.directory, join(tree.directory, 'var/lib/undernet-run/link'))

    expect((await run(['uninstall', '--run', ...to])).out).toContain('Kept: the images and volumes')
    expect([tree.read('var/lib/undernet-run/volume'), root.stat(LINGER_FILE)]).toEqual(['data', undefined])
    expect(tree.read('etc/passwd')).toContain('undernet-run:')
    expect((await run(['uninstall', '--run', '--purge', '--yes', ...to])).status).toBe(0)
    expect(elsewhere.read('kept')).toBe('of somebody else')
    const but = ({ 'var/lib/undernet-install/manifest.json': _, ...rest }: Record<string, string>) => rest
    expect(but(tree.snapshot(OF_THEIR_OWN))).toEqual(but(before))
  })

  it('says as JSON what it does', async () => {
    using tree = machine()
    const { out } = await run(['install', '--json', '--root', tree.directory])
    const { changes, commands } = JSON.parse(out) as { changes: { action: string; path: string }[]; commands: string[] }
    expect(changes).toContainEqual({ action: 'create', path: '/usr/local/bin/agent', note: 'executable' })
    expect(commands).toEqual([
      `systemd-sysusers --root=${tree.directory} undernet.conf`,
      `usermod --prefix ${tree.directory} --expiredate=1 undernet`,
    ])
  })

  it('replaces an older program, and keeps only the new one', async () => {
    using tree = machine()
    const to = ['--root', tree.directory]
    await run(['install', ...to])
    const programs = () =>
      Object.keys(tree.snapshot()).filter((path) => /^usr\/local\/lib\/undernet\/[^/]+$/.test(path))
    const older = programs()
    writeFileSync(join(bundle, 'main.js'), 'console.log("newer")\n')
    const { out } = await run(['install', ...to])
    expect(out).toMatch(/^created {2}\S+ \(\d+ files, .*\)\nreplaced \S+current -> \S+\nrun +usermod .*\n$/)
    expect(programs()).toHaveLength(2)
    expect(programs()).not.toEqual(older)
    await run(['uninstall', ...to])
    expect(programs()).toEqual([])
  })
})

it(
  'restarts nix-daemon when an uninstall that was killed before that is repeated, but not for an image',
  needs('mounts', 'systemd'),
  async () => {
    using tree = machine()
    using tools = new Tree()
    const root = new Root(tree.directory)
    const manifest = Manifest.load(root)
    tree.put('etc/nix/nix.conf', 'ours')
    manifest.record({
      kind: 'file',
      path: '/etc/nix/nix.conf',
      part: 'nix',
      how: 'whole',
      before: null,
      ours: [hashOf(Buffer.from('ours'))],
    })
    writeFileSync(join(tools.directory, 'systemctl'), `#!/bin/sh\nkill -9 "$AGENT_PID"\n`, { mode: 0o755 })
    const main = fileURLToPath(new URL('../../../../agent/main.ts', import.meta.url))
    const env = { ...process.env, PATH: `${tools.directory}:${process.env.PATH}` }
    const asMachine = `mount --bind $0/etc /etc; mount --bind $0/var/lib /var/lib
      mount -t tmpfs run /run; mkdir -p /run/systemd/system; AGENT_PID=$$ exec "$@"`
    const command = ['-m', 'sh', '-ec', asMachine, tree.directory, process.execPath, main, 'uninstall', '--nix']
    expect(spawnSync('unshare', command, { env }).signal).toBe('SIGKILL')
    expect(Manifest.load(root).has('nix')).toBe(false)
    expect(String(spawnSync('unshare', [...command, '--dry-run']).stdout)).toContain('try-restart nix-daemon')
    expect((await run(['uninstall', '--nix', '--root', tree.directory, '--dry-run'])).out).not.toContain('try-restart')
  },
)

describe('agent install, where it cannot be', needs('systemd'), () => {
  it('leaves a machine to its package, and NixOS to its configuration', async () => {
    using tree = machine()
    tree.put('usr/lib/systemd/system/undernet.service', '')
    expect(await run(['install', '--root', tree.directory])).toMatchObject({
      status: 0,
      err: expect.stringContaining('already installed by a package'),
    })
    expect((await run(['uninstall', '--purge', '--root', tree.directory])).err).toContain('apt purge')
    rmSync(join(tree.directory, 'usr'), { recursive: true })
    tree.put('etc/NIXOS', '')
    expect((await run(['install', '--root', tree.directory])).err).toContain('services.undernet.enable')
    expect(Object.keys(tree.snapshot())).toHaveLength(6)
    rmSync(join(tree.directory, 'etc/NIXOS'))
    mkdirSync(join(tree.directory, 'etc/systemd/system'), { recursive: true })
    symlinkSync('/dev/null', join(tree.directory, 'etc/systemd/system/undernet.service'))
    expect((await run(['install', '--root', tree.directory])).err).toContain('systemctl unmask undernet.service')
  })

  it('names what is in its way, and changes nothing', async () => {
    using tree = machine()
    tree.put('usr/local/bin/agent', 'another agent')
    const before = tree.snapshot()
    const { status, err } = await run(['install', '--root', tree.directory])
    expect(status).toBe(1)
    expect(err).toMatch(
      /not created by `agent install`:\s+\S+\/usr\/local\/bin\/agent\n\s+Move them away, or use --force/,
    )
    expect(tree.snapshot()).toEqual(before)
  })

  it('replaces the link that npm has put in the launcher’s place, also after an upgrade by npm', async () => {
    using tree = machine()
    const [launcher, bundle] = ['usr/local/bin/agent', 'usr/local/lib/node_modules/undernet/dist/main.js']
    tree.put(bundle, 'the bundle')
    tree.put(launcher, '')
    for (const _time of ['install', 'upgrade']) {
      rmSync(join(tree.directory, launcher))
      symlinkSync('../lib/node_modules/undernet/dist/main.js', join(tree.directory, launcher))
      expect((await run(['install', '--root', tree.directory])).status).toBe(0)
      expect([tree.read(launcher), tree.read(bundle)]).toEqual([expect.stringMatching(/^#!\/bin\/sh/), 'the bundle'])
    }
    expect((await run(['uninstall', '--root', tree.directory])).status).toBe(0)
    expect(existsSync(join(tree.directory, launcher))).toBe(false)
  })

  it('asks for what it needs: a directory that is there, an agent that runs', async () => {
    using tree = machine()
    expect((await run(['install', '--root', join(tree.directory, 'none')])).status).toBe(5)
    expect(await run(['install', '--root', tree.directory, '--nix'])).toMatchObject({
      status: 2,
      err: expect.stringContaining('sudo agent install --nix'),
    })
    expect((await run(['uninstall', '--nix', '--purge'])).status).toBe(2)
  })

  it('waits for no other one', async () => {
    using tree = machine()
    using _ = await lockInstallation(new Root(tree.directory))
    expect((await run(['install', '--root', tree.directory])).err).toContain('another installation is in progress')
  })

  it('has a lock that nobody but root can hold', needs('root'), async () => {
    using tree = machine()
    using _ = await lockInstallation(new Root(tree.directory))
    expect(statSync('/run/undernet-install')).toMatchObject({ uid: 0, mode: 0o40700 })
  })
})
