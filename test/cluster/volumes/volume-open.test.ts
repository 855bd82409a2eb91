/** `agent volume open` with the real kernel: nas has the volume on btrfs, and laptop has no helper. */
import { hash, randomBytes } from 'node:crypto'
import {
  chmodSync,
  existsSync,
  globSync,
  mkdirSync,
  readFileSync,
  rmdirSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { open, readFile } from 'node:fs/promises'
import { dirname } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { openDirectories, unmount } from '../../../agent/features/volumes/open/fusermount.ts'
import type { VolumeView } from '../../../agent/features/volumes/schemas.ts'
import { SIZE_BYTES_MIN } from '../../../protocols/volume/limits.ts'
import { type Helper, startHelper } from '../../agent/features/volumes/helper.ts'
import { type RealAgent, run, until } from '../../support/agents.ts'
import { needs } from '../../support/needs.ts'
import { NOBODY } from '../../support/users.ts'
import { allSee, invite, joinWith, Lab, refuses, says } from '../members.ts'

const GIB = 2 ** 30
const PHOTO = randomBytes(3_000_001)
let lab: Lab
let helpers: Helper[]
let nas: RealAgent
let pi: RealAgent
let laptop: RealAgent
let pid: number
let live: string

async function readAt(path: string, offset: number): Promise<string> {
  await using file = await open(lab.path(path))
  return (await file.read(Buffer.alloc(4), 0, 4, offset)).buffer.toString()
}

describe('agent volume open', needs('btrfs', 'fuse'), () => {
  beforeAll(async () => {
    lab = await Lab.open()
    helpers = await Promise.all([startHelper(), startHelper()])
    const start = (name: string, helper?: Helper) =>
      lab.start({ name, flags: ['--volume-helper', helper?.socket ?? 'off'] })
    ;[nas, pi, laptop] = await Promise.all([start('nas', helpers[0]), start('pi', helpers[1]), start('laptop')])
    await nas.client.post('networks', { name: 'home' })
    await Promise.all([pi, laptop].map(async (one) => joinWith(one, await invite(nas))))
    await allSee([nas, pi, laptop], ['nas', 'pi', 'laptop'])
    await nas.client.post('volumes', { name: 'films', sizeBytes: SIZE_BYTES_MIN, copies: 1 })
    live = globSync(`${helpers[0]?.mountDirectory}/images/*/live`).join()
    mkdirSync(`${live}/photos`)
    writeFileSync(Buffer.from(`${live}/photos/caf\xe9`, 'latin1'), PHOTO)
    symlinkSync('photos', `${live}/link`)
    writeFileSync(`${live}/note`, 'old.')
    await using film = await open(`${live}/film`, 'w')
    await film.truncate(20 * GIB)
    for (const gib of [1, 2, 3, 18]) await film.write(`at${gib}.`, gib * GIB)
    await says(nas, 'volume', 'snapshot', 'films', 'before')
    writeFileSync(`${live}/note`, 'new.')
    await says(nas, 'volume', 'save', 'films')
    await until(
      async () => {
        const { snapshots } = await laptop.client.get<VolumeView>('volumes/films')
        return snapshots.find(({ label }) => label === 'before')?.holders.length === 2
      },
      { what: 'the copy' },
    )
  })
  afterAll(async () => {
    for (const one of openDirectories()) if (one.startsWith(lab.path(''))) unmount(one, { isLazy: true })
    await lab[Symbol.asyncDispose]()
    for (const helper of helpers) await helper[Symbol.asyncDispose]()
  })

  it('is not mounted by root where another user could redirect it', async () => {
    mkdirSync(lab.path('shared'))
    chmodSync(lab.path('shared'), 0o777)
    expect(await refuses(laptop, 'volume', 'open', 'films', lab.path('shared/films'))).toContain(
      'another user controls',
    )
  })

  it('finds a volume by its bare name on a machine in two networks, but does not delete it', async () => {
    await says(laptop, 'network', 'create', 'club')
    expect(await says(laptop, 'volume', 'show', 'films')).toContain('before')
    for (const words of [
      ['rm', 'films', '--yes'],
      ['restore', 'films@before', '--yes'],
    ])
      expect(await refuses(laptop, 'volume', ...words), words[0]).toContain('this machine is in 2 networks')
    await says(laptop, 'network', 'leave', 'club', '--force')
  })

  it('shows a snapshot on a member without a copy', async () => {
    ;({ pid } = await laptop.json<{ pid: number }>('volume', 'open', 'films', lab.path('old'), '--at', 'before'))
    expect(await readAt('old/film', 18 * GIB)).toBe('at18')
    expect(await readAt('old/note', 0)).toBe('old.')
    expect(existsSync(lab.path('old/missing'))).toBe(false)
    const { stdout } = await run('sh', ['-c', 'cat "$0"/old/link/* | sha256sum', lab.path('')])
    expect(stdout).toContain(hash('sha256', PHOTO))
  })

  it('does not let root’s commands follow a link in it', async () => {
    expect(await refuses(laptop, 'publish', lab.path('old/link'))).toContain('someone else could have placed')
  })

  it('keeps an open snapshot while later ones are thinned out, and unmounts when its process is told to end', async () => {
    const own = await nas.json<{ pid: number }>('volume', 'open', 'films', lab.path('new'))
    const snapshots = async () => (await nas.client.get<VolumeView>('volumes/films')).snapshots
    const later: (string | undefined)[] = []
    for (let nth = 0; nth < 7; nth++) {
      writeFileSync(`${live}/note`, `${nth}`)
      await Array.fromAsync(nas.client.events('volumes/films/save', { copies: 1 }, new AbortController().signal))
      later.push((await snapshots())[0]?.name)
    }
    const kept = async () =>
      (await snapshots()).filter(
        ({ name, holders }) => later.includes(name) && holders.some(({ node }) => node === 'nas'),
      )
    await until(async () => (await kept()).length < later.length, { what: 'the thinning' })
    expect(readFileSync(lab.path('new/note'), 'utf8')).toBe('new.')
    process.kill(own.pid)
    await until(() => !openDirectories().includes(lab.path('new')), { what: 'the unmount' })
  })

  it('needs no root', needs('second user', 'mounts'), async () => {
    const home = lab.path('nobody')
    mkdirSync(home)
    for (const path of [lab.path(''), laptop.state, dirname(lab.command[1] ?? '')]) chmodSync(path, 0o755)
    chmodSync(laptop.socket, 0o666)
    // Distributions open /dev/fuse to all users, but containers may not.
    const script = `cd "$HOME" && mount -t tmpfs none . && cd "$HOME" && mknod -m 666 fuse c 10 229 && mount --bind fuse /dev/fuse &&
      exec setpriv --reuid=${NOBODY} --regid=${NOBODY} --clear-groups sh -c '"$@" volume open films@before f >&2 && stat -c %u f/note && cat f/note; "$@" volume close f >&2' - "$@"`
    const env = { HOME: home, UNDERNET_SOCKET: laptop.socket }
    const { code, stdout, stderr } = await run('unshare', ['--mount', 'sh', '-c', script, '-', ...lab.command], env)
    expect({ code, stdout }, stderr).toEqual({ code: 0, stdout: `${NOBODY}\nold.` })
  })

  it('goes on after kill -9 of the agent', async () => {
    await laptop.end('SIGKILL')
    const reading = readAt('old/film', GIB)
    laptop = await lab.restart(laptop)
    expect(await reading).toBe('at1.')
  })

  it('stops when the grant goes', async () => {
    await says(nas, 'deny', 'laptop', 'volume:use', 'films')
    let offset = 5 * GIB
    const failure = () => {
      offset += 2 ** 20
      return readAt('old/film', offset).then(
        () => undefined,
        ({ code }) => code,
      )
    }
    expect(await until(failure, { what: 'a refusal' })).toBe('EACCES')
    await says(nas, 'policy', 'undo', '--yes')
    await until(async () => (await failure()) === undefined, { what: 'the grant' })
  })

  it('turns to the other holder when one is gone', async () => {
    await helpers[1]?.stop()
    expect(await readAt('old/film', 2 * GIB)).toBe('at2.')
    await Promise.all([helpers[1]?.restart(), nas.end('SIGKILL')])
    expect(await readAt('old/film', 3 * GIB)).toBe('at3.')
  })

  it('closes once nobody uses it', async () => {
    {
      await using _file = await open(lab.path('old/note'))
      expect(await refuses(laptop, 'volume', 'close', lab.path('old'))).toContain('a program is using it')
    }
    await says(laptop, 'volume', 'close', lab.path('old'))
    expect(openDirectories()).not.toContain(lab.path('old'))
    // Ends the copies in mount namespaces that other tests have made meanwhile.
    rmdirSync(lab.path('old'))
    const isGone = async () => !/\) [RSD]/.test(await readFile(`/proc/${pid}/stat`, 'utf8').catch(() => ''))
    await until(isGone, { what: 'the end of its process' })
  })
})
