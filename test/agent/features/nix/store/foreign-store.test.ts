/** With a single-user Nix, an ordinary user owns the store. Its links and pipes must not lead the agent to its own files, or block it. */
import { execFileSync } from 'node:child_process'
import {
  chmodSync,
  chownSync,
  existsSync,
  mkdirSync,
  mkdtempSync,
  renameSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { text } from 'node:stream/consumers'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { Holdings } from '../../../../../agent/engine/content/holdings.ts'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { architectureOf } from '../../../../../agent/features/nix/architecture.ts'
import { SideFiles } from '../../../../../agent/features/nix/serve/side-files.ts'
import { NarLayouts } from '../../../../../agent/features/nix/store/nar-layouts.ts'
import { NixStore } from '../../../../../agent/features/nix/store/nix-store.ts'
import { needs } from '../../../../support/needs.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'
import { FakeNix } from '../nix-database.ts'
import { MemoryBlobs } from '../peers.ts'

const never = new AbortController().signal
const LOG = `${'a'.repeat(30)}-x.drv`
const NOBODY = 65_534
let top: string
const at = (path: string) => join(top, path)

beforeEach(() => {
  top = mkdtempSync(join(tmpdir(), 'undernet-foreign-'))
  for (const directory of ['state', 'store/path/sub', 'log/drvs/aa']) mkdirSync(at(directory), { recursive: true })
  for (const name of ['node.key', LOG]) writeFileSync(at(`state/${name}`), 'secret')
  writeFileSync(at('store/path/sub/node.key'), 'public')
})
afterEach(() => rmSync(top, { recursive: true }))

it('serves a build log only if it is a plain file that no link leads to', async () => {
  using db = openDatabase(':memory:')
  symlinkSync(at('log'), at('moved-log'))
  const files = new SideFiles({ db, blobs: new MemoryBlobs(), logDirectory: () => at('moved-log') })
  const read = async (first: string) => {
    const file = await files.open(`log/${first}${LOG}`, never)
    return file && (await text(file.bytes))
  }
  for (const first of ['bb', 'cc']) mkdirSync(at(`log/drvs/${first}`))
  writeFileSync(at(`log/drvs/aa/${LOG}`), 'built')
  symlinkSync(at('state/node.key'), at(`log/drvs/bb/${LOG}`))
  execFileSync('mkfifo', [at(`log/drvs/cc/${LOG}`)])
  symlinkSync(at('state'), at('log/drvs/dd'))
  expect(await Promise.all(['aa', 'bb', 'cc', 'dd'].map(read))).toEqual(['built', undefined, undefined, undefined])
})

it('reads no file of a NAR through a directory that has become a link', async () => {
  const layout = await new NarLayouts().of('ab'.repeat(32), at('store/path'))
  const read = () => text(layout.read(1, layout.sizeBytes - 1, never))
  expect(await read()).toContain('public')
  renameSync(at('store/path/sub'), at('store/aside'))
  symlinkSync(at('state'), at('store/path/sub'))
  await expect(read()).rejects.toThrow('changed while it was read')
})

it('ignores rows of the database that lead out of the store, and refuses a pipe in its place', () => {
  using db = new DatabaseSync(at('db.sqlite'))
  db.exec(`CREATE TABLE ValidPaths (id INTEGER PRIMARY KEY, path, hash, narSize, sigs, ca, deriver, ultimate);
    CREATE TABLE Refs (referrer, reference)`)
  const good = at(`store/${'a'.repeat(32)}-x`)
  for (const path of [good, at('state'), `${good}/../../state`])
    db.prepare('INSERT INTO ValidPaths (path, hash, narSize) VALUES (?, ?, 1)').run(path, `sha256:${'ab'.repeat(32)}`)
  using store = new NixStore(at('store'), at('db.sqlite'))
  expect([1, 2, 3].map((id) => store.byId(id)?.path)).toEqual([good, undefined, undefined])
  execFileSync('mkfifo', [at('pipe')])
  using piped = new NixStore(at('store'), at('pipe'))
  expect(() => piped.byId(1)).toThrow('not a regular file')
})

it('touches no WAL file of a database that another user can redirect', () => {
  using db = new DatabaseSync(at('db.sqlite'))
  db.exec(`CREATE TABLE ValidPaths (id INTEGER PRIMARY KEY, path, hash, narSize); PRAGMA journal_mode = WAL;
    INSERT INTO ValidPaths VALUES (1, 'only in the WAL', '', 1)`)
  const rowsIn = (name: string) => {
    using store = new NixStore(at('store'), at(name))
    return store.rowsAfter(0, 1).length
  }
  expect(rowsIn('db.sqlite')).toBe(1)
  chmodSync(top, 0o777)
  expect(rowsIn('db.sqlite')).toBe(0)
  // SQLite deletes the WAL file of an empty database.
  writeFileSync(at('empty'), '')
  writeFileSync(at('empty-wal'), 'changes')
  expect(rowsIn('empty')).toBe(0)
  expect(existsSync(at('empty-wal'))).toBe(true)
})

it.for(['root', 'directory', 'databasePath'] as const)(
  'ignores a store whose %s belongs to a user without rights',
  needs('root'),
  async (part) => {
    using nix = new FakeNix()
    const path = await nix.add('app', 'x')
    chownSync(nix[part], NOBODY, NOBODY)
    using ignored = new NixStore(nix.directory, nix.databasePath, { uid: 1, gid: 1 })
    expect([ignored.isInstalled, ignored.stamp(), ignored.info(path)]).toEqual([false, undefined, undefined])
    expect(ignored.refusal?.next).toMatch(/usermod -aG \w+ nobody/)
    using ofGroup = new NixStore(nix.directory, nix.databasePath, { uid: 1, gid: NOBODY })
    expect([ofGroup.refusal, ofGroup.info(path)?.path]).toEqual([undefined, path])
  },
)

it('ignores a database beside which any user could put a journal', () => {
  writeFileSync(at('db.sqlite'), '')
  chmodSync(top, 0o1777)
  using store = new NixStore(at('store'), at('db.sqlite'))
  expect([store.isInstalled, store.refusal?.message]).toEqual([false, expect.stringContaining('other users can write')])
})

it('drops a signature that would add lines to a narinfo', async () => {
  using nix = new FakeNix()
  const path = await nix.add('app', 'x', { sigs: 'x:y\nURL:elsewhere' })
  expect(nix.store.info(path)?.signatures).toEqual([])
})

it('refuses a store on a user’s FUSE mount without waiting for its answer', needs('root', 'fuse'), () => {
  const refusal = `import('./agent/features/nix/store/store-owner.ts').then((it) => console.log(it.storeRefusal('$0', '$0/db', { uid: 0 }).message))`
  const script = `exec 3<>/dev/fuse; mount -ic -t fuse -o fd=3,rootmode=40000,user_id=${NOBODY},group_id=0,allow_other silent $0 && exec $1 -e "${refusal}"`
  const printed = execFileSync('unshare', ['-m', 'sh', '-c', script, top, process.execPath], {
    timeout: SOON_MS_MAX,
    killSignal: 'SIGKILL',
  })
  expect(String(printed)).toContain('belongs to user nobody')
})

it('opens no program that a build links to outside its closure', async () => {
  writeFileSync(at('state/lock'), `${'\x7fELF\x02\x01'.padEnd(18, '\0')}\x3e\0`)
  mkdirSync(at('store/path/bin'))
  symlinkSync(at('state/lock'), at('store/path/bin/app'))
  expect(await architectureOf([at('store/path')])).toBeUndefined()
  expect(await architectureOf([at('store/path'), at('state')])).toBe('amd64')
})

it('releases no blob of another network by claiming its hash', async () => {
  const blobs = new MemoryBlobs()
  const { digest } = await blobs.write(undefined, [Buffer.from('secret')], never)
  blobs.networks.set(digest, ['home'])
  const holdings = new Holdings([blobs, { networksOf: () => ['open'], open: async () => undefined }])
  expect([holdings.sizeOf(digest, 'open'), await holdings.open(digest, never, 'open')]).toEqual([undefined, undefined])
  expect((await holdings.open(digest, never, 'home'))?.sizeBytes).toBe(6)
})
