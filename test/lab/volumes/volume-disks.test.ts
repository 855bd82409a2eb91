/** The root helper for volumes, with real images, mounts and btrfs. */
import { execFileSync, spawnSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import * as fs from 'node:fs'
import { open } from 'node:fs/promises'
import { join } from 'node:path'
import { PassThrough, Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { connectDisks } from '../../../agent/system/helpers/volumes/client.ts'
import { type Disks, IMAGE_BYTES_MIN } from '../../../agent/system/helpers/volumes/disks.ts'
import { type Helper, startHelper } from '../../agent/features/volumes/helper.ts'
import { commands, END, MAGIC, uuidOf } from '../../agent/features/volumes/send-streams.ts'
import { needs } from '../../support/needs.ts'
import { PODMAN_UID, TestPodman } from '../../support/podman.ts'
import { NOBODY } from '../../support/users.ts'

const MIB = 1024 * 1024
const never = new AbortController().signal
const nth = (number: number) => `0123456789abcdef-${number}`
const failure = (code: string) => expect.objectContaining({ code })

describe('the helper for volumes', needs('btrfs'), () => {
  let helper: Helper
  let disks: Disks
  beforeAll(async () => {
    helper = await startHelper()
    disks = connectDisks(helper.socket)
  })
  afterAll(() => helper[Symbol.asyncDispose]())

  async function image(): Promise<string> {
    const id = randomBytes(16).toString('hex')
    await disks.mount(id, IMAGE_BYTES_MIN)
    onTestFinished(() => disks.destroy(id))
    return id
  }
  async function attach(id: string, from?: number): Promise<string> {
    await disks.checkOut(id, from === undefined ? undefined : nth(from))
    return disks.expose(id, 0)
  }
  function copy(from: string, to: string, number: number, parent?: number): Promise<void> {
    const base = parent === undefined ? undefined : nth(parent)
    return disks.receive(to, nth(number), base, disks.send(from, nth(number), base, never), never)
  }
  const incomingOf = (id: string) => join(helper.mountDirectory, 'images', id, 'incoming')
  const namesIn = async (id: string) => (await disks.mount(id)).snapshots.map(({ name }) => name).sort()
  const textOf = async (id: string, number: number, ...path: string[]) =>
    Buffer.from(await disks.read({ id, snapshot: nth(number), path }, 0, MIB)).toString()

  it('keeps its room on the disk through fstrim', async () => {
    const id = await image()
    spawnSync('fstrim', [await attach(id)])
    expect(fs.statSync(join(helper.imageDirectory, `${id}.img`)).blocks * 512).toBeGreaterThanOrEqual(IMAGE_BYTES_MIN)
  })

  it('sends increments in every direction, and knows when nothing has changed', async () => {
    const [a, b, c] = [await image(), await image(), await image()]
    const onA = await attach(a)
    fs.writeFileSync(join(onA, 'big'), randomBytes(MIB))
    fs.writeFileSync(join(onA, 'note'), 'one')
    expect(await disks.snapshot(a, nth(1))).toBe(true)
    expect(await disks.snapshot(a, nth(2), nth(1))).toBe(false)
    await expect(disks.snapshot(a, nth(1))).rejects.toEqual(failure('taken'))
    fs.writeFileSync(join(onA, 'note'), 'two', { flag: 'r+' })
    execFileSync('cp', ['--reflink=always', 'big', 'clone'], { cwd: onA })
    expect(await disks.snapshot(a, nth(2), nth(1))).toBe(true)
    for (const [from, to] of [
      [a, b],
      [b, c],
    ] as const) {
      await copy(from, to, 1)
      await copy(from, to, 2, 1)
    }
    const onB = await attach(b, 2)
    expect(fs.readFileSync(join(onB, 'clone')).equals(fs.readFileSync(join(onA, 'big')))).toBe(true)
    expect(await disks.snapshot(b, nth(3), nth(2))).toBe(false)
    fs.writeFileSync(join(onB, 'note'), 'three')
    execFileSync('cp', ['--reflink=always', 'big', 'again'], { cwd: onB })
    expect(await disks.snapshot(b, nth(3), nth(2))).toBe(true)
    const increment = Buffer.concat(await Array.fromAsync(disks.send(b, nth(3), nth(2), never)))
    expect(increment.length).toBeLessThan(4096)
    for (const id of [a, c]) await disks.receive(id, nth(3), nth(2), Readable.from([increment]), never)
    expect([await textOf(a, 3, 'note'), await textOf(c, 3, 'note'), await textOf(c, 2, 'note')]).toEqual([
      'three',
      'three',
      'two',
    ])
    await attach(b, 1)
    expect(await disks.snapshot(b, nth(4), nth(1))).toBe(false)
    await disks.prune(c, [nth(1), nth(9)])
    expect(await namesIn(c)).toEqual([nth(2), nth(3)])
    await expect(copy(c, a, 1)).rejects.toMatchObject({ code: expect.stringMatching(/not-found|taken/) })
  })

  it('copies device nodes, which nobody can open', async () => {
    const [a, b] = [await image(), await image()]
    execFileSync('sh', ['-ec', 'mknod -m 666 zero c 1 5; mknod disk b 7 0; mknod deleted c 0 0'], {
      cwd: await attach(a),
    })
    await disks.snapshot(a, nth(1))
    await copy(a, b, 1)
    const cwd = await attach(b, 1)
    expect(execFileSync('stat', ['-c', '%A %t:%T', 'zero'], { cwd, encoding: 'utf8' })).toBe('crw-rw-rw- 1:5\n')
    const snapshot = join(helper.mountDirectory, 'images', b, 'snapshots', nth(1))
    for (const place of [cwd, snapshot, await disks.expose(b, PODMAN_UID)])
      for (const name of ['zero', 'disk']) expect(() => fs.openSync(join(place, name), 'r')).toThrow('EACCES')
    await expect(disks.read({ id: b, snapshot: nth(1), path: ['zero'] }, 0, 1)).rejects.toEqual(failure('not-found'))
  })

  it('seals against all but open files, whose writes the next snapshot has', async () => {
    const id = await image()
    const path = await attach(id)
    await using file = await open(join(path, 'log'), 'w')
    const nest = 'mkdir d; btrfs sub create d/a; btrfs sub create d/a/b; btrfs property set d/a ro true'
    execFileSync('sh', ['-ec', nest], { cwd: path })
    await disks.seal(id)
    await disks.snapshot(id, nth(1))
    expect(() => fs.appendFileSync(join(path, 'log'), 'x')).toThrow('EROFS')
    expect(() => fs.mkdirSync(join(path, 'new'))).toThrow('EROFS')
    await file.write('late')
    expect(await disks.snapshot(id, nth(2), nth(1))).toBe(true)
    expect(await textOf(id, 2, 'log')).toBe('late')
    await expect(disks.discard(id)).rejects.toEqual(failure('taken'))
    await file.close()
    fs.writeFileSync(join(await attach(id, 2), 'log'), 'writable again')
    await disks.discard(id)
    expect([fs.existsSync(path), (await disks.mount(id)).hasLive]).toEqual([false, false])
  })

  it('deletes subvolumes below the longest path, and works beside leftovers that it cannot delete', async () => {
    const id = await image()
    const top = join(helper.mountDirectory, 'images', id)
    const leftovers = () => fs.readdirSync(top).filter((name) => name.startsWith('next'))
    const path = await attach(id)
    await disks.snapshot(id, nth(1))
    // The btrfs command needs whole paths, so the subvolumes are made first and buried afterwards.
    const nest = `mkdir d; btrfs sub create d/a; btrfs sub create d/a/b; btrfs property set d/a ro true
      for n in $(seq 18); do mkdir up; mv d up/${'d'.repeat(250)}; mv up d; done`
    execFileSync('sh', ['-ec', nest], { cwd: path })
    await disks.snapshot(id, nth(3))
    await expect(Array.fromAsync(disks.send(id, nth(3), nth(1), never))).rejects.toThrow('a path over 4,095 bytes')
    await disks.prune(id, [nth(3)])
    await attach(id, 1)
    expect(leftovers()).toEqual([])

    const stick = `mkdir d; btrfs sub create d/a; chattr +i d; mkdir ${incomingOf(id)}/x; chattr +i ${incomingOf(id)}/x`
    execFileSync('sh', ['-ec', stick], { cwd: path })
    await attach(id, 1)
    await helper.restart({ reboot: true })
    await attach(id, 1)
    const stream = Readable.from([MAGIC, commands.subvolume(nth(2), uuidOf(2)), END])
    await disks.receive(id, nth(2), undefined, stream, never)
    expect([leftovers().length, await namesIn(id)]).toEqual([1, [nth(1), nth(2)]])
  })

  it(
    "gives a running rootless Podman the container's ids, and no other user access",
    needs('rootless podman'),
    async () => {
      await using podman = await TestPodman.start()
      const id = await image()
      const asRoot = await attach(id)
      const path = await disks.expose(id, PODMAN_UID)
      const rootfs = join(podman.directory, 'home/root')
      fs.cpSync('/bin/busybox', join(rootfs, 'busybox'))
      fs.chownSync(rootfs, PODMAN_UID, PODMAN_UID)
      const script =
        'cd /data && /busybox cp /busybox . && /busybox ln -s busybox touch && ./touch db && /busybox chown 999:70 db'
      const mounts = [{ type: 'bind', source: path, destination: '/data' }]
      const json = { name: 'c', rootfs, command: ['/busybox', 'sh', '-c', script], mounts, netns: { nsmode: 'none' } }
      await podman.api.call('POST', '/containers/create', { json })
      await podman.api.call('POST', '/containers/c/start')
      expect(await podman.api.call('POST', '/containers/c/wait')).toBe(0)
      expect(fs.statSync(join(asRoot, 'db'))).toMatchObject({ uid: 999, gid: 70 })
      expect(fs.statSync(join(asRoot, 'busybox'))).toMatchObject({ uid: 0, gid: 0 })
      for (const place of [path, asRoot, helper.imageDirectory, join(helper.mountDirectory, 'images', id)])
        expect(() => execFileSync('ls', [place], { uid: NOBODY, gid: NOBODY, stdio: 'pipe' })).toThrow(
          'Permission denied',
        )
      // Podman has a mount namespace of its own.
      const seeing = () => String(spawnSync('grep', ['-ls', path, ...fs.globSync('/proc/[0-9]*/mountinfo')]).stdout)
      expect(seeing()).not.toBe('')
      await disks.hide(id)
      await expect.poll(seeing).toBe('')
    },
  )

  it("keeps a mount inside one user's view of a volume out of the others", async () => {
    const id = await image()
    fs.mkdirSync(join(await attach(id), 'inner'))
    const inner = join(await disks.expose(id, PODMAN_UID), 'inner')
    execFileSync('mount', ['-t', 'tmpfs', id, inner])
    const mounts = fs.readFileSync('/proc/self/mounts', 'utf8').split('\n')
    execFileSync('umount', [inner])
    expect(mounts.filter((line) => line.startsWith(id))).toEqual([expect.stringContaining(inner)])
  })

  it('reads files, and follows no link', async () => {
    const id = await image()
    const path = await attach(id)
    for (let file = 0; file < 600; file++) fs.writeFileSync(join(path, `f${file + 1000}`), 'some text')
    fs.writeFileSync(Buffer.from(`${path}/z\xff`, 'latin1'), 'odd')
    fs.symlinkSync('/etc', join(path, 'etc'))
    execFileSync('mkfifo', [join(path, 'fifo')])
    await disks.snapshot(id, nth(1))
    const at = (...names: string[]) => ({ id, snapshot: nth(1), path: names })
    const first = await disks.list(at())
    const rest = await disks.list(at(), first.at(-1)?.name)
    expect([first.length, rest.length, first[0]?.target, rest.at(-1)?.name]).toEqual([512, 91, '/etc', 'z\xff'])
    expect(await disks.stat(at('z\xff'))).toMatchObject({ sizeBytes: 3 })
    expect(Buffer.from(await disks.read(at('f1000'), 5, 100)).toString()).toBe('text')
    await expect(disks.list(at('etc'))).rejects.toEqual(failure('not-found'))
    for (const names of [['etc', 'passwd'], ['etc'], ['fifo'], ['missing']])
      await expect(disks.read(at(...names), 0, 10)).rejects.toEqual(failure('not-found'))
  })

  it('keeps hostile streams inside their snapshot, and keeps nothing of them', async () => {
    const id = await image()
    const live = await attach(id)
    fs.writeFileSync(join(live, 'secret'), 'secret')
    const receive = (number: number, ...parts: Buffer[]) =>
      disks.receive(id, nth(number), number > 1 ? nth(1) : undefined, Readable.from([MAGIC, ...parts]), never)
    const links = [commands.symlink('up', '../..'), commands.symlink('first', `../${nth(1)}`)]
    await receive(
      1,
      commands.subvolume(nth(1), uuidOf(1)),
      commands.file('f'),
      commands.write('f', 'good'),
      ...links,
      END,
    )
    const start = commands.snapshot(nth(2), uuidOf(2), uuidOf(1))
    for (const attack of [
      [commands.file('../../../live/x'), END],
      [commands.file('up/x'), END],
      [commands.write('first/f', 'evil'), END],
      [commands.file('g'), commands.clone('g', uuidOf(1), 'up/live/secret'), END],
      [commands.node('null', 0o20666n, 0x103n), commands.write('null', 'x'), END],
      [commands.fifo('p'), commands.write('p', 'x'), END],
      [commands.fifo('p'), commands.file('g'), commands.clone('g', uuidOf(2), 'p'), END],
      [Buffer.from(commands.write('f', 'bad checksum')).fill(0, 6, 10), END],
      [commands.file('cut')],
      [END, END],
    ])
      await expect(receive(2, start, ...attack)).rejects.toEqual(failure('corrupt'))
    async function* failing() {
      yield* [MAGIC, start, END]
      throw new Error('wrong digest')
    }
    await expect(disks.receive(id, nth(2), nth(1), failing(), never)).rejects.toThrow('wrong digest')
    await receive(2, start, commands.file('g'), commands.clone('g', uuidOf(1), 'f'), END)
    expect([await textOf(id, 1, 'f'), await textOf(id, 2, 'g')]).toEqual(['good', 'good'])
    expect([fs.readdirSync(live), fs.readdirSync(incomingOf(id))]).toEqual([['secret'], []])
  })

  it('works beside a stalled stream, and survives kill -9 and a reboot in the middle of it', async () => {
    const id = await image()
    const path = await attach(id)
    fs.writeFileSync(join(path, 'note'), 'kept')
    const stall = async (signal: AbortSignal) => {
      const stream = new PassThrough()
      stream.write(Buffer.concat([MAGIC, commands.subvolume(nth(7), uuidOf(7))]))
      const code = disks.receive(id, nth(7), undefined, stream, signal).catch((error) => error.code)
      await expect.poll(() => fs.globSync(`${incomingOf(id)}/*/*`), { timeout: 30_000 }).toHaveLength(1)
      return { code }
    }
    const cancel = new AbortController()
    const cancelled = await stall(cancel.signal)
    await disks.snapshot(id, nth(1))
    expect(await textOf(id, 1, 'note')).toBe('kept')
    cancel.abort()
    expect(await cancelled.code).toBe('cancelled')
    await expect.poll(() => fs.readdirSync(incomingOf(id)), { timeout: 30_000 }).toEqual([])

    const killed = await stall(never)
    await helper.stop()
    expect(await killed.code).toBe('failed')
    await expect(disks.room()).rejects.toMatchObject({ next: expect.stringContaining('restart undernet-volumes') })
    fs.appendFileSync(join(path, 'note'), ' and more')
    await helper.restart()
    expect([await namesIn(id), fs.readdirSync(incomingOf(id))]).toEqual([[nth(1)], []])
    await helper.restart({ reboot: true })
    expect(await disks.expose(id, 0)).toBe(path)
    expect(fs.readFileSync(join(path, 'note'), 'utf8')).toBe('kept and more')
  })

  it('sends, reads and takes snapshots while it has no room for another receive', async () => {
    const [a, b] = [await image(), await image()]
    await attach(b)
    const cancel = new AbortController()
    const receives = Array.from({ length: 33 }, () =>
      disks.receive(a, nth(1), undefined, new PassThrough(), cancel.signal).catch((error) => error.code),
    )
    expect(await Promise.race(receives)).toBe('taken')
    await disks.snapshot(b, nth(1))
    expect(await Array.fromAsync(disks.send(b, nth(1), undefined, never))).not.toEqual([])
    expect(await disks.list({ id: b, snapshot: nth(1), path: [] })).toEqual([])
    cancel.abort()
  })

  it('recovers from a full volume on a full disk, and changes its size', async () => {
    await using small = await startHelper({ diskBytes: 460 * MIB })
    const disks = connectDisks(small.socket)
    const id = 'f'.repeat(32)
    const { freeBytes } = await disks.room()
    await expect(disks.mount(id, freeBytes + MIB)).rejects.toEqual(failure('limit'))
    await disks.mount(id, IMAGE_BYTES_MIN)
    await disks.checkOut(id, undefined)
    const path = await disks.expose(id, 0)
    const around = join(small.imageDirectory, '../filler')
    expect(() => execFileSync('fallocate', ['-l', '1G', around], { stdio: 'pipe' })).toThrow('No space')
    await disks.snapshot(id, nth(1))
    expect(() => fs.writeFileSync(join(path, 'large'), Buffer.alloc(IMAGE_BYTES_MIN, 1))).toThrow('ENOSPC')
    await disks.snapshot(id, nth(2))
    // udev looks for RAID superblocks there.
    const isTailEmpty = () =>
      execFileSync('tail', ['-c', '1M', join(small.imageDirectory, `${id}.img`)], { maxBuffer: 2 * MIB }).equals(
        Buffer.alloc(MIB),
      )
    expect(isTailEmpty()).toBe(true)
    await disks.prune(id, [nth(1)])
    fs.rmSync(join(path, 'large'))
    expect(await disks.snapshot(id, nth(3), nth(2))).toBe(true)
    await disks.prune(id, [nth(2)])
    const poll = () => disks.snapshot(id, nth(4), nth(3)).then(() => disks.mount(id))
    await expect.poll(async () => (await poll()).freeBytes, { timeout: 60_000 }).toBeGreaterThan(64 * MIB)
    fs.writeFileSync(join(path, 'again'), Buffer.alloc(MIB), { flush: true })

    await expect(disks.mount(id, 400 * MIB)).rejects.toEqual(failure('limit'))
    fs.rmSync(around)
    expect((await disks.mount(id, 400 * MIB)).freeBytes).toBeGreaterThan(330 * MIB)
    execFileSync('fallocate', ['-l', '280M', join(path, 'big')])
    await expect(disks.mount(id, 256 * MIB)).rejects.toEqual(failure('limit'))
    fs.rmSync(join(path, 'big'))
    expect(await disks.mount(id, 256 * MIB)).toMatchObject({ sizeBytes: 256 * MIB })
    expect(isTailEmpty()).toBe(true)
    expect(fs.statSync(join(small.imageDirectory, `${id}.img`)).blocks * 512).toBeGreaterThanOrEqual(256 * MIB)
    await disks.destroy(id)
    await disks.destroy(id)
    await expect.poll(async () => (await disks.room()).freeBytes, { timeout: 60_000 }).toBeGreaterThan(freeBytes - MIB)
    await expect(disks.mount(id)).rejects.toEqual(failure('not-found'))
  })
})
