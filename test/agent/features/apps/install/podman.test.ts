/** What `agent install --run` decides. On machines that boot: `npm run soak -- run`. */

import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { chmodSync, chownSync, mkdirSync } from 'node:fs'
import { join } from 'node:path'
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { type PodmanState, podmanCommands, podmanFiles } from '../../../../../agent/features/apps/install/podman.ts'
import { missingIds, missingPackages } from '../../../../../agent/features/apps/install/podman-needs.ts'
import { RUN_DIRECTORIES } from '../../../../../agent/features/apps/install/podman-units.ts'
import { freeSystemId, usedIds } from '../../../../../agent/system/install/account.ts'
import { applyChange, planChanges } from '../../../../../agent/system/install/change.ts'
import { Manifest } from '../../../../../agent/system/install/manifest.ts'
import { Root } from '../../../../../agent/system/install/root.ts'
import { needs } from '../../../../support/needs.ts'
import { Tree } from '../../../system/install/tree.ts'

it('names the missing packages that this version of Podman needs', () => {
  const exists = (path: string) => !/iptables|nft|slirp|pasta|uidmap/.test(path)
  expect(missingPackages(exists, 'podman version 4.3.1')).toEqual(['uidmap', 'nftables', 'iptables', 'slirp4netns'])
  expect(missingPackages(exists, 'podman version 5.4.2')).toEqual(['uidmap', 'nftables', 'passt'])
  expect(missingPackages(exists)).toEqual(['uidmap', 'nftables'])
  expect(missingPackages(() => false, 'podman: command not found')).toHaveLength(10)
})

it('chooses subordinate ids that nobody else has', async () => {
  expect(missingIds('alice:100000:65536\n# a note\nbob:231072:65536\n')).toBe('165536-231071')
  expect(missingIds('undernet-run:300000:65536\n')).toBeUndefined()
  const range = fc.tuple(fc.nat(600_000), fc.integer({ min: 1, max: 100_000 }))
  await fc.assert(
    fc.property(fc.array(range), (taken) => {
      const text = taken.map(([from, count]) => `alice:${from}:${count}\n`).join('')
      const [first = 0, last = 0] = missingIds(text)?.split('-').map(Number) ?? []
      return last - first === 65_535 && taken.every(([from, count]) => last < from || first >= from + count)
    }),
  )
})

it('gives out no id that a process still has', () => {
  const ids = (...all: number[]) => all.map((first) => ({ first, count: 1 }))
  expect(missingIds('', ids(0, 999, 100_033))).toBe('100034-165569')
  expect(freeSystemId('a:x:999:999::/:\nb:x:997:\n', ids(0, 998))).toBe(996)
})

it('knows the ids of ended accounts, and of a process whose name forges its uid', needs('root'), async () => {
  using tree = new Tree()
  tree.put('run/undernet-ended-ids', 'ended:100000:65536\n')
  using child = spawn('sh', ['-c', "printf '\\rUid:\\t0' >/proc/$$/comm; echo; read -r _"], { uid: 41_003 })
  await once(child.stdout, 'data')
  const used = usedIds(new Root(tree.directory))
  expect(used).toContainEqual({ first: 41_003, count: 1 })
  expect(used).toContainEqual(expect.objectContaining({ first: 100_000, count: 65_536 }))
})

it('gives out no id of an account, even of one that only its home shows', needs('root'), () => {
  using tree = new Tree()
  tree.put('etc/passwd', 'bob:x:100500:100:::\n')
  tree.put('etc/group', 'staff:x:150000:\n')
  tree.put('home/carol/.profile', '')
  chownSync(join(tree.directory, 'home/carol'), 200_000, 100)
  expect(Number.parseInt(missingIds('', usedIds(new Root(tree.directory))) ?? '', 10)).toBeGreaterThan(200_000)
})

describe('installing again', needs('root'), () => {
  const RUNNING = { isManagerActive: true, isListening: true, isUnfinished: false, mayStart: true }

  function commandsAfter(damage: (tree: Tree, root: Root) => void, state: Partial<PodmanState> = {}): string {
    using tree = new Tree()
    tree.put('etc/passwd', 'undernet:x:800:800::/:\nundernet-run:x:801:801::/var/lib/undernet-run:\n')
    for (const file of ['etc/subuid', 'etc/subgid']) tree.put(file, 'undernet-run:100000:65536\n')
    const root = new Root(tree.directory)
    const manifest = Manifest.load(root)
    const plan = () => planChanges(podmanFiles(root), root, manifest)
    for (const step of plan()) applyChange(step, root, manifest)
    for (const { path, mode, user } of RUN_DIRECTORIES) {
      mkdirSync(root.at(path), { recursive: true })
      chownSync(root.at(path), user === 'undernet' ? 800 : 801, 801)
      chmodSync(root.at(path), mode)
    }
    damage(tree, root)
    return podmanCommands(plan(), root, { ...RUNNING, ...state })
      .map((command) => command.join(' '))
      .join('\n')
  }

  it('does nothing if all is well', () => {
    expect(commandsAfter(() => undefined)).toBe('')
  })

  it('leaves containers running after an interruption, or to restart the socket', () => {
    for (const state of [{ isUnfinished: true }, { isListening: false }]) {
      const commands = commandsAfter(() => undefined, state)
      expect(commands).toContain('start undernet-podman.socket')
      expect(commands).not.toContain('stop user@')
    }
  })

  it('gives Podman’s user the GPU’s group once, and leaves containers running', () => {
    const withMembers = (names: string) => commandsAfter((tree) => tree.put('etc/group', `render:x:105:${names}\n`))
    expect([withMembers('ann'), withMembers('ann,undernet-run')]).toEqual(['usermod -aG render undernet-run', ''])
  })

  it('starts a stopped Podman only if that was asked for', () => {
    const stopped = { isManagerActive: false, isListening: false, isUnfinished: true }
    expect(commandsAfter(() => undefined, stopped)).toContain('start user@801')
    expect(commandsAfter(() => undefined, { ...stopped, mayStart: false })).not.toMatch(/\bstart /)
  })

  it('closes a directory that was opened to others', () => {
    expect(commandsAfter((_, root) => chmodSync(root.at(RUN_DIRECTORIES[0].path), 0o777))).toMatch(/^systemd-tmpfiles/)
  })

  it('adds missing ids, and restarts Podman so that it uses them', () => {
    const commands = commandsAfter((tree) => tree.put('etc/subgid', ''))
    expect(commands).toMatch(/^usermod --add-subgids \d+-\d+ undernet-run\n.*stop user@801.*start user@801/s)
  })
})
