/** Backups: what goes in comes out; who has no passphrase, or half a file, is told so and changes nothing; nothing that was there is lost. */
import { execFileSync, spawn, spawnSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import {
  appendFileSync,
  chmodSync,
  chownSync,
  copyFileSync,
  createReadStream,
  existsSync,
  linkSync,
  lstatSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  symlinkSync,
  truncateSync,
  writeFileSync,
} from 'node:fs'
import { createServer } from 'node:http'
import { tmpdir } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { fileURLToPath } from 'node:url'
import { gunzipSync, gzipSync } from 'node:zlib'
import koffi from 'koffi'
import { afterAll, describe, expect, it } from 'vitest'
import { writeTar } from '../../../../agent/base/tar.ts'
import { BlobIndex } from '../../../../agent/engine/content/store/blob-index.ts'
import { encrypterFor } from '../../../../agent/engine/credentials/keys/passphrase.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { StateDirectory } from '../../../../agent/engine/state/directory.ts'
import { SCHEMA_VERSIONS } from '../../../../agent/engine/state/schema.ts'
import { COPY_SUFFIX } from '../../../../agent/engine/state/upgrade.ts'
import { clearBackup, makeBackup } from '../../../../agent/features/backup/make.ts'
import { type WriteOptions, writeBackup } from '../../../../agent/features/backup/write.ts'
import { Sessions } from '../../../../agent/features/dashboard/sessions.ts'
import { Tokens } from '../../../../agent/features/remote/tokens.ts'
import { readBackup } from '../../../../agent/system/helpers/state/read-backup.ts'
import { restoreBackup, undoUpgrade } from '../../../../agent/system/helpers/state/restore.ts'
import { Client } from '../../../../agent/tools/api/client.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import { makeKey } from '../../../protocols/membership/people.ts'
import { ELDER, oldState } from '../../../support/first-days.ts'
import { needs } from '../../../support/needs.ts'
import { SOON_MS_MAX } from '../../../support/waiting.ts'
import { clockAt } from '../../engine/catalog/catalog.ts'
import { DAY, makeFounder } from '../../engine/credentials/homes.ts'

const PASSPHRASE = 'correct horse battery'
/** As quick as age lets it be. */
const WORK_FACTOR = 1
const made: string[] = []
afterAll(() => {
  for (const directory of made) rmSync(directory, { recursive: true, force: true })
})

function scratch(): string {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-backup-'))
  made.push(directory)
  return directory
}

/** A state as an agent has it: keys, a root key, databases in use, blobs, and what is nobody's. */
function node() {
  const directory = oldState()
  made.push(directory)
  writeFileSync(join(directory, 'cache.key'), 'cache-1:secret', { mode: 0o600 })
  mkdirSync(join(directory, 'networks'), { mode: 0o700 })
  writeFileSync(join(directory, 'networks', `${'ab'.repeat(32)}.root`), 'root key', { mode: 0o600 })
  openDatabase(join(directory, 'networks', `${'ab'.repeat(32)}.db`)).close()
  writeFileSync(join(directory, 'holder.json'), '{}')
  const db = openDatabase(join(directory, 'state.db'))
  new BlobIndex(db)
  const configFile = join(scratch(), 'agent.toml')
  writeFileSync(configFile, 'name = "elder"\n')
  return { directory, configFile, db }
}

const source = (directory: string, configFile?: string) => ({
  directory,
  configFile,
  node: { version: '0.1.0', peerId: ELDER.peerId, name: 'elder' },
})

/** Encrypts what an agent sends into a new file. */
async function sealed(download: WriteOptions['download'], more: Partial<WriteOptions> = {}): Promise<string> {
  const { signal } = new AbortController()
  const options = { file: join(scratch(), 'node.age'), passphrase: PASSPHRASE, workFactor: WORK_FACTOR, ...more }
  await writeBackup({ download, signal, ...options })
  return options.file
}
const sealedFile = (archive: string) => sealed(() => createReadStream(archive))

/** Undo it with `using`. */
function mounted(path: string, size = '1m'): Disposable {
  mkdirSync(path, { recursive: true })
  execFileSync('mount', ['-t', 'tmpfs', '-o', `size=${size}`, 'tmpfs', path])
  return { [Symbol.dispose]: () => void execFileSync('umount', [path]) }
}

const digestOf = (text: string) => createHash('sha256').update(text).digest('hex')
const blobOf = (text: string) => join('blobs', digestOf(text).slice(0, 2), digestOf(text))
const REPOSITORY = join('restic', 'ab'.repeat(32), 'laptop')

function put(path: string, text: string): void {
  mkdirSync(dirname(path), { recursive: true })
  writeFileSync(path, text)
}

/** Relative paths of all that is not a directory. */
const filesIn = (directory: string, ...names: string[]) =>
  execFileSync('find', [...names, '!', '-type', 'd'], { cwd: directory, encoding: 'utf8' })
    .split('\n')
    .filter(Boolean)
    .sort()

/** A backup file of a node that stores these texts. */
async function backedUp(...texts: string[]): Promise<{ file: string; configFile: string; directory: string }> {
  const { directory, configFile, db } = node()
  rmSync(join(directory, 'blobs'), { recursive: true })
  for (const text of texts) {
    new BlobIndex(db).put({ digest: digestOf(text), sizeBytes: text.length, usedMs: 0 })
    put(join(directory, blobOf(text)), text)
  }
  const file = await sealedFile(await makeBackup(source(directory, configFile)))
  clearBackup(directory)
  db.close()
  return { file, configFile, directory }
}

const into = (directory: string, file: string, more = {}) =>
  restoreBackup({
    file,
    directory,
    passphrase: PASSPHRASE,
    configFile: join(directory, 'x', 'agent.toml'),
    replace: false,
    ...more,
  })

describe('a backup', () => {
  it('leaves its configuration in the state directory when it may not be installed', async () => {
    const directory = scratch()
    const { config } = await into(directory, (await backedUp()).file, { configFile: undefined })
    expect(config).toBe(join(directory, 'agent.toml.restored'))
  })

  it('installs its configuration for its owner only, since a URL in it may have a token', async () => {
    const { config = '' } = await into(scratch(), (await backedUp()).file)
    expect([basename(config), statSync(config).mode & 0o777]).toEqual(['agent.toml', 0o600])
  })

  it('of a restored node can be restored too', async () => {
    const { directory, configFile, db } = node()
    db.close()
    writeFileSync(join(directory, 'agent.toml.restored'), 'older')
    const file = await sealedFile(await makeBackup(source(directory, configFile)))
    const { config = '' } = await into(scratch(), file, { configFile: undefined })
    expect(readFileSync(config, 'utf8')).toBe('name = "elder"\n')
  })

  it('is whole although the audit log grows meanwhile', async () => {
    const { directory, db } = node()
    const grow = () => appendFileSync(join(directory, 'audit.jsonl'), '{}\n')
    grow()
    // The clock is read after the files are measured and before they are packed.
    const now = () => {
      grow()
      return Date.now()
    }
    const { files } = await readBackup(await sealedFile(await makeBackup({ ...source(directory), now })), PASSPHRASE)
    expect(files).toContainEqual(expect.objectContaining({ name: 'audit.jsonl', sizeBytes: 3 }))
    db.close()
  })

  it('has keys, root keys, databases and configuration, each as it is at that moment, and no content', async () => {
    const { directory, configFile, db } = node()
    db.exec('BEGIN IMMEDIATE; DELETE FROM trusted_keys')
    const out = await sealedFile(await makeBackup(source(directory, configFile)))
    expect(statSync(out).mode & 0o777).toBe(0o600)
    const files: Record<string, Buffer> = {}
    const manifest = await readBackup(out, PASSPHRASE, async (name, bytes) => {
      files[name] = Buffer.concat(await Array.fromAsync(bytes))
    })
    expect(Object.keys(files).sort()).toEqual(
      [
        'cache.key',
        'config/agent.toml',
        `networks/${'ab'.repeat(32)}.db`,
        `networks/${'ab'.repeat(32)}.root`,
        'node.key',
        'state.db',
      ].sort(),
    )
    expect(manifest).toMatchObject({
      v: 1,
      peerId: ELDER.peerId,
      name: 'elder',
      schema: { content: SCHEMA_VERSIONS.content, catalog: 1 },
    })
    const copy = join(scratch(), 'copy.db')
    writeFileSync(copy, files['state.db'] ?? '')
    // What was not committed is not in it.
    expect(new DatabaseSync(copy).prepare('SELECT count(*) AS n FROM trusted_keys').get()).toEqual({ n: 1 })
    clearBackup(directory)
    expect(existsSync(join(directory, 'backup.new'))).toBe(false)
    db.close()
  })

  it('is one at a time, and wants a passphrase that is not a slip', async () => {
    const { directory, db } = node()
    const archive = await makeBackup(source(directory))
    await expect(makeBackup(source(directory))).rejects.toMatchObject({ code: 'taken' })
    await expect(sealed(() => createReadStream(archive), { passphrase: 'short' })).rejects.toMatchObject({
      code: 'usage',
    })
    clearBackup(directory)
    expect(existsSync(join(directory, 'backup.new'))).toBe(false)
    db.close()
  })

  it('has nothing in the clear', async () => {
    const { file } = await backedUp()
    const bytes = readFileSync(file).toString('latin1')
    expect(bytes.startsWith('age-encryption.org/v1\n-> scrypt ')).toBe(true)
    expect(bytes).not.toMatch(/elder|SQLite|PRIVATE KEY|node\.key/)
  })
})

describe('a backup from a compromised agent', () => {
  it('stops before the disk is full, and leaves nothing', needs('mounts'), async () => {
    const disk = scratch()
    using _disk = mounted(disk)
    async function* endless() {
      for (;;) yield Buffer.alloc(4_096)
    }
    await expect(sealed(endless, { file: join(disk, 'node.age') })).rejects.toMatchObject({ code: 'limit' })
    expect(readdirSync(disk)).toEqual([])
  })

  it('ends when the agent falls silent', async () => {
    const socket = join(scratch(), 'agent.sock')
    await using server = createServer((_, response) => void response.write('x'))
    await once(server.listen(socket), 'listening')
    const client = new Client(async () => [socket])
    const writing = sealed((signal) => client.download('backup', signal, {}), { silenceMsMax: 200 })
    await expect(writing).rejects.toThrow('did not send the backup in time')
  })

  it('is refused if it unpacks to more than it lists', async () => {
    const { directory, db } = node()
    const archive = await makeBackup(source(directory))
    db.close()
    writeFileSync(archive, gzipSync(Buffer.concat([gunzipSync(readFileSync(archive)), Buffer.alloc(32 * 2 ** 20)])))
    await expect(sealedFile(archive)).rejects.toThrow('larger than its manifest says')
  })

  it('is refused if its header does not end', async () => {
    const file = join(scratch(), 'node.age')
    writeFileSync(file, `age-encryption.org/v1\n-> scrypt ${'A'.repeat(2 ** 20)}`)
    await expect(readBackup(file, PASSPHRASE)).rejects.toThrow('it has no valid header')
  })
})

describe('restoring', () => {
  it(
    'leaves content and other members’ repositories in place, also on disks of their own',
    needs('mounts'),
    async () => {
      const { file, directory } = await backedUp('good')
      using _blobs = mounted(join(directory, 'blobs'))
      using _restic = mounted(join(directory, 'restic'))
      const kept = [blobOf('good'), 'blobs/lost+found/1', `${REPOSITORY}/config`, 'restic/notes'].sort()
      for (const name of [...kept, 'blobs/incoming/x/y']) put(join(directory, name), 'good')
      await into(directory, file, { replace: true })
      expect(filesIn(directory, 'blobs', 'restic')).toEqual(kept)
    },
  )

  it('changes nothing if something cannot be moved', needs('mounts'), async () => {
    const { file, directory } = await backedUp()
    put(join(directory, blobOf('newer than the backup')), 'newer than the backup')
    const there = () =>
      readdirSync(directory, { recursive: true, encoding: 'utf8' })
        .filter((name) => !/^(lock|holder)/.test(name))
        .map((name) => `${name} ${lstatSync(join(directory, name)).ino}`)
        .sort()
    const refused = { code: 'failed', next: expect.stringContaining('Nothing was changed') }
    {
      using _disk = mounted(join(directory, 'volumes'))
      const before = there()
      await expect(into(directory, file, { replace: true })).rejects.toMatchObject(refused)
      expect(there()).toEqual(before)
    }
    using _disk = mounted(join(directory, 'networks'))
    for (const name of ['a.db', 'a.db.before-upgrade']) writeFileSync(join(directory, 'networks', name), '')
    const before = there()
    expect(() => undoUpgrade(directory)).toThrow(expect.objectContaining(refused))
    expect(there()).toEqual(before)
  })

  it(
    'keeps the agent from starting while something that it must not keep cannot be deleted',
    needs('mounts'),
    async () => {
      const { file, directory } = await backedUp()
      {
        using _stray = mounted(join(directory, 'blobs', 'incoming'))
        await expect(into(directory, file, { replace: true })).rejects.toThrow(/did not finish.*blobs\/incoming/)
        expect(() => StateDirectory.open(directory)).toThrow(/backup into .* did not finish/)
      }
      await into(directory, file)
      using state = StateDirectory.open(directory)
      expect([existsSync(state.file('node.key')), existsSync(state.file('blobs/incoming'))]).toEqual([true, false])
    },
  )

  it('makes the same files of it, for their owner only', async () => {
    const { file, directory: old } = await backedUp()
    const directory = join(scratch(), 'new')
    const { manifest, replaced, config } = await into(directory, file)
    expect(manifest.peerId).toBe(ELDER.peerId)
    expect(replaced).toBeUndefined()
    expect(readFileSync(config ?? '', 'utf8')).toBe('name = "elder"\n')
    for (const name of ['node.key', 'cache.key', `networks/${'ab'.repeat(32)}.root`]) {
      expect(readFileSync(join(directory, name)).equals(readFileSync(join(old, name)))).toBe(true)
      expect(statSync(join(directory, name)).mode & 0o777).toBe(0o600)
    }
    expect(readdirSync(directory).filter((name) => /restor|backup|blobs/.test(name))).toEqual([])
    const db = openDatabase(join(directory, 'state.db'))
    expect(db.prepare('SELECT seq FROM record_counters').get()).toEqual({ seq: ELDER.seq })
    db.close()
  })

  it('ends default ACLs that would lock the agent out of its new files', async () => {
    const { file, directory } = await backedUp('good')
    const prefix = dirname(join(directory, blobOf('good')))
    const set = koffi
      .load(null)
      .func('int setxattr(const char *path, const char *name, const void *value, size_t size, int flags)')
    // Version 2, then no rights for the owner, the group and others.
    const acl = Buffer.from('02000000 01000000ffffffff 04000000ffffffff 20000000ffffffff'.replaceAll(' ', ''), 'hex')
    const places = [directory, dirname(prefix), prefix]
    for (const path of places) expect(set(path, 'system.posix_acl_default', acl, acl.length, 0)).toBe(0)
    await into(directory, file, { replace: true })
    for (const path of places.map((place) => join(place, 'new'))) {
      writeFileSync(path, '', { mode: 0o600 })
      expect(statSync(path).mode & 0o777).toBe(0o600)
    }
  })

  it('keeps only plain files with the size and hash that the backup lists', async () => {
    const { file, directory } = await backedUp('good', 'changed', 'linked', 'shared', 'huge')
    const at = (text: string) => join(directory, blobOf(text))
    writeFileSync(at('changed'), 'CHANGED')
    renameSync(at('linked'), join(directory, 'blobs', 'other'))
    symlinkSync('../other', at('linked'))
    linkSync(at('shared'), join(scratch(), 'shared'))
    truncateSync(at('huge'), 2 ** 40)
    put(at('unlisted'), 'unlisted')
    const padded = [at('good'), join(directory, 'lock')]
    execFileSync('fallocate', ['--keep-size', '--length', '1M', at('unlisted')])
    put(join(directory, 'lock'), '')
    for (const path of padded) execFileSync('fallocate', ['--keep-size', '--length', '1M', path])
    symlinkSync('../networks', join(directory, 'blobs', 'incoming'))
    symlinkSync('../networks', join(directory, 'blobs', '00'))
    const { laterContent, ...restored } = await into(directory, file, { replace: true })
    expect(restored).toMatchObject({ damagedBlobs: 4, unknown: 1 })
    // It may be the only copy.
    const aside = join(laterContent?.directory ?? '', basename(at('unlisted')))
    expect([readFileSync(aside, 'utf8'), statSync(aside).blocks < 100]).toEqual(['unlisted', true])
    rmSync(laterContent?.directory ?? '', { recursive: true })
    for (const path of padded) expect(statSync(path).blocks).toBeLessThan(100)
    expect(filesIn(directory, 'blobs')).toEqual([blobOf('good'), 'blobs/other'])
    expect(filesIn(directory, 'networks').filter((name) => !name.endsWith('.restored'))).toHaveLength(2)
  })

  it('brings back the content that the restore of a wrong backup has moved aside, if it is intact', async () => {
    const { file, directory } = await backedUp('good', 'changed')
    const { laterContent } = await into(directory, (await backedUp()).file, { replace: true })
    writeFileSync(join(laterContent?.directory ?? '', basename(blobOf('changed'))), 'CHANGED')
    mkdirSync(join(laterContent?.directory ?? '', 'planted'))
    expect(await into(directory, file, { replace: true })).toMatchObject({ stillAside: 1, unknown: 1 })
    expect(['good', 'changed'].map((text) => existsSync(join(directory, blobOf(text))))).toEqual([true, false])
  })

  it('does not read every copy of a blob that an intruder has planted as moved aside', async () => {
    const text = 'x'.repeat(2 ** 20)
    const { file, directory } = await backedUp(text)
    rmSync(join(directory, blobOf(text)))
    for (let nth = 0; nth < 200; nth++) {
      const copy = join(directory, 'blobs', `replaced-${nth}`, basename(blobOf(text)))
      put(copy, '')
      truncateSync(copy, text.length)
    }
    const readBytes = () => Number(/^rchar: (\d+)/.exec(readFileSync('/proc/self/io', 'utf8'))?.[1])
    const before = readBytes()
    expect(await into(directory, file, { replace: true })).toMatchObject({ stillAside: 2, unreturned: 198 })
    expect(readBytes() - before).toBeLessThan(50 * text.length)
  })

  it('is not stopped by content that was moved aside and belongs to another disk', needs('mounts'), async () => {
    const { file, directory } = await backedUp('good')
    using _aside = mounted(join(directory, 'blobs', 'replaced-old'))
    expect(await into(directory, file, { replace: true })).toMatchObject({ unreturned: 1, unknown: 0 })
  })

  it('leaves other users nothing through hard links', needs('root'), async () => {
    const { file, directory } = await backedUp()
    const [lock, own, foreign] = [
      join(directory, 'lock'),
      join(directory, REPOSITORY, 'own'),
      join(directory, REPOSITORY, 'foreign'),
    ]
    for (const path of [lock, own, foreign]) {
      put(path, path === lock ? '' : 'theirs')
      chmodSync(path, 0o666)
      linkSync(path, join(scratch(), 'link'))
    }
    chownSync(foreign, 1_001, 0)
    await into(directory, file, { replace: true })
    expect([lock, own].map((path) => statSync(path).mode & 0o777)).toEqual([0o600, 0o600])
    expect(existsSync(foreign)).toBe(false)
  })

  it('makes kept files readable again, and counts the size of their directories', async () => {
    const { file, directory } = await backedUp('good')
    put(join(directory, REPOSITORY, 'config'), 'theirs')
    const paths = [blobOf('good'), `${REPOSITORY}/config`].map((name) => join(directory, name))
    for (const path of paths) chmodSync(path, 0)
    const { directoryBytes } = await into(directory, file, { replace: true })
    expect(paths.map((path) => statSync(path).mode & 0o777)).toEqual([0o600, 0o600])
    expect(directoryBytes).toBeGreaterThan(statSync(join(directory, REPOSITORY)).size)
  })

  it('keeps nothing because of its name', async () => {
    const { file, directory } = await backedUp('good')
    renameSync(join(directory, 'blobs'), join(directory, 'lock-b'))
    const links = [
      'blobs',
      'restic',
      'lost+found',
      'agent.sock',
      'agent.toml.restored',
      'replaced-1970-01-01T00-00-00Z',
    ]
    for (const name of links) symlinkSync('/run/nothing/../lock-b', join(directory, name))
    const restored = await into(directory, file, { replace: true, now: () => new Date(0) })
    expect(restored.links).toBe(2)
    for (const name of [...links, 'lock-b']) {
      expect(readdirSync(directory)).not.toContain(name)
      expect(readdirSync(restored.replaced ?? '')).toContain(name)
    }
  })

  it('keeps no link where it tells root to tidy up', async () => {
    const { file, directory } = await backedUp('good')
    for (const name of ['blobs/replaced-b', 'restic']) mkdirSync(join(directory, name), { recursive: true })
    const links = ['blobs/replaced-a', 'blobs/replaced-b/c', 'blobs/d', 'restic/e'].map((name) => join(directory, name))
    for (const link of links) symlinkSync(tmpdir(), link)
    expect(await into(directory, file, { replace: true })).toMatchObject({ links: 4, unknown: 0 })
    expect(links.filter((link) => existsSync(link))).toEqual([])
  })

  it('leaves no way from a repository to the rest of the state', async () => {
    const { file, directory } = await backedUp()
    put(join(directory, REPOSITORY, 'keys', 'key'), 'theirs')
    symlinkSync(join(directory, 'node.key'), join(directory, REPOSITORY, 'config'))
    for (const name of [`${REPOSITORY}/data`, `restic/${'cd'.repeat(32)}`, 'restic/arriving'])
      symlinkSync(join(directory, 'networks'), join(directory, name))
    execFileSync('mkfifo', [join(directory, REPOSITORY, 'keys', 'pipe')])
    writeFileSync(join(directory, 'lock'), '')
    linkSync(join(directory, 'lock'), join(directory, REPOSITORY, 'keys', 'lock'))
    expect(await into(directory, file, { replace: true })).toMatchObject({ links: 3, repositories: 1 })
    expect(filesIn(directory, 'restic')).toEqual([`${REPOSITORY}/keys/key`])
    expect(filesIn(directory, 'networks').filter((name) => !name.endsWith('.restored'))).toHaveLength(2)
  })

  it('refuses where there is a node, and with replace puts that aside', async () => {
    const { file, configFile } = await backedUp()
    const { directory, db } = node()
    db.close()
    await expect(into(directory, file)).rejects.toMatchObject({
      code: 'taken',
      next: expect.stringContaining('--replace'),
    })
    const key = readFileSync(join(directory, 'cache.key'))
    const { replaced = '', config } = await into(directory, file, { replace: true, configFile })
    expect(readFileSync(join(replaced, 'cache.key')).equals(key)).toBe(true)
    expect(readdirSync(replaced)).toEqual(expect.arrayContaining(['node.key', 'state.db', 'networks']))
    // The same is there already.
    expect(config).toBeUndefined()
    expect(existsSync(join(directory, 'blobs'))).toBe(true)
    writeFileSync(configFile, 'name = "younger"\n')
    const again = await into(directory, file, { replace: true, configFile })
    expect(again.config).toBe(join(directory, 'agent.toml.restored'))
    expect(readFileSync(configFile, 'utf8')).toBe('name = "younger"\n')
  })

  it('refuses while an agent runs on the state', async () => {
    const { file } = await backedUp()
    const directory = scratch()
    using _state = StateDirectory.open(directory)
    await expect(into(directory, file)).rejects.toMatchObject({
      code: 'taken',
      message: expect.stringContaining(`process ${process.pid}`),
    })
  })

  it('tells a wrong passphrase from a damaged file, and changes nothing for either', async () => {
    const { file } = await backedUp()
    const directory = scratch()
    const there = () => readdirSync(directory).filter((name) => !/^(lock|holder)/.test(name))
    await expect(into(directory, file, { passphrase: 'another one' })).rejects.toMatchObject({
      code: 'not-allowed',
      message: expect.stringContaining('passphrase'),
    })
    const bytes = readFileSync(file)
    const other = join(scratch(), 'other.age')
    for (const length of [0, 10, 100, 250, 1_000, Math.floor(bytes.byteLength / 2), bytes.byteLength - 1]) {
      writeFileSync(other, bytes.subarray(0, length))
      await expect(into(directory, other)).rejects.toMatchObject({
        code: 'corrupt',
        next: expect.stringContaining('complete file'),
      })
    }
    for (const at of [1, 60, 300, Math.floor(bytes.byteLength / 2), bytes.byteLength - 1]) {
      const changed = Buffer.from(bytes)
      changed[at] = (changed[at] ?? 0) ^ 1
      writeFileSync(other, changed)
      await expect(into(directory, other)).rejects.toMatchObject({ code: expect.stringMatching(/corrupt|not-allowed/) })
    }
    expect(there()).toEqual([])
    await expect(into(directory, join(directory, 'none.age'))).rejects.toMatchObject({ code: 'ENOENT' })
  })

  it('refuses what is encrypted and no backup: other names, other hashes, files that are not said', async () => {
    const text = Buffer.from('x')
    const sha256 = createHash('sha256').update(text).digest('hex')
    const manifest = (over: object) =>
      Buffer.from(
        JSON.stringify({
          v: 1,
          version: '0.1.0',
          peerId: ELDER.peerId,
          name: 'x',
          made: '2026-01-01T00:00:00.000Z',
          schema: {},
          files: [{ name: 'node.key', sizeBytes: 1, sha256 }],
          ...over,
        }),
      )
    const entry = (name: string, bytes: Buffer) => ({ name, sizeBytes: bytes.byteLength, bytes: [bytes] })
    const key = entry('node.key', text)
    const cases: Record<string, { entries: ReturnType<typeof entry>[]; says: RegExp }> = {
      'no manifest': { entries: [key], says: /does not start with a manifest/ },
      'a way out': {
        entries: [entry('backup.json', manifest({ files: [{ name: '../node.key', sizeBytes: 1, sha256 }] }))],
        says: /manifest is invalid/,
      },
      'a later format': { entries: [entry('backup.json', manifest({ v: 2 })), key], says: /manifest is invalid/ },
      'another file': {
        entries: [entry('backup.json', manifest({})), entry('other.key', text)],
        says: /do not match its manifest/,
      },
      'one too few': { entries: [entry('backup.json', manifest({}))], says: /truncated/ },
      'another content': {
        entries: [entry('backup.json', manifest({})), entry('node.key', Buffer.from('y'))],
        says: /does not match its checksum/,
      },
      'no key': { entries: [entry('backup.json', manifest({ files: [] }))], says: /no node key/ },
    }
    const directory = scratch()
    for (const { entries, says } of Object.values(cases)) {
      const file = join(scratch(), 'made-up.age')
      const plain = gzipSync(Buffer.concat(await Array.fromAsync(writeTar(entries, 0))))
      writeFileSync(file, await (await encrypterFor(PASSPHRASE, WORK_FACTOR)).encrypt(plain))
      await expect(into(directory, file)).rejects.toMatchObject({
        code: 'corrupt',
        message: expect.stringMatching(says),
      })
    }
    expect(readdirSync(directory).filter((name) => !/^(lock|holder)/.test(name))).toEqual([])
  })

  it('leaves a directory with other files alone', async () => {
    const directory = scratch()
    mkdirSync(join(directory, 'photos'))
    await expect(into(directory, (await backedUp()).file)).rejects.toThrow('is not empty')
    expect(readdirSync(directory)).toEqual(['photos'])
  })

  it('drops a journal that came with the backup', async () => {
    const { directory, db } = node()
    writeFileSync(join(directory, 'state.db-journal'), Buffer.alloc(1024))
    writeFileSync(join(directory, 'networks', 'later.db-journal'), 'forged')
    const restored = scratch()
    await into(restored, await sealedFile(await makeBackup(source(directory))))
    expect(filesIn(restored).filter((name) => name.endsWith('-journal'))).toEqual([])
    db.close()
  })

  it('refuses a backup of a newer agent', async () => {
    const { directory, db } = node()
    db.prepare("UPDATE schema_versions SET version = 9 WHERE part = 'catalog'").run()
    const file = await sealedFile(await makeBackup(source(directory)))
    await expect(into(scratch(), file)).rejects.toMatchObject({
      code: 'failed',
      message: expect.stringContaining('newer agent'),
    })
    db.close()
  })

  it('that was killed half-way keeps an agent from starting as somebody else, and is ended by doing it again', async () => {
    const { file } = await backedUp()
    const directory = scratch()
    // As a kill leaves it: nothing in its place yet.
    mkdirSync(join(directory, 'restoring'))
    writeFileSync(join(directory, 'restoring', 'node.key'), 'half')
    expect(() => StateDirectory.open(directory)).toThrow(/backup into .* did not finish/)
    const { manifest } = await into(directory, file)
    expect(manifest.peerId).toBe(ELDER.peerId)
    using state = StateDirectory.open(directory)
    expect(existsSync(state.file('node.key'))).toBe(true)
  })
})

describe('root, in a state of another user', needs('root'), () => {
  const OTHER = 41_990
  const PROGRAM = fileURLToPath(new URL('../../../../agent/main.ts', import.meta.url))
  /** Files of root's, a state with links to them that its owner planted, and what the owner can do with them afterwards. */
  function planted(directory: string) {
    const place = scratch()
    chmodSync(place, 0o755)
    const [secret, hosts] = [join(place, 'secret'), join(place, 'hosts')]
    writeFileSync(secret, 'of root', { mode: 0o600 })
    writeFileSync(hosts, 'of root', { mode: 0o644 })
    const state = join(place, 'state')
    renameSync(directory, state)
    symlinkSync(secret, join(state, 'harmless'))
    rmSync(join(state, 'holder.json'), { force: true })
    symlinkSync(hosts, join(state, 'holder.json'))
    symlinkSync(hosts, join(state, 'agent.toml.restored'))
    execFileSync('mkfifo', [join(state, 'pipe.db')])
    execFileSync('chown', ['-hR', `${OTHER}:${OTHER}`, state])
    const files = () =>
      [secret, hosts].map((path) => [statSync(path).uid, statSync(path).mode & 0o777, readFileSync(path, 'utf8')])
    return { state, place, files }
  }
  const root = (place: string, ...words: string[]) =>
    spawnSync(process.execPath, [PROGRAM, ...words], {
      encoding: 'utf8',
      env: { PATH: process.env.PATH, HOME: place, XDG_CONFIG_HOME: place, SUDO_UID: String(OTHER) },
      timeout: 30_000,
    })

  it('restores as that user, and touches nothing else by links that he put there', async () => {
    const { file } = await backedUp()
    const { directory, db } = node()
    db.close()
    const { state, place, files } = planted(directory)
    const before = files()
    const passphrase = join(place, 'passphrase')
    writeFileSync(passphrase, PASSPHRASE, { mode: 0o600 })
    chmodSync(file, 0o600)
    chmodSync(join(state, 'networks'), 0o500)
    const told = ['--passphrase-file', passphrase, '--state', state, '--replace']
    expect(root(place, 'restore', file, ...told)).toMatchObject({ status: 0 })
    expect(files()).toEqual(before)
    for (const name of ['node.key', 'state.db', 'networks', `networks/${'ab'.repeat(32)}.root`, 'agent.toml.restored'])
      expect([name, lstatSync(join(state, name)).uid]).toEqual([name, OTHER])
    expect(readFileSync(join(state, 'agent.toml.restored'), 'utf8')).toBe('name = "elder"\n')
  })

  it.each([
    'yes | head -c 9999 > lock; mkfifo lock-journal; mkdir lock-wal; rm holder.json; trap_at holder.json',
    'mkfifo lock; ln -s nowhere lock-journal; trap_at restoring; touch "$(printf "\\377")"',
  ])('is not stopped by what an intruder left: %s', async (commands) => {
    const { file, directory } = await backedUp('good')
    const { state, place } = planted(directory)
    const script = `
      trap_at() (mkdir -p $1; cd $1; for i in $(seq 20); do n=$(printf '\\377%0250d' 0); mkdir $n; chmod 500 .; cd $n; done)
      rm -f lock; ${commands}
      for place in restore.new blobs/incoming blobs/aa/x restic/arriving ${REPOSITORY}/x; do trap_at $place; done
      chmod 0 ${dirname(blobOf('good'))} blobs restic; chmod 500 .`
    execFileSync('bash', ['-ec', script], { cwd: state, uid: OTHER, gid: OTHER })
    const passphrase = join(place, 'passphrase')
    writeFileSync(passphrase, PASSPHRASE, { mode: 0o600 })
    const told = ['--passphrase-file', passphrase, '--state', state, '--replace']
    expect(root(place, 'restore', file, ...told)).toMatchObject({ status: 0 })
    expect(readdirSync(join(state, 'blobs'))).not.toContain('incoming')
    expect(filesIn(state, 'blobs', 'restic')).toEqual([blobOf('good')])
    execFileSync('rm', ['-rf', state])
  })

  it('ends a blocked helper on Ctrl-C', async () => {
    const { state, place } = planted(scratch())
    const [passphrase, pipe] = [join(place, 'passphrase'), join(state, 'pipe.db')]
    writeFileSync(passphrase, PASSPHRASE, { mode: 0o600 })
    const command = spawn(process.execPath, [
      PROGRAM,
      'restore',
      pipe,
      '--passphrase-file',
      passphrase,
      '--state',
      state,
    ])
    const read = (path: string) => (existsSync(path) ? readFileSync(path, 'utf8').trim() : '')
    const helper = () => `/proc/${read(`/proc/${command.pid}/task/${command.pid}/children`) || command.pid}`
    const isBlocked = (task: string) => /wait_for_partner|fifo_open/.test(read(`${helper()}/task/${task}/wchan`))
    await expect.poll(() => readdirSync(`${helper()}/task`).some(isBlocked), { timeout: SOON_MS_MAX }).toBe(true)
    const commandLine = `${helper()}/cmdline`
    command.kill('SIGINT')
    await once(command, 'exit')
    await expect.poll(() => read(commandLine) === '', { timeout: SOON_MS_MAX }).toBe(true)
  })

  it('gives no keys to a user who did not run sudo, and made the directory or one above it', async () => {
    const { file } = await backedUp()
    const place = scratch()
    chmodSync(place, 0o755)
    const [passphrase, theirs] = [join(place, 'passphrase'), join(place, 'theirs')]
    writeFileSync(passphrase, PASSPHRASE, { mode: 0o600 })
    mkdirSync(theirs)
    chownSync(theirs, OTHER + 1, OTHER + 1)
    for (const state of [theirs, join(theirs, 'node')])
      expect(root(place, 'restore', file, '--passphrase-file', passphrase, '--state', state)).toMatchObject({
        status: 4,
        stderr: expect.stringContaining(`sudo -u '#${OTHER + 1}' agent restore`),
      })
    expect(readdirSync(theirs)).toEqual([])
  })

  it('does not make the configuration in a backup root’s own', async () => {
    const place = scratch()
    const [passphrase, state] = [join(place, 'passphrase'), join(place, 'state')]
    writeFileSync(passphrase, PASSPHRASE, { mode: 0o600 })
    const { stdout } = root(
      place,
      'restore',
      (await backedUp()).file,
      '--passphrase-file',
      passphrase,
      '--state',
      state,
    )
    expect(stdout).toContain(`Its configuration is in ${join(state, 'agent.toml.restored')}.`)
    expect(existsSync(join(place, 'undernet'))).toBe(false)
  })

  it('goes back to before an upgrade, and examines the state, as that user', () => {
    const { directory, db } = node()
    db.close()
    const { state, place, files } = planted(directory)
    const before = files()
    expect(root(place, 'restore', '--before-upgrade', '--state', state)).toMatchObject({ status: 0 })
    writeFileSync(join(place, 'agent.toml'), `state = "${state}"\nsocket = "${place}/none"\n`)
    mkdirSync(join(place, 'undernet'))
    renameSync(join(place, 'agent.toml'), join(place, 'undernet', 'agent.toml'))
    const { checks } = JSON.parse(root(place, 'doctor', '--json').stdout) as { checks: { id: string }[] }
    expect(checks.map(({ id }) => id)).toEqual(expect.arrayContaining(['state', 'database']))
    expect(root(place, 'start')).toMatchObject({
      status: 4,
      stderr: expect.stringMatching(/sudo -u '#41990' agent start/),
    })
    expect(files()).toEqual(before)
    expect(readdirSync(state).filter((name) => lstatSync(join(state, name)).uid !== OTHER)).toEqual([])
  })
})

it.each(['backup', 'copy from before an upgrade'])('a %s revives no token', async (kind) => {
  const founder = makeFounder({ clock: clockAt(Date.now()) })
  const { db } = founder
  const sessions = new Sessions(db)
  const invite = () =>
    founder.invitations.create({ membership: founder.net, addresses: [], expires: founder.net.self.issued + DAY })
  invite()
  founder.invitations.redeem(fromHex(invite().invitation.id), makeKey().publicKey)
  new Tokens(db).create({ name: 'ci', may: 'admin' })
  const session = sessions.redeem(sessions.newCode()) ?? ''
  db.exec("INSERT INTO dashboard_share VALUES ('home', 'key')")
  new BlobIndex(db)
  const directory = scratch()
  copyFileSync(join(node().directory, 'node.key'), join(directory, 'node.key'))
  for (const suffix of ['', COPY_SUFFIX]) db.prepare('VACUUM INTO ?').run(join(directory, `state.db${suffix}`))
  const file = await sealedFile(await makeBackup(source(directory)))

  const { ended } = kind === 'backup' ? await into(directory, file, { replace: true }) : undoUpgrade(directory)
  expect(ended).toEqual({ invitations: 1, accessTokens: 1 })
  using restored = new DatabaseSync(join(directory, 'state.db'))
  const rowsOf = (table: string) => restored.prepare(`SELECT * FROM ${table}`).all()
  expect(['invitations', 'invitation_uses', 'access_tokens', 'dashboard_share'].flatMap(rowsOf)).toEqual([])
  expect(new Sessions(restored).isSession(session)).toBe(false)
  expect(rowsOf('networks')).toHaveLength(1)
})

describe('going back to before an upgrade', () => {
  it('puts the databases back that were kept, and keeps those of now', () => {
    const { directory, db } = node()
    db.close()
    writeFileSync(join(directory, 'state.db-journal'), '')
    const { databases, replaced } = undoUpgrade(directory)
    expect(existsSync(join(directory, 'state.db-journal'))).toBe(false)
    expect(databases).toEqual(['state.db'])
    expect(readdirSync(join(directory, 'networks'))).toContainEqual(expect.stringMatching(/\.restored$/))
    const version = (path: string) =>
      new DatabaseSync(path).prepare("SELECT version FROM schema_versions WHERE part = 'content'").get()
    expect(version(join(directory, 'state.db'))).toEqual({ version: 1 })
    expect(version(join(replaced, 'state.db'))).toEqual({ version: SCHEMA_VERSIONS.content })
    expect(() => undoUpgrade(directory)).toThrow(/no copy/)
  })

  it('refuses a damaged copy, and replaces nothing', () => {
    const { directory, db } = node()
    db.close()
    const before = readFileSync(join(directory, 'state.db'))
    writeFileSync(join(directory, 'state.db.before-upgrade'), 'not a database'.repeat(100))
    expect(() => undoUpgrade(directory)).toThrow(expect.objectContaining({ code: 'corrupt' }))
    expect(readFileSync(join(directory, 'state.db')).equals(before)).toBe(true)
  })
})
