/** Files put on a machine and taken away again: the bytes are the same as before, whatever was there, whoever changed it since, wherever it was cut off. */

import { chmodSync, chownSync, existsSync, readlinkSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, describe, expect, it } from 'vitest'
import { HIDDEN_DAEMON_FILE } from '../../../../agent/features/nix/install/nix-daemon.ts'
import { CACHE_NIXOS_ORG } from '../../../../agent/features/nix/keys.ts'
import { loadSetup } from '../../../../agent/features.ts'
import { applyChange, planChanges, type Wanted, withoutTakenOut } from '../../../../agent/system/install/change.ts'
import { Manifest, type Part, parseManifest } from '../../../../agent/system/install/manifest.ts'
import { partsOf, planRemoval } from '../../../../agent/system/install/parts.ts'
import { programOf, runningProgram } from '../../../../agent/system/install/program.ts'
import { hashOf, Root } from '../../../../agent/system/install/root.ts'
import {
  applyUndo,
  planUndo,
  removeDirectories,
  removeLastDirectories,
  type Undoing,
} from '../../../../agent/system/install/undo.ts'
import { needs } from '../../../support/needs.ts'
import { Tree } from './tree.ts'

const part = 'agent'
const CONF: Wanted = { kind: 'block', part: 'nix', path: '/etc/nix/nix.conf', lines: ['extra = 1'] }
const PROGRAM_FILE: Wanted = { kind: 'file', part, path: '/usr/local/bin/agent', text: '#!/bin/sh\n', mode: 0o755 }
const YOURS: Wanted = { kind: 'file', part, path: '/etc/undernet/agent.toml', text: '#a\n', mode: 0o644, isYours: true }

const SOURCE = new Tree()
afterAll(() => SOURCE[Symbol.dispose]())
SOURCE.put('main.js', 'one')
const PROGRAM = programOf([{ path: 'dist/main.js', source: join(SOURCE.directory, 'main.js'), isExecutable: true }])
const ALL: readonly Wanted[] = [
  { kind: 'tree', part, path: `/usr/local/lib/undernet/${PROGRAM.id}`, program: PROGRAM },
  { kind: 'link', part, path: '/usr/local/lib/undernet/current', target: PROGRAM.id },
  PROGRAM_FILE,
  YOURS,
  CONF,
]

const IN_THE_WAY: Wanted = { kind: 'file', part, path: '/usr/local/share/x', text: 'ours', mode: 0o644 }

function install(root: Root, wanted: readonly Wanted[], force = false): string[] {
  const manifest = Manifest.load(root)
  const steps = planChanges(wanted, root, manifest, force)
  for (const step of steps) applyChange(step, root, manifest)
  return steps.map(({ action }) => action)
}

const FEATURES = partsOf(await loadSetup())
const PARTS = ['agent', ...FEATURES.map(({ name }) => name)]

function uninstall(root: Root, parts: readonly Part[] = PARTS, isPurge = false): Undoing[] {
  const manifest = Manifest.load(root)
  const undoing = planRemoval(
    FEATURES.filter(({ name }) => parts.includes(name)),
    { root, manifest, isPurge, isWhole: parts.includes('agent') },
  )
  for (const one of undoing) applyUndo(one, root, manifest)
  if (isPurge) for (const { entry } of undoing) manifest.forget(entry.path)
  removeDirectories(root, manifest, parts)
  if (manifest.entries.some(({ kind }) => kind !== 'directory')) return undoing
  const left = manifest.entries.map(({ path }) => path).toReversed()
  manifest.remove()
  removeLastDirectories(root, left)
  return undoing
}

const MOMENTS = ['before', 'amid', 'after'] as const
type Moment = (typeof MOMENTS)[number]

/** Ends like a process that is killed: at the nth write, before, amid or after it. */
class CutOff extends Root {
  left: number
  readonly #moment: Moment

  constructor(directory: string, at: number, moment: Moment) {
    super(directory)
    this.left = at
    this.#moment = moment
  }

  override write(...given: Parameters<Root['write']>): void {
    const [path] = given
    if (this.left === 0 && this.#moment === 'amid')
      writeFileSync(this.at(join(dirname(path), `.${basename(path)}.undernet-new`)), 'half of')
    this.#once(() => super.write(...given))
  }

  override link(...given: Parameters<Root['link']>): void {
    this.#once(() => super.link(...given))
  }

  override makeReadable(path: string): void {
    this.#once(() => super.makeReadable(path))
  }

  #once(work: () => void): void {
    const isNow = this.left-- === 0
    if (!isNow || this.#moment === 'after') work()
    if (isNow) throw new Error('cut off')
  }
}

describe('an installation', () => {
  it('puts everything into its place, a second time nothing, and is taken away to the byte', () => {
    using tree = new Tree()
    tree.put('etc/nix/nix.conf', 'max-jobs = 2')
    const before = tree.snapshot()
    const root = new Root(tree.directory)
    expect(install(root, ALL)).toEqual(['create', 'create', 'create', 'create', 'edit'])
    const after = tree.snapshot()
    expect(install(root, ALL)).toEqual(['same', 'same', 'same', 'same', 'same'])
    expect(tree.snapshot()).toEqual(after)
    expect(after['usr/local/bin/agent']).toMatch(/^file 755 /)
    expect(tree.read('etc/nix/nix.conf')).toContain('\nextra = 1\n')
    uninstall(root)
    expect(tree.snapshot()).toEqual(before)
  })

  it('of lines into a file is undone to the same bytes, whatever is in it, and its mode stays', async () => {
    await fc.assert(
      fc.property(fc.uint8Array({ maxLength: 200 }), fc.constantFrom(0o600, 0o644, 0o664), (bytes, mode) => {
        using tree = new Tree()
        tree.put('etc/nix/nix.conf', bytes)
        chmodSync(join(tree.directory, 'etc/nix/nix.conf'), mode)
        const before = tree.snapshot()
        const root = new Root(tree.directory)
        install(root, [CONF])
        install(root, [{ ...CONF, lines: ['other = 2', 'más = 3'] } as Wanted])
        expect(tree.snapshot()['etc/nix/nix.conf']).not.toBe(before['etc/nix/nix.conf'])
        uninstall(root)
        expect(tree.snapshot()).toEqual(before)
      }),
      { numRuns: 30 },
    )
  })

  it('that was cut off anywhere can be ended, or undone', () => {
    for (const moment of MOMENTS)
      for (let at = 0; ; at++) {
        using tree = new Tree()
        tree.put('etc/nix/nix.conf', 'max-jobs = 2\n')
        tree.put('usr/local/share/x', 'mine')
        const before = tree.snapshot()
        const cut = new CutOff(tree.directory, at, moment)
        const root = new Root(tree.directory)
        let isCut = true
        try {
          install(cut, [...ALL, IN_THE_WAY], true)
          isCut = false
        } catch (error) {
          expect(String(error)).toContain('cut off')
        }
        if (at % 2 === 0) {
          install(root, [...ALL, IN_THE_WAY], true)
          expect(install(root, [...ALL, IN_THE_WAY]).every((action) => action === 'same')).toBe(true)
        }
        uninstall(root)
        expect(tree.snapshot(), `cut off ${moment} ${at}`).toEqual(before)
        if (!isCut) break
      }
  })

  it('changes nothing when something is in its way, and names all of it', () => {
    using tree = new Tree()
    tree.put('usr/local/bin/agent', 'mine')
    tree.put('usr/local/lib/undernet/current', 'mine')
    const before = tree.snapshot()
    const root = new Root(tree.directory)
    expect(() => install(root, ALL)).toThrow(
      expect.objectContaining({
        code: 'taken',
        message: expect.stringMatching(/undernet\/current\n.*usr\/local\/bin\/agent$/),
      }),
    )
    expect(tree.snapshot()).toEqual(before)
    rmSync(join(tree.directory, 'usr/local/bin/agent'))
    symlinkSync('../lib/undernet/current', join(tree.directory, 'usr/local/bin/agent'))
    expect(() => install(root, [PROGRAM_FILE], true)).toThrow('a link')
    expect(tree.read('usr/local/lib/undernet/current')).toBe('mine')
  })

  it('replaces a file when it was told to, and puts it back', () => {
    using tree = new Tree()
    tree.put('usr/local/bin/agent', 'mine')
    chmodSync(join(tree.directory, 'usr/local/bin/agent'), 0o700)
    const before = tree.snapshot()
    const root = new Root(tree.directory)
    expect(install(root, [PROGRAM_FILE], true)).toEqual(['replace'])
    expect(tree.snapshot()['usr/local/bin/agent']).toMatch(/^file 755/)
    uninstall(root)
    expect(tree.snapshot()).toEqual(before)
  })

  it('takes over its own files from a machine that has lost the manifest', () => {
    using tree = new Tree()
    tree.put('etc/nix/nix.conf', 'a = 1\n')
    const root = new Root(tree.directory)
    install(root, ALL)
    Manifest.load(root).remove()
    expect(new Set(install(root, ALL))).toEqual(new Set(['same']))
    uninstall(root)
    expect(ALL.filter(({ path }) => root.stat(path) !== undefined)).toEqual([YOURS, CONF])
    expect(tree.read('etc/nix/nix.conf')).toBe('a = 1\n')
  })

  it('leaves the user’s own settings as they are, even if they are the same', () => {
    using tree = new Tree()
    tree.put('etc/undernet/agent.toml', '#a\n')
    tree.put('etc/nix/nix.conf', ' extra = 1\n')
    const before = tree.snapshot()
    const root = new Root(tree.directory)
    expect(install(root, [YOURS, CONF])).toEqual(['same', 'keep'])
    expect(tree.snapshot()).toEqual(before)
  })

  it('brings a newer version, and leaves what somebody changed', () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    install(root, [PROGRAM_FILE, YOURS, CONF])
    tree.put('etc/undernet/agent.toml', 'name = "a"\n')
    const newer = [PROGRAM_FILE, YOURS].map((one) => ({ ...one, text: 'newer\n' }) as Wanted)
    expect(install(root, newer)).toEqual(['replace', 'keep'])
    tree.put('usr/local/bin/agent', 'mine now')
    expect(install(root, newer)).toEqual(['keep', 'keep'])
    expect(tree.read('usr/local/bin/agent')).toBe('mine now')
  })
})

describe('a later installation', () => {
  it('puts nothing back that somebody took out, unless it is asked for', () => {
    using tree = new Tree()
    tree.put('etc/nix/nix.conf', 'a = 1\n')
    const root = new Root(tree.directory)
    const other: Wanted = { ...IN_THE_WAY, part: 'containers' }
    const fresh: Wanted = { ...other, path: '/usr/local/share/fresh' }
    install(root, [CONF, other])
    const steps = (wanted: readonly Wanted[]) => {
      const manifest = Manifest.load(root)
      return withoutTakenOut(planChanges(wanted, root, manifest), manifest).map(({ action }) => action)
    }
    const newer = { ...CONF, lines: ['extra = 2'] } as Wanted
    expect(steps([newer, other, fresh])).toEqual(['edit', 'same', 'create'])
    const written = tree.read('etc/nix/nix.conf')
    tree.put('etc/nix/nix.conf', `${written}b = 2\n`)
    expect(steps([newer])).toEqual(['edit'])
    tree.put('etc/nix/nix.conf', written.replace('# undernet: end', 'mine = 1\n$&'))
    expect(steps([newer])).toEqual(['keep'])
    tree.put('etc/nix/nix.conf', 'a = 1\nb = 2\n')
    rmSync(join(tree.directory, 'usr/local/share/x'))
    expect(steps([newer, other, fresh])).toEqual(['keep', 'keep', 'create'])
    // An intruder can make a run fail.
    for (const { part } of [newer, other]) Manifest.load(root).begin(part)
    expect(steps([newer, other, fresh])).toEqual(['keep', 'keep', 'create'])
  })
})

describe('taking away', () => {
  it('that was cut off anywhere can be done again', () => {
    for (const moment of MOMENTS)
      for (let at = 0; at < 3; at++) {
        using tree = new Tree()
        tree.put('etc/nix/nix.conf', 'max-jobs = 2\n')
        tree.put('usr/local/share/x', 'mine')
        const before = tree.snapshot()
        const root = new Root(tree.directory)
        install(root, [...ALL, IN_THE_WAY], true)
        try {
          uninstall(new CutOff(tree.directory, at, moment))
        } catch (error) {
          expect(String(error)).toContain('cut off')
        }
        uninstall(root)
        expect(tree.snapshot(), `cut off ${moment} ${at}`).toEqual(before)
      }
  })

  it('leaves what was changed since, and takes only its own lines out of it', () => {
    using tree = new Tree()
    tree.put('etc/nix/nix.conf', 'a = 1\n')
    const root = new Root(tree.directory)
    install(root, [PROGRAM_FILE, YOURS, CONF])
    tree.put('etc/undernet/agent.toml', 'name = "a"\n')
    tree.put('etc/nix/nix.conf', `# mine\n${tree.read('etc/nix/nix.conf')}b = 2\n`)
    const undone = uninstall(root)
    expect(undone.map(({ action, entry }) => [action, entry.path])).toEqual([
      ['edit', '/etc/nix/nix.conf'],
      ['keep', '/etc/undernet/agent.toml'],
      ['remove', '/usr/local/bin/agent'],
    ])
    expect(tree.read('etc/nix/nix.conf')).toBe('# mine\na = 1\nb = 2\n')
    expect(tree.read('etc/undernet/agent.toml')).toBe('name = "a"\n')
    // Purged later, it goes after all.
    expect(uninstall(root, PARTS, true).map(({ action }) => action)).toEqual(['remove'])
    expect(Object.keys(tree.snapshot())).toEqual(['etc', 'etc/nix', 'etc/nix/nix.conf'])
  })

  it('of one part leaves the others', () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    install(root, [PROGRAM_FILE, CONF])
    uninstall(root, ['nix'])
    expect(existsSync(join(tree.directory, 'etc/nix'))).toBe(false)
    expect(existsSync(join(tree.directory, 'usr/local/bin/agent'))).toBe(true)
    uninstall(root)
    expect(tree.snapshot()).toEqual({})
  })

  it('puts back what was there before somebody changed the file between two installations', () => {
    using tree = new Tree()
    tree.put('etc/nix/nix.conf', 'a = 1\n')
    const root = new Root(tree.directory)
    install(root, [CONF])
    tree.put('etc/nix/nix.conf', `${tree.read('etc/nix/nix.conf')}b = 2\n`)
    install(root, [{ ...CONF, lines: ['extra = 2'] } as Wanted])
    uninstall(root)
    expect(tree.read('etc/nix/nix.conf')).toBe('a = 1\nb = 2\n')
  })

  it('does not remove a link that leads elsewhere now', () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    const link: Wanted = { kind: 'link', part, path: '/etc/x/current', target: 'one' }
    install(root, [link])
    rmSync(join(tree.directory, 'etc/x/current'))
    symlinkSync('two', join(tree.directory, 'etc/x/current'))
    expect(uninstall(root)).toMatchObject([{ action: 'keep' }])
    expect(readlinkSync(join(tree.directory, 'etc/x/current'))).toBe('two')
  })
})

describe('a directory that will be a machine', () => {
  it('is not left by a link', () => {
    using tree = new Tree()
    using outside = new Tree()
    tree.put('etc/x', '')
    symlinkSync(outside.directory, join(tree.directory, 'usr'))
    symlinkSync(join(outside.directory, 'conf'), join(tree.directory, 'etc/conf'))
    const root = new Root(tree.directory)
    expect(() => install(root, [PROGRAM_FILE])).toThrow(expect.objectContaining({ code: 'not-allowed' }))
    expect(() => install(root, [{ ...CONF, path: '/etc/conf' } as Wanted])).toThrow(
      expect.objectContaining({ code: 'taken' }),
    )
    expect(outside.snapshot()).toEqual({})
  })
})

describe('the manifest', () => {
  it('knows which parts are unfinished, also from an earlier version', () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    for (const one of ['run', 'nix'] as const) Manifest.load(root).begin(one)
    Manifest.load(root).finish('nix')
    expect(PARTS.filter((one) => Manifest.load(root).isUnfinished(one))).toEqual(['run'])
    const entries = [{ kind: 'directory', path: '/etc/a', part: 'vpn' }]
    expect(parseManifest({ format: 1, isUnfinished: true, entries }).unfinished).toEqual(['vpn'])
  })

  it('is believed only as it was written', async () => {
    const hash = 'a'.repeat(64)
    const entry = { kind: 'file', path: '/etc/a', part, how: 'whole', before: null, ours: [hash] }
    const of = (...entries: unknown[]) => ({ format: 1, isUnfinished: false, entries })
    expect(parseManifest(of(entry)).entries).toEqual([entry])
    for (const bad of [
      { ...entry, path: '/etc/../a' },
      { ...entry, path: 'etc/a' },
      { ...entry, path: '/' },
      { ...entry, path: '/etc//a' },
      { ...entry, part: '--all' },
      { ...entry, how: 'some' },
      { ...entry, ours: ['../x'] },
      { ...entry, before: { hash: '../../etc/shadow', mode: 0o644, uid: 0, gid: 0 } },
      { ...entry, before: { hash, mode: 0o100000, uid: 0, gid: 0 } },
      { ...entry, kind: 'device' },
      { kind: 'link', path: '/a', part },
      { kind: 'user', path: 'root; rm', part },
      null,
    ])
      expect(() => parseManifest(of(bad)), JSON.stringify(bad)).toThrow()
    expect(() => parseManifest({ format: 2, entries: [] })).toThrow('format')
    await fc.assert(
      fc.property(fc.anything(), (raw) => {
        try {
          parseManifest(raw)
        } catch (error) {
          expect(error).toBeInstanceOf(Error)
        }
      }),
    )
  })

  it('that is damaged stops everything, with what to do', () => {
    using tree = new Tree()
    tree.put('var/lib/undernet-install/manifest.json', '{')
    expect(() => Manifest.load(new Root(tree.directory))).toThrow(
      expect.objectContaining({ code: 'corrupt', next: expect.stringContaining('backup') }),
    )
  })
})

describe('other users', () => {
  it('cannot supply the program from a directory above the tarball', () => {
    using tmp = new Tree()
    for (const path of ['node/package.json', 'node/bin/node', 'koffi/index.js']) tmp.put(`node_modules/${path}`, '{}')
    tmp.put('undernet/lib/main.js', '')
    const sources = () => runningProgram(join(tmp.directory, 'undernet/lib/main.js')).files.map(({ source }) => source)
    expect(sources).toThrow('koffi is not installed')
    tmp.put('undernet/lib/node_modules/koffi/index.js', '')
    expect(sources().join()).not.toContain(join(tmp.directory, 'node_modules'))
  })

  it('do not own what root installs from their files, and lose an earlier copy', needs('root'), () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    tree.put('main.js', 'one')
    chownSync(root.at('/main.js'), 1_000, 1_000)
    const program = programOf([{ path: 'dist/main.js', source: root.at('/main.js'), isExecutable: false }])
    for (const action of ['create', 'replace']) {
      expect(install(root, [{ kind: 'tree', part, path: '/program', program }])).toEqual([action])
      expect(root.attributes('/program/dist/main.js')).toEqual({ uid: 0, gid: 0, mode: 0o644 })
      chownSync(root.at('/program/dist/main.js'), 1_000, 1_000)
    }
  })

  it('cannot become the mirror of a container engine whose settings were edited', () => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    const text = 'location = "127.0.0.1:7478"\n'
    install(root, [{ kind: 'file', part: 'containers', path: '/etc/mirror.conf', text, mode: 0o644 }])
    tree.put('etc/mirror.conf', `${text}# mine\n`)
    uninstall(root)
    expect(root.stat('/etc/mirror.conf')).toBeUndefined()
    expect(tree.read('etc/mirror.conf.undernet-saved')).toContain('# mine')
  })
})

describe('on the machine, settings that a user owns', needs('root'), () => {
  it('are neither edited nor restored for Nix, and keep nothing else from being removed', () => {
    using tree = new Tree()
    const path = join(tree.directory, 'etc/nix/nix.conf')
    tree.put('etc/nix/nix.conf', 'hers')
    const [root, manifest] = [new Root(), Manifest.load(new Root(tree.directory))]
    manifest.record({
      kind: 'file',
      path,
      part: 'nix',
      how: 'block',
      before: null,
      ours: [hashOf(Buffer.from('hers'))],
    })
    chownSync(dirname(path), 41_004, 41_004)
    for (const isLink of [false, true]) {
      if (isLink) {
        rmSync(path)
        symlinkSync('/etc/passwd', path)
      }
      const kept = [{ action: 'keep', note: expect.stringContaining('another user') }]
      expect(planChanges([{ ...CONF, path }], root, manifest)).toMatchObject(kept)
      expect(planUndo(root, manifest, ['nix'])).toMatchObject(kept)
    }
  })

  it.each(['file', 'directory'])('are edited, but not once the user has swapped the %s for a link', (swapped) => {
    using tree = new Tree()
    const at = (path: string) => join(tree.directory, path)
    tree.put('home/dotfiles/nix.conf', 'hers')
    tree.put('secret/nix.conf', 'root’s')
    for (const path of ['home', 'home/dotfiles']) chownSync(at(path), 41_004, 41_004)
    symlinkSync(at('home/dotfiles/nix.conf'), at('nix.conf'))
    const root = new Root()
    root.write(at('nix.conf'), Buffer.from('edited'), root.attributes(at('nix.conf')))
    expect(String(root.read(at('home/dotfiles/nix.conf')))).toBe('edited')

    const name = swapped === 'file' ? '/nix.conf' : ''
    rmSync(at(`home/dotfiles${name}`), { recursive: true })
    symlinkSync(at(`secret${name}`), at(`home/dotfiles${name}`))
    for (const path of ['nix.conf', 'home/dotfiles/nix.conf'].map(at)) {
      expect(() => root.read(path)).toThrow('link')
      expect(() => root.write(path, Buffer.from('hers'), { mode: 0o644 })).toThrow('link')
    }
    expect(() => root.makeReadable(at(`home/dotfiles${name}`))).toThrow('link')
    expect(String(root.read(at('secret/nix.conf')))).toBe('root’s')
  })
})

describe('what hides nix-daemon from the agent', () => {
  const KEY = 'extra-trusted-public-keys = nas:AAAA'
  const hiding: Wanted = { kind: 'file', part: 'nix', path: HIDDEN_DAEMON_FILE, text: '[Service]\n', mode: 0o644 }

  it.each<[string, string, (text: string) => string, boolean]>([
    ['goes with the key', `trusted-public-keys = ${CACHE_NIXOS_ORG}\n`, (text) => text, false],
    ['stays if the key was added by hand', `${KEY}\n`, (text) => text, true],
    ['stays if the marks are gone', '', (text) => text.replace(/^#.*\n/gm, ''), true],
    ['stays if another file may have the key', 'include more.conf\n', (text) => text, true],
  ])('%s', (_what, before, edit, stays) => {
    using tree = new Tree()
    const root = new Root(tree.directory)
    tree.put(CONF.path, before)
    install(root, [hiding, { ...CONF, lines: [KEY] }])
    tree.put(CONF.path, edit(String(root.read(CONF.path))))
    uninstall(root, ['nix'])
    expect(root.has(HIDDEN_DAEMON_FILE)).toBe(stays)
    uninstall(root)
    expect(root.has(HIDDEN_DAEMON_FILE)).toBe(false)
  })
})

it('leaves a part that a newer version has installed to that version', () => {
  using tree = new Tree()
  const manifest = Manifest.load(new Root(tree.directory))
  manifest.record({ kind: 'directory', path: '/etc/a', part: 'nix' })
  manifest.requireKnown(PARTS)
  manifest.record({ kind: 'directory', path: '/etc/b', part: 'future' })
  expect(() => manifest.requireKnown(PARTS)).toThrow('a newer version of the agent has set up --future')
})
