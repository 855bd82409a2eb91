/** Who decides what is at a path: what root may trust there, and as whom it works where it may not. */
import { spawnSync } from 'node:child_process'
import { chmodSync, lchownSync, mkdirSync, mkdtempSync, rmSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, describe, expect, it } from 'vitest'
import { examineState } from '../../../../agent/engine/state/examine.ts'
import { ownerOf } from '../../../../agent/engine/state/owner.ts'
import { needs } from '../../../support/needs.ts'

const MODULE = new URL('../../../../agent/engine/state/owner.ts', import.meta.url).href
const OTHER = 41_990
const SOMEBODY = { uid: OTHER, gid: OTHER }
const place = mkdtempSync(join(tmpdir(), 'undernet-owner-'))
afterAll(() => rmSync(place, { recursive: true, force: true }))

/** In the place. */
function directory(name: string, mode = 0o755): string {
  const path = join(place, name)
  mkdirSync(path)
  chmodSync(path, mode)
  return path
}

describe('the owner of a path', needs('root'), () => {
  it('is root where all on the way is root’s, also what is not there yet', () => {
    expect(ownerOf(directory('own'))).toBeUndefined()
    expect(ownerOf(join(place, 'own/not/yet'))).toBeUndefined()
    symlinkSync('own', join(place, 'link-of-root'))
    expect(ownerOf(join(place, 'link-of-root/../own'))).toBeUndefined()
  })

  it('is the first other user on the way, whatever he puts behind', () => {
    const home = directory('home')
    mkdirSync(join(home, 'of-root'))
    symlinkSync('/etc', join(home, 'link'))
    lchownSync(home, OTHER, OTHER)
    for (const path of [home, join(home, 'of-root'), join(home, 'link'), join(home, 'none')])
      expect(ownerOf(path)).toEqual(SOMEBODY)
    symlinkSync('home/link', join(place, 'to-his-link'))
    expect(ownerOf(join(place, 'to-his-link'))).toEqual(SOMEBODY)
  })

  it('is who made a link, not who owns what it leads to', () => {
    const shared = directory('shared', 0o1777)
    symlinkSync('/etc', join(shared, 'state'))
    lchownSync(join(shared, 'state'), OTHER, OTHER)
    expect(ownerOf(join(shared, 'state'))).toEqual(SOMEBODY)
  })

  it('is nobody whom root can trust where others may write', () => {
    const open = directory('open', 0o775)
    expect(ownerOf(open)).toBeUndefined()
    writeFileSync(join(open, 'planted'), '')
    expect(() => ownerOf(open)).toThrow(/other users can write/)
    expect(() => ownerOf(join(open, 'state'))).toThrow(/other users can write to .*open/)
    symlinkSync('circle', join(place, 'circle'))
    expect(() => ownerOf(join(place, 'circle'))).toThrow(/too many levels/)
  })

  it(
    'is root in a user namespace, too, where those outside seem to be others',
    needs('second user', 'user namespaces'),
    () => {
      const script = `import('${MODULE}').then(({ ownerOf }) => console.log(process.getuid(), ownerOf('/usr')))`
      expect(inNamespace(process.execPath, '-e', script)).toMatchObject({ stdout: '0 undefined\n' })
    },
  )
})

describe('root, once it has become the owner', needs('root'), () => {
  /** Whether it can read the file, after starting in `cwd`. */
  function reads(file: string, cwd: string, { uid, gid }: typeof SOMEBODY): string {
    const state = mkdtempSync(join(place, 'state-'))
    lchownSync(state, uid, gid)
    const script = `import('${MODULE}').then(({ becomeOwner }) => { becomeOwner('${state}'); fs.readFile('${file}', (error) => console.log(!error)) })`
    return spawnSync(process.execPath, ['-e', script], { encoding: 'utf8', cwd }).stdout.trim()
  }

  it('has lost its working directory', () => {
    directory('private', 0o700)
    const backups = directory('private/backups')
    writeFileSync(join(backups, 'pass'), '')
    expect(reads('/proc/self/cwd/pass', backups, SOMEBODY)).toBe('false')
  })

  it.each([
    ['with an account', 65_534, OTHER],
    ['without an account', OTHER, 0],
  ])('does not get the directory’s group for a user %s', (_, uid, gid) => {
    chmodSync(place, 0o755)
    const file = join(place, `of-group-${gid}`)
    writeFileSync(file, '', { mode: 0o640 })
    lchownSync(file, 0, gid)
    expect(reads(file, '/', { uid, gid })).toBe('false')
    chmodSync(file, 0o644)
    expect(reads(file, '/', { uid, gid })).toBe('true')
  })
})

describe('a user’s mount that denies its own existence', needs('mounts', 'fuse'), () => {
  /** Answers FUSE_INIT, and every other request with ENOENT. See fuse(4). */
  const DENIER = `for (const request = Buffer.alloc(2 ** 21); fs.readSync(3, request); ) {
    const isInit = request.readUInt32LE(4) === 26
    const reply = Buffer.alloc(isInit ? 80 : 16)
    reply.writeUInt32LE(reply.length)
    reply.writeInt32LE(isInit ? 0 : -2, 4)
    request.copy(reply, 8, 8, 16)
    if (isInit) [7, 31].forEach((version, at) => reply.writeUInt32LE(version, 16 + 4 * at))
    fs.writeSync(3, reply)
  }`

  it.each([
    [`0 100000 65536`, 'has mounted a file system'],
    [`0 ${OTHER} 1`, 'ENOENT'],
  ])('is a user’s in a user namespace too (%s), unless it may be from whoever is root there', (map, expected) => {
    const asking = `import('${MODULE}').then(({ ownerOf }) => ownerOf('/var/state')).catch(String).then(console.log)`
    expect(besideDenier(asking, `echo ${map} >/var/map; mount --bind /var/map /proc/$$/uid_map`)).toMatch(expected)
  })

  it.each([
    ['engine/state/owner.ts', 'becomeOwner', 'has mounted a file system'],
    ['system/helpers/volumes/root-directory.ts', 'changeableByOthers', /^\/var\/state$/m],
    ['linux/files/shared-directory.ts', 'isRootsAlone', 'false'],
  ])('does not pass for a missing directory in %s', (file, name, expected) => {
    const module = new URL(`../../../../agent/${file}`, import.meta.url).href
    const asking = `import('${module}').then(({ ${name} }) => ${name}('/var/state')).catch(String).then(console.log)`
    expect(besideDenier(asking)).toMatch(expected)
  })

  /** What a script prints while the mount is at /var/state. `before` runs in the script's process. */
  function besideDenier(asking: string, before = ':'): string {
    const script = `set -e; mount -t tmpfs -o mode=755 none /var; mkdir /var/state; exec 3<>/dev/fuse
      mount -ic -t fuse -o fd=3,rootmode=40000,user_id=${OTHER},group_id=${OTHER},allow_other denier /var/state
      "$0" -e "$1" >/dev/null 2>&1 & ${before}; exec "$0" -e "$2"`
    const namespaces = ['--mount', '--pid', '--fork', '--kill-child', '--mount-proc']
    const words = [...namespaces, 'sh', '-c', script, process.execPath, DENIER, asking]
    return spawnSync('unshare', words, { encoding: 'utf8' }).stdout
  }
})

it('the service’s user gets a node’s keys only in the service’s directory', needs('mounts'), () => {
  const asking = `import('${MODULE}').then(({ trustedOwners }) => console.log(JSON.stringify([true, false].map((isServices) => trustedOwners({ isServices })))))`
  const script = `mount -t tmpfs none /var && install -do ${OTHER} /var/lib/undernet && env -u SUDO_UID "$0" -e "$1"`
  const { stdout } = spawnSync('unshare', ['--mount', 'sh', '-c', script, process.execPath, asking], {
    encoding: 'utf8',
  })
  expect(JSON.parse(stdout)).toEqual([[OTHER], []])
})

it('root opens no database in a directory that others could have filled since it looked', needs('root'), () => {
  const [own, sticky, others] = [directory('closed', 0o700), directory('sticky', 0o1777), directory('others', 0o700)]
  lchownSync(others, OTHER, OTHER)
  for (const path of [own, sticky, others]) writeFileSync(join(path, 'planted.db'), 'no database'.repeat(100))
  expect([own, sticky, others].map((path) => examineState(path).length)).toEqual([1, 0, 0])
})

/** As root of a namespace that another user makes. */
function inNamespace(...command: string[]) {
  const as = ['--reuid', String(OTHER), '--regid', String(OTHER), '--clear-groups']
  return spawnSync('setpriv', [...as, 'unshare', '--map-root-user', ...command], { encoding: 'utf8', cwd: '/' })
}
