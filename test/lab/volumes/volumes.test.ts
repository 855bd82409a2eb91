/** Volumes on real agents and real btrfs, by the commands that people type. test/soak/volumes.ts has the long checks. */
import {
  accessSync,
  closeSync,
  constants,
  openSync,
  readdirSync,
  renameSync,
  rmdirSync,
  rmSync,
  statfsSync,
  statSync,
  writeFileSync,
} from 'node:fs'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test, vi } from 'vitest'
import { commands } from '../../../agent/commands.ts'
import { CommandLine } from '../../../agent/tools/cli/command-line.ts'
import { refuses, says } from '../../cluster/members.ts'
import { run, until } from '../../support/agents.ts'
import { linesMarked } from '../../support/manual.ts'
import { needs } from '../../support/needs.ts'
import { SOON_MS_MAX } from '../../support/waiting.ts'
import { commit, committed, openVolumeLab, type VolumeLab } from '../volume-lab.ts'

const MIB = 1024 * 1024
const SMALL = ['--size', '256MiB']
const ALONE = [...SMALL, '--copies', '0']
const GRACE = ['--volume-grace', '2s']
const soon = (what: string) => ({ what })

describe('a volume with copies', needs('btrfs'), () => {
  let net: VolumeLab<'nas' | 'pi' | 'box' | 'laptop'>
  const on = (name: keyof typeof net.agents, ...words: string[]) => says(net.agents[name], 'volume', ...words)
  const fails = (name: keyof typeof net.agents, ...words: string[]) => refuses(net.agents[name], 'volume', ...words)

  beforeAll(async () => {
    net = await openVolumeLab({ laptop: { helper: false }, nas: {}, pi: {}, box: {} })
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('gets its copies by itself, and every member shows them', async () => {
    expect(await fails('laptop', 'create', 'db')).toContain('sudo agent install --volumes')
    expect(await on('nas', 'create', 'db', ...SMALL, '--copies', '2')).toContain(
      'Created the volume db (256 MiB) on nas',
    )
    commit(await net.pathOf('nas', 'db'), 'one')
    await net.when('laptop', 'db', ({ snapshots }) => snapshots.length > 1 && snapshots[0]?.holders.length === 3)
    expect(await on('laptop', 'ls')).toMatch(/^db +256 MiB +\S+ \S+ +nas +up to date +2 of 2: box, pi$/m)
    expect(await fails('pi', 'create', 'db')).toContain('exists already')
  })

  test('gets one copy unless that is declined, and is not called saved without one', async () => {
    expect(await on('pi', 'create', 'usual', ...SMALL)).toContain('with 1 copy')
    expect(await on('pi', 'save', 'usual')).toBe('Saved usual on 1 other machine.')
    expect(await fails('pi', 'save', 'usual', '--copies', '0')).toContain('nothing was saved')
    await on('pi', 'create', 'alone', ...ALONE)
    expect(await fails('pi', 'save', 'alone')).toContain('nothing was saved')
    await on('pi', 'rm', 'usual', 'alone', '--yes')
    for (const name of ['nas', 'pi', 'box'] as const)
      await expect.poll(async () => (await net.imagesOn(name)).length).toBe(1)
  })

  test('moves without a loss, but not while it is in use', async () => {
    const path = await net.pathOf('nas', 'db')
    const file = openSync(join(path, 'open'), 'w')
    expect(await fails('laptop', 'move', 'db', 'pi')).toMatch(
      /^[^:]+: nas( \(according to pi\))?: the volume db is in use/m,
    )
    expect(await fails('laptop', 'rm', 'db', '--yes')).toContain('in use')
    closeSync(file)
    await run('btrfs', ['subvolume', 'create', join(path, 'inner')])
    expect(await fails('laptop', 'move', 'db', 'pi')).toContain('contains a btrfs subvolume')
    rmdirSync(join(path, 'inner'))
    commit(await net.pathOf('nas', 'db'), 'two')
    expect(await fails('pi', 'attach', 'db')).toContain('agent volume move db pi')
    expect(await on('laptop', 'move', 'db', 'pi')).toBe('Moved db from nas to pi.')
    expect(committed(await net.pathOf('pi', 'db'))).toEqual(['one', 'two'])
    await net.when('laptop', 'db', ({ summary, branches }) => summary === '2 of 2: box, nas' && branches.length === 0)
  })

  test('returns to a named snapshot, and keeps the state that it replaces', async () => {
    await on('box', 'snapshot', 'db', 'good')
    commit(await net.pathOf('pi', 'db'), 'mistake')
    expect(await on('box', 'restore', 'db@good')).toContain('saved as db@before-restore.')
    expect(committed(await net.pathOf('pi', 'db'))).toEqual(['one', 'two'])
    expect(await on('box', 'show', 'db')).toMatch(/db@before-restore .*db@good /s)
    await on('laptop', 'rm', 'db@before-restore', '--yes')
    await net.when('pi', 'db', ({ snapshots }) => snapshots.flatMap(({ label }) => label ?? []).join() === 'good')
  })

  test('goes on elsewhere with all that was saved, and keeps the rest as a branch', async () => {
    const path = await net.pathOf('pi', 'db')
    commit(path, 'saved')
    expect(await on('laptop', 'save', 'db')).toBe('Saved db on 2 other machines.')
    await net.agents.pi.end('SIGKILL')
    commit(path, 'late')
    await net.when('box', 'db', ({ writer }) => !writer?.isOnline)
    expect(await on('box', 'set', 'db', ...SMALL, '--copies', '2')).toContain('Nothing to change')
    expect(await fails('box', 'set', 'db', '--copies', '1')).toContain('attached on pi, which is offline')
    expect(await fails('nas', 'move', 'db', 'nas')).toContain('agent volume attach db')
    expect(await on('nas', 'attach', 'db')).toMatch(
      /^Attached db on nas, from the copy of .* ago\)\. It lacks anything that pi wrote/,
    )
    commit(await net.pathOf('nas', 'db'), 'new')

    await net.restart('pi')
    await net.when('pi', 'db', ({ writer }) => writer?.node === 'nas')
    for (const node of ['nas', 'box'] as const)
      await net.when(node, 'db', ({ branches: [branch], snapshots, writer }) => {
        const holders = snapshots.find(({ name }) => name === branch?.snapshot)?.holders
        return writer?.node === 'nas' && branch?.name === 'pi' && holders?.length === 2
      })
    // The branch can reach the others before its tree is sealed. A write would change the branch.
    await vi.waitFor(() => expect(() => accessSync(path, constants.W_OK)).toThrow(), SOON_MS_MAX)
    expect(() => commit(path, 'too late')).toThrow()
    expect(await says(net.agents.nas, 'status')).toContain('that is kept as db@pi')
    expect(committed(await net.pathOf('nas', 'db'))).toEqual(['one', 'two', 'saved', 'new'])
    await on('nas', 'restore', 'db@pi')
    expect(committed(await net.pathOf('nas', 'db'))).toEqual(['one', 'two', 'saved', 'late'])
    await on('nas', 'rm', 'db@pi', '--yes')
    for (const node of ['pi', 'box'] as const) await net.when(node, 'db', ({ branches }) => branches.length === 0)
  })

  test('grows while it is written to, also on a copy that was offline, which then takes over', async () => {
    const path = await net.pathOf('nas', 'db')
    await net.agents.box.end('SIGKILL')
    let rows = committed(path).length
    {
      using _writing = setInterval(() => commit(path, String(rows++)), 20)
      expect(await on('laptop', 'set', 'db', '--size', '512MiB')).toBe(
        'Changed the volume db (512 MiB) on nas, with 2 copies.',
      )
    }
    expect(statfsSync(path).blocks * statfsSync(path).bsize).toBe(512 * MIB)
    expect(await net.sizesOn('pi')).toEqual([512 * MIB])
    expect(await fails('pi', 'set', 'db', ...SMALL)).toContain('a volume cannot shrink: db has 512 MiB')
    await on('nas', 'save', 'db', '--copies', '1')
    await net.agents.nas.end('SIGKILL')
    await net.restart('box')
    await net.when('box', 'db', ({ sizeBytes }) => sizeBytes === 512 * MIB)
    await on('box', 'attach', 'db', '--anyway')
    expect(committed(await net.pathOf('box', 'db'))).toHaveLength(rows)
    expect(await net.sizesOn('box')).toEqual([512 * MIB])
    await net.restart('nas')
    await net.when('nas', 'db', ({ writer, goodCopies }) => writer?.node === 'box' && goodCopies === 2)
    expect(await net.sizesOn('nas')).toEqual([512 * MIB])
  })

  test('gives up copies and gets new ones, but its last only after a yes', async () => {
    expect((await net.agents.pi.run('volume', 'set', 'db', '--copies', '0')).stderr).toContain('--yes')
    await on('pi', 'set', 'db', '--copies', '1')
    await net.when('box', 'db', ({ copies, holders }) => copies === 1 && holders.length === 1)
    expect(await on('laptop', 'set', 'db', '--copies', '2')).toContain('with 2 copies')
    await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 2)
  })

  test('does what the manual and --help say', needs('fuse'), async () => {
    const declared = await new CommandLine(commands).withAllCommands()
    const examples = [...declared.examples].flatMap(([one, all]) => (one.parent?.name() === 'volume' ? all : []))
    const typed = [...linesMarked('run with volumes'), ...examples.map(([line]) => `agent ${line}`)]
    await on('nas', 'rm', 'db', '--yes')
    for (const line of typed)
      await on('nas', ...line.replace(/ +#.*/, '').replace('~', net.lab.path('home')).split(' ').slice(2))
  })

  test('is deleted everywhere, also on a member that was offline', async () => {
    await net.when('laptop', 'db', ({ goodCopies }) => goodCopies === 2)
    await net.agents.box.end('SIGKILL')
    expect(await on('laptop', 'rm', 'db', '--yes')).toMatch(/^Deleted the volume db and its 2 copies/)
    await net.restart('box')
    for (const node of ['nas', 'pi', 'box'] as const)
      await until(async () => (await net.imagesOn(node)).length === 0, soon(`${node} deletes its image`))
    expect(await on('nas', 'rm', 'db', '--yes')).toContain('There is no volume db')
  })

  test('is not moved to a member beyond the room that it offers', async () => {
    await net.restart('box', { env: { UNDERNET_VOLUME_ROOM: '300MiB' } })
    for (const name of ['wanted', 'unwanted']) await on('nas', 'create', name, ...ALONE)
    await net.when('box', 'unwanted', ({ writer }) => writer?.isOnline)
    await on('nas', 'move', 'wanted', 'box')
    expect(await fails('nas', 'move', 'unwanted', 'box')).toContain('box: no room within `volume_room`')
    expect(await fails('nas', 'set', 'wanted', '--size', '512MiB')).toContain('box: no room within `volume_room`')
    // Nor by an administrator of one of its networks.
    await says(net.agents.laptop, 'allow', 'laptop', 'api:admin', '--yes')
    await says(net.agents.box, 'network', 'create', 'other')
    const refusal = async (...words: string[]) =>
      (await net.agents.laptop.run('--on', 'box', 'volume', ...words)).stderr
    await expect.poll(() => refusal('create', 'more', ...SMALL)).toContain('no room within `volume_room`')
    expect(await refusal('move', 'unwanted', 'box')).toContain('no room within `volume_room`')
    await says(net.agents.box, 'network', 'leave', 'other', '--force')
    expect(await net.imagesOn('box')).toHaveLength(1)
    await on('nas', 'rm', 'wanted', 'unwanted', '--yes')
  })

  test('grows although a copy has no room, and says so', async () => {
    await on('nas', 'create', 'tight', ...SMALL, '--copies', '2')
    await net.when('nas', 'tight', ({ holders }) => holders.length === 2)
    const { stderr } = await net.agents.nas.run('volume', 'set', 'tight', '--size', '512MiB')
    expect(stderr).toContain('a copy has not grown yet: box: no room within `volume_room`')
    await net.when('laptop', 'tight', ({ summary }) => summary.startsWith('1 of 2: pi; box: no room'))
    await on('nas', 'rm', 'tight', '--yes')
    await expect.poll(() => net.imagesOn('pi')).toEqual([])
  })

  test('is not moved for a member that may use it only on the target', async () => {
    const grants = [
      ['name:nas', '*', 'volume:use *'],
      ['name:pi', '*', 'volume:use *'],
      ['name:box', '*', 'volume:hold *'],
      ['name:laptop', 'name:pi', 'volume:use *'],
      // Otherwise its own agent would hide the volume.
      ['name:laptop', 'name:nas', 'volume:hold *'],
    ].map(([from, to, verb]) => `[[grants]]\nfrom = "${from}"\nto = "${to}"\nallow = ["${verb}"]\n`)
    writeFileSync(net.lab.path('policy.toml'), grants.join(''))
    await says(net.agents.laptop, 'policy', 'set', net.lab.path('policy.toml'), '--yes')
    await on('nas', 'create', 'secret', ...ALONE)
    for (const node of ['laptop', 'pi'] as const) await net.when(node, 'secret', ({ writer }) => writer?.isOnline)
    expect(await fails('laptop', 'move', 'secret', 'pi')).toContain(
      'pi: laptop lacks the grant volume:use secret on nas',
    )
    expect(await net.imagesOn('pi')).toEqual([])
  })

  test('goes on from what only a holder has of a revoked writer if a person chooses that, and not before', async () => {
    await on('nas', 'create', 'db', ...SMALL, '--copies', '2')
    const path = await net.pathOf('nas', 'db')
    commit(path, 'saved')
    await on('nas', 'save', 'db')
    await net.agents.pi.end('SIGKILL')
    commit(path, 'late')
    await on('nas', 'save', 'db', '--copies', '1')
    await net.agents.nas.end('SIGKILL')
    await says(net.agents.laptop, 'member', 'revoke', 'nas', '--yes')
    await Promise.all([net.restart('box'), net.restart('pi')])
    const { branches } = await net.when(
      'pi',
      'db',
      ({ snapshots: [last] }) => last?.isDoubted && last.holders[0]?.isOnline,
    )
    const at = `db@${branches[0]?.name}`
    expect(await says(net.agents.pi, 'status')).toContain(`${at} comes from a machine that has been revoked`)
    expect(await on('pi', 'attach', 'db')).toContain(`agent volume restore ${at}`)
    expect(committed(await net.pathOf('pi', 'db'))).toEqual(['saved'])
    expect((await net.agents.pi.run('volume', 'restore', at, '--yes')).stderr).toContain(`Warning: ${at} comes from`)
    expect(committed(await net.pathOf('pi', 'db'))).toEqual(['saved', 'late'])
    await on('pi', 'rm', at, '--yes')
    await net.when('box', 'db', ({ branches: left }) => left.length === 0)
  })
})

describe('the copies of a volume', needs('btrfs'), () => {
  let net: VolumeLab<'nas' | 'pi' | 'small' | 'old'>
  const on = (name: keyof typeof net.agents, ...words: string[]) => says(net.agents[name], 'volume', ...words)

  beforeAll(async () => {
    const old = { helper: false as const, flags: ['--volume-room', '1GiB'] }
    net = await openVolumeLab({ nas: { flags: GRACE }, pi: {}, small: { helper: { diskBytes: 100 * MIB } }, old })
  })
  afterAll(() => net?.[Symbol.asyncDispose]())

  test('say who has no room, and are also kept without btrfs', async () => {
    expect(await on('nas', 'create', 'db', ...SMALL, '--copies', '3')).toMatch(/with \d of 3 copies/)
    await net.when('pi', 'db', ({ summary }) => summary.startsWith('2 of 3: old, pi; small: no room'))
    expect(await on('pi', 'show', 'db')).toMatch(/^old .*kept, cannot attach/m)
    expect(await refuses(net.agents.nas, 'volume', 'save', 'db')).toContain(
      'db is saved on 2 of 3 other machines: small: no room',
    )
    expect(await says(net.agents.nas, 'status')).toContain('the volume db lacks copies')
    await on('nas', 'rm', 'db', '--yes')
    await until(() => readdirSync(join(net.agents.old.state, 'volumes')).length === 0, soon('old deletes its files'))
  })

  test('replace one that is lost, and give up the surplus when it is back', async () => {
    await on('nas', 'create', 'db', ...SMALL, '--copies', '1')
    const { holders } = await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 1)
    const [lost, other] = holders[0]?.node === 'pi' ? (['pi', 'old'] as const) : (['old', 'pi'] as const)
    await net.agents[lost].end('SIGKILL')
    await net.when('nas', 'db', ({ summary }) => summary === `1 of 1: ${other}`)
    await net.restart(lost)
    await net.when('nas', 'db', ({ goodCopies, holders: all }) => {
      expect(goodCopies).toBeGreaterThan(0)
      return all.length === 1
    })
    await on('nas', 'rm', 'db', '--yes')
  })

  test('survive a full volume, which takes writes again once files are deleted', async () => {
    await on('nas', 'create', 'db', ...SMALL, '--copies', '2')
    const path = await net.pathOf('nas', 'db')
    commit(path, 'one')
    // Space that is only reserved is not sent, which keeps this test fast.
    await run('fallocate', ['--length', String(200 * MIB), join(path, 'big')])
    expect(() => writeFileSync(join(path, 'more'), Buffer.alloc(256 * MIB), { flush: true })).toThrow('ENOSPC')
    // Now snapshots hold on to the space, too.
    await on('nas', 'save', 'db', '--copies', '1')
    await net.when('nas', 'db', ({ usedBytes = 0 }) => usedBytes > 128 * MIB)
    rmSync(join(path, 'big'))
    // Otherwise the copy without btrfs would hold on to the old state for half a minute.
    await on('nas', 'save', 'db')
    await net.when('nas', 'db', ({ usedBytes = 0 }) => usedBytes < 128 * MIB)
    commit(path, 'two')
    await on('nas', 'save', 'db')
  })

  test('are found again after the records of their machine are lost, and move to a member without a copy', async () => {
    await on('nas', 'create', 'solo', ...ALONE)
    commit(await net.pathOf('nas', 'solo'), 'one')
    await on('nas', 'snapshot', 'solo', 'first')
    await net.agents.nas.end('SIGKILL')
    const { state } = net.agents.nas
    for (const file of readdirSync(state)) if (/^[0-9a-f]{64}\.db/.test(file)) rmSync(join(state, file))
    // At first, the disk with the images is missing too.
    const { imageDirectory: images = '' } = net.helpers.nas ?? {}
    const [image] = readdirSync(images).sort(
      (a, b) => statSync(join(images, b)).birthtimeMs - statSync(join(images, a)).birthtimeMs,
    )
    await net.helpers.nas?.restart({ reboot: true })
    renameSync(join(images, image ?? ''), join(images, '../away'))
    await net.restart('nas')
    await net.when('nas', 'solo', ({ writer }) => writer?.trouble?.includes('no image'))
    renameSync(join(images, '../away'), join(images, image ?? ''))
    await on('nas', 'restore', 'solo@first')
    expect(await refuses(net.agents.nas, 'volume', 'move', 'solo', 'small')).toContain('small: no room')
    await on('nas', 'move', 'solo', 'pi')
    expect(committed(await net.pathOf('pi', 'solo'))).toEqual(['one'])
    await net.when('nas', 'solo', ({ holders }) => holders.length === 0)
    await on('nas', 'rm', 'solo', '--yes')
    await net.when('nas', 'db', ({ goodCopies }) => goodCopies === 2)
  })

  test('go to nobody who has lost the grant, and bring the volume back from a member without btrfs', async () => {
    await says(net.agents.nas, 'deny', 'pi', 'volume:use', 'db', '--yes')
    await net.when('nas', 'db', ({ holders }) => holders.every(({ node }) => node !== 'pi'))
    commit(await net.pathOf('nas', 'db'), 'three')
    await on('nas', 'save', 'db', '--copies', '1')
    expect(await refuses(net.agents.pi, 'volume', 'move', 'db', 'pi')).toContain('volume:')
    await says(net.agents.nas, 'policy', 'undo', '--yes')
    await net.when('old', 'db', ({ holders }) => holders.length === 2)
    await net.agents.pi.end('SIGKILL')
    commit(await net.pathOf('nas', 'db'), 'four')
    await on('nas', 'save', 'db', '--copies', '1')
    await net.agents.nas.end('SIGKILL')
    // Its machine gets btrfs, and nothing else is left.
    await net.restart('old', { flags: ['--no-open', '--volume-helper', net.helpers.pi?.socket ?? ''] })
    await net.helpers.pi?.restart({ reboot: true })
    for (const file of readdirSync(net.helpers.pi?.imageDirectory ?? ''))
      rmSync(join(net.helpers.pi?.imageDirectory ?? '', file))
    await on('old', 'attach', 'db', '--anyway')
    net.helpers.old = net.helpers.pi as NonNullable<typeof net.helpers.pi>
    expect(committed(await net.pathOf('old', 'db'))).toEqual(['one', 'two', 'three', 'four'])
  })
})
