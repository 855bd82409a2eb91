/** Root follows only those links that nobody else could have placed. */

import { execFileSync, spawn } from 'node:child_process'
import { hash } from 'node:crypto'
import { once } from 'node:events'
import {
  chmodSync,
  chownSync,
  lchownSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  renameSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, test, vi } from 'vitest'
import { confine } from '../../../../agent/features/apps/build/containerfile.ts'
import { packContext } from '../../../../agent/features/apps/build/context.ts'
import { buildWithNix } from '../../../../agent/features/apps/build/nix.ts'
import { readLocalFile } from '../../../../agent/features/apps/compose/local-file.ts'
import { place } from '../../../../agent/features/artifacts/commands/place.ts'
import { sourceOf } from '../../../../agent/features/artifacts/commands/source.ts'
import { Directory } from '../../../../agent/features/artifacts/folders/commands/directory.ts'
import {
  createDestination,
  createReceivedLink,
  holdNewPath,
  readHeld,
} from '../../../../agent/linux/files/held-path.ts'
import { VOLUMES_MOUNTS } from '../../../../agent/linux/files/in-volume.ts'
import { readText } from '../../../../agent/tools/cli/text-input.ts'
import { needs } from '../../../support/needs.ts'
import { soon } from '../../../support/waiting.ts'

const MODULE = new URL('../../../../agent/linux/files/held-path.ts', import.meta.url).href
const OTHER_UID = 41_991
const UNTRUSTED = 'someone else could have placed'
const PLANTED = 'belongs to another user'

describe('a path that root names', needs('root'), () => {
  let top = ''
  const at = (path: string) => join(top, path)
  beforeEach(() => {
    top = mkdtempSync(join(tmpdir(), 'undernet-destination-'))
    for (const path of ['outer/inner', 'real']) mkdirSync(at(path), { recursive: true })
    symlinkSync('../../real', at('outer/inner/link'))
  })
  afterEach(() => {
    vi.unstubAllEnvs()
    rmSync(top, { recursive: true })
  })

  test.each([0, OTHER_UID])('is created behind a link of root or of whoever ran sudo (%i)', (uid) => {
    vi.stubEnv('SUDO_UID', String(OTHER_UID))
    chownSync(at('outer'), uid, uid)
    expect(createDestination(at('outer/inner/link/a/b'))).toEqual({ path: at('real/a/b'), isExposed: false })
  })

  test.each([
    ['belongs to another user', () => chownSync(at('outer'), OTHER_UID, 0)],
    ['is like /tmp', () => chmodSync(at('outer/inner'), 0o1777)],
    ['may have an ACL', () => chmodSync(at('outer'), 0o775)],
    ['anyone may change', () => chmodSync(at('outer'), 0o777)],
    ['another user has added it to', () => lchownSync(at('outer/inner/link'), OTHER_UID, 0)],
  ])('is refused at a link in a directory that %s', (_, expose) => {
    expose()
    expect(() => createDestination(at('outer/inner/link/a'))).toThrow(UNTRUSTED)
    expect(readdirSync(at('real'))).toEqual([])
  })

  test('may be in another user’s directory', () => {
    chownSync(at('outer'), OTHER_UID, 0)
    expect(createDestination(at('outer/new'))).toEqual({ path: at('outer/new'), isExposed: true })
  })

  test('is refused in a directory that another user has created in one like /tmp, unless that user ran sudo', () => {
    chmodSync(at('outer'), 0o1777)
    chownSync(at('outer/inner'), OTHER_UID, 0)
    expect(() => createDestination(at('outer/inner/new'))).toThrow(`${at('outer/inner')} ${PLANTED}`)
    expect(readdirSync(at('outer/inner'))).toEqual(['link'])
    vi.stubEnv('SUDO_UID', String(OTHER_UID))
    expect(createDestination(at('outer/inner/new')).isExposed).toBe(false)
  })

  test('is refused behind a planted link even for a user who is not root', () => {
    using _user = vi.spyOn(process, 'getuid').mockReturnValue(OTHER_UID + 1)
    chmodSync(at('outer/inner'), 0o1777)
    expect(createDestination(at('outer/inner/link')).path).toBe(at('real'))
    lchownSync(at('outer/inner/link'), OTHER_UID, 0)
    expect(() => createDestination(at('outer/inner/link'))).toThrow(PLANTED)
  })

  test('is not up to date because another user has planted a copy, nor built from a planted repository', async () => {
    chmodSync(at('outer'), 0o1777)
    for (const name of ['notes', '.git', 'inner/flake.nix']) writeFileSync(at(`outer/${name}`), '')
    for (const name of ['notes', '.git']) chownSync(at(`outer/${name}`), OTHER_UID, 0)
    const part = { digest: hash('sha256', ''), kind: 'file' as const, sizeBytes: 0 }
    const placing = place(part, { name: 'notes', directory: at('outer') }, () => expect.unreachable(), soon())
    await expect(placing).rejects.toThrow(PLANTED)
    await expect(buildWithNix(at('outer/inner'), [], soon())).rejects.toThrow(`.git ${PLANTED}`)
  })

  test('is neither read nor written through another user’s link', async () => {
    chownSync(at('outer'), OTHER_UID, 0)
    writeFileSync(at('real/key'), 'secret')
    const [link, key] = [at('outer/inner/link'), at('outer/inner/link/key')]
    for (const path of [link, key]) await expect(sourceOf(path, undefined, soon())).rejects.toThrow(UNTRUSTED)
    await expect(packContext(link, 'Containerfile', confine('FROM scratch')).next()).rejects.toThrow(UNTRUSTED)
    await expect(readText(key, { input: process.stdin }, 100)).rejects.toThrow(UNTRUSTED)
    expect(readLocalFile(key, 100).fault).toContain(UNTRUSTED)
    expect(() => holdNewPath(`${link}/new`)).toThrow(UNTRUSTED)
  })

  test('follows no link of a publisher’s, even within its folder', () => {
    for (const path of ['real/key', 'outer/inner/key']) writeFileSync(at(path), path)
    for (const [name, target] of Object.entries({ up: '../real', absolute: at('real'), chain: 'up', down: 'inner' }))
      createReceivedLink(Buffer.from(target), Buffer.from(at(`outer/${name}`)))
    for (const name of ['up', 'absolute', 'chain', 'down'])
      expect(() => readHeld(at(`outer/${name}/key`))).toThrow(UNTRUSTED)
  })

  test('is not left by a build when a link replaces a subdirectory', async () => {
    for (const path of ['real/key', 'outer/inner/a', 'outer/inner/key']) writeFileSync(at(path), `text of ${path}`)
    const pack = async () => {
      for await (const bytes of packContext(at('outer'), 'Containerfile', confine('FROM scratch'))) {
        if (!Buffer.from(bytes).includes('text of outer/inner/a')) continue
        renameSync(at('outer/inner'), at('aside'))
        symlinkSync(at('real'), at('outer/inner'))
      }
    }
    await expect(pack()).rejects.toMatchObject({ code: 'ENOTDIR', path: at('outer/inner/key') })
  })

  test('is not created behind a dangling link, or under a garbled name', () => {
    symlinkSync(at('real/disk'), at('dangling'))
    expect(() => createDestination(at('dangling/photos'))).toThrow('which does not exist')
    expect(() => createDestination(at('real/B\uFFFDro'))).toThrow('not valid UTF-8')
    expect(readdirSync(at('real'))).toEqual([])
  })

  test('is not confused with the same path in another mount namespace', async () => {
    const script = 'mount -t tmpfs none "$0" && mkdir -p "$0/swapped/inner" && echo && exec cat'
    using other = spawn('unshare', ['--mount', 'sh', '-c', script, top])
    await once(other.stdout, 'data')
    symlinkSync(`/proc/${other.pid}/root${at('swapped')}`, at('swapped'))
    expect(() => new Directory(at('swapped/inner'))).toThrow('ENOTDIR')
  })

  /** Changing the root after Node has loaded leaves the real store alone, even if Node comes from there. */
  function runInChroot(code: string): string {
    const script = `import { createDestination, readHeld } from '${MODULE}'
      import koffi from 'koffi'
      if (koffi.load(null).func('int chroot(const char *)')('${top}') !== 0) throw new Error('chroot failed')
      ${code}`
    const shell = 'mount --rbind /proc "$0" && exec "$1" --input-type=module -e "$2"'
    return String(execFileSync('unshare', ['--mount', 'sh', '-c', shell, at('proc'), process.execPath, script]))
  }

  test('follows a link in the Nix store only if it stays there', () => {
    for (const path of ['nix/store/package', 'proc']) mkdirSync(at(path), { recursive: true })
    for (const path of ['nix/store/package/key', 'real/key']) writeFileSync(at(path), path)
    for (const [name, target] of Object.entries({
      inside: 'package',
      absolute: '/real',
      'package/up': '../../../real',
    }))
      symlinkSync(target, at(`nix/store/${name}`))
    const output = runInChroot(`for (const link of ['inside', 'absolute', 'package/up'])
        for (const [use, name] of [[readHeld, '/key'], [createDestination, '/new']])
          try { use('/nix/store/' + link + name); console.log('followed') } catch (error) { console.log(error.code) }`)
    expect(output).toBe('followed\n'.repeat(2) + 'not-allowed\n'.repeat(4))
    expect(readdirSync(at('real'))).toEqual(['key'])
  })

  test('follows no link in a mounted volume, where its writers choose the owners', () => {
    const volume = `${VOLUMES_MOUNTS}/0/data`
    for (const path of [volume, 'proc']) mkdirSync(at(`./${path}`), { recursive: true })
    writeFileSync(at('secret'), '')
    for (const link of ['own', `.${volume}/dump.sql`]) symlinkSync('/secret', at(link))
    const output = runInChroot(`for (const path of ['/own', '${volume}/dump.sql'])
      try { readHeld(path); console.log('followed') } catch (error) { console.log(error.code) }`)
    expect(output).toBe('followed\nnot-allowed\n')
  })

  test('does not lead to the entry that a name becomes when it is read as UTF-8', () => {
    writeFileSync(at('real/key'), 'secret')
    symlinkSync(Buffer.of(0xff), at('link'))
    symlinkSync('real', at('\uFFFD'))
    for (const path of ['link/key', '\uFFFD/key']) expect(() => readHeld(at(path))).toThrow('not valid UTF-8')
  })

  test('is refused at a loop of links', () => {
    symlinkSync(at('loop'), at('loop'))
    expect(() => readHeld(at('loop'))).toThrow('too many levels')
  })
})
