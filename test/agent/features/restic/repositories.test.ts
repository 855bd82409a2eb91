/** restic's objects on disk: what is refused leaves nothing behind, and the quota holds. */
import { execFileSync } from 'node:child_process'
import { createHash, randomBytes } from 'node:crypto'
import { mkdirSync, mkdtempSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { Repositories } from '../../../../agent/features/restic/repositories.ts'
import type { ObjectType, StoredObject } from '../../../../protocols/restic/restic.ts'
import { needs } from '../../../support/needs.ts'

const NETWORK = 'a'.repeat(64)
const KIB = 1024
let root: string
let repositories: Repositories

beforeEach(() => {
  root = mkdtempSync(join(tmpdir(), 'undernet-restic-'))
  repositories = new Repositories(root)
})
afterEach(() => rmSync(root, { recursive: true }))

function named(type: ObjectType, bytes: Uint8Array): StoredObject {
  return { is: 'object', repository: 'laptop', type, digest: createHash('sha256').update(bytes).digest('hex') }
}

function put(object: StoredObject, bytes: Uint8Array, { quotaBytes = 1_000 * KIB, midway = () => {} } = {}) {
  const body = (async function* () {
    yield bytes.subarray(0, 10)
    midway()
    yield bytes.subarray(10)
  })()
  return repositories.put(NETWORK, object, { sizeBytes: bytes.byteLength, body, quotaBytes })
}

const putRandom = (type: ObjectType, sizeBytes: number, options?: Parameters<typeof put>[2]) => {
  const bytes = randomBytes(sizeBytes)
  return put(named(type, bytes), bytes, options)
}
const listed = (type: ObjectType) =>
  Array.fromAsync(repositories.list(NETWORK, { is: 'listing', repository: 'laptop', type }))

it('refuses a large config, which every later attempt to replace it would have to read', async () => {
  await expect(put({ is: 'config', repository: 'laptop' }, randomBytes(100 * KIB))).rejects.toThrow('too large')
})

it('keeps nothing of an upload that is wrong, cut off or left by a crash', async () => {
  mkdirSync(join(root, 'arriving'))
  writeFileSync(join(root, 'arriving', 'old'), 'x')
  const bytes = randomBytes(400 * KIB)
  await put(named('data', bytes), bytes)
  await expect(put(named('data', bytes), randomBytes(400 * KIB))).rejects.toMatchObject({ code: 'corrupt' })
  await expect(put(named('data', bytes), bytes, { midway: () => expect.fail('cut') })).rejects.toThrow('cut')
  await put(named('data', bytes), bytes)
  expect(readdirSync(join(root, 'arriving'))).toEqual([])
  expect([repositories.usedBytes, await repositories.recount()]).toEqual([400 * KIB, 400 * KIB])
  await repositories.delete(NETWORK, named('data', bytes))
  await repositories.delete(NETWORK, named('data', bytes))
  expect(repositories.usedBytes).toBe(0)
})

it('counts planted files of any name, and is not filled by directories that cannot be repositories', async () => {
  for (let nth = 0; nth < 256; nth++) mkdirSync(join(root, NETWORK, `.${nth}`), { recursive: true })
  const odd = join(root, NETWORK, '\xff')
  mkdirSync(Buffer.from(odd, 'latin1'))
  writeFileSync(Buffer.from(join(odd, '\xff'), 'latin1'), Buffer.alloc(100 * KIB))
  await putRandom('data', 100 * KIB)
  expect(await repositories.recount()).toBe(200 * KIB)
})

it('goes on with a repository that exists, however many others have been planted', async () => {
  await putRandom('data', KIB)
  for (let nth = 0; nth < 256; nth++) writeFileSync(join(root, NETWORK, `r${nth}`), 'x')
  await put({ is: 'config', repository: 'laptop' }, Buffer.alloc(20), { quotaBytes: 10_000 * KIB })
  await expect(put({ is: 'config', repository: 'new' }, Buffer.alloc(20))).rejects.toThrow('at most 256')
})

it('counts the repositories of uploads in progress', async () => {
  for (let nth = 0; nth < 255; nth++) mkdirSync(join(root, NETWORK, `r${nth}`), { recursive: true })
  const create = (repository: string) => put({ is: 'config', repository }, Buffer.alloc(20))
  const outcomes = await Promise.allSettled(['a', 'b', 'c'].map(create))
  expect(outcomes.map(({ status }) => status)).toEqual(['fulfilled', 'rejected', 'rejected'])
})

it('takes the same config twice, but never another', async () => {
  const config = { is: 'config', repository: 'laptop' } as const
  await put(config, Buffer.from('one'))
  await put(config, Buffer.from('one'))
  await expect(put(config, Buffer.from('two'))).rejects.toMatchObject({ code: 'not-allowed' })
})

it('holds parallel uploads to the quota, and leaves room for pruning', async () => {
  await Promise.allSettled(Array.from({ length: 5 }, () => putRandom('data', 490 * KIB)))
  expect(await listed('data')).toHaveLength(2)
  await expect(putRandom('data', 1)).rejects.toMatchObject({ code: 'limit' })
  await putRandom('index', 100)
  await expect(putRandom('index', 100)).rejects.toMatchObject({ code: 'limit' })
})

it('lets no upload reserve the quota by its stated size', async () => {
  const [stalled, ended] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
  const body = (async function* () {
    yield Buffer.of(1)
    stalled.resolve()
    await ended.promise
  })()
  const slow = repositories.put(NETWORK, named('data', Buffer.of()), {
    sizeBytes: 970 * KIB,
    body,
    quotaBytes: 1_000 * KIB,
  })
  await stalled.promise
  await putRandom('data', 600 * KIB)
  ended.resolve()
  await expect(slow).rejects.toMatchObject({ code: 'corrupt' })
})

it('takes only a few small locks beyond the quota, and none without a repository', async () => {
  await expect(putRandom('locks', 200)).rejects.toMatchObject({ code: 'not-allowed' })
  await put({ is: 'config', repository: 'laptop' }, Buffer.from('one'))
  await expect(putRandom('locks', 5 * KIB)).rejects.toMatchObject({ code: 'limit' })
  await Promise.allSettled(Array.from({ length: 9 }, () => putRandom('locks', 200, { quotaBytes: 16 * KIB })))
  expect(await listed('locks')).toHaveLength(4)
  await putRandom('locks', 200)
  expect([repositories.usedBytes, await repositories.recount()]).toEqual([96 * KIB, 96 * KIB])
})

it('does not count what it has written against the free space again', needs('mounts'), async () => {
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=261m', 'none', root])
  try {
    const bytes = randomBytes(4_096 * KIB)
    const body = Readable.from(
      Array.from({ length: 64 }, (_, at) => bytes.subarray(at * 64 * KIB, (at + 1) * 64 * KIB)),
    )
    await repositories.put(NETWORK, named('data', bytes), { sizeBytes: bytes.byteLength, body, quotaBytes: 2 ** 40 })
  } finally {
    execFileSync('umount', ['--lazy', root])
  }
})

it('loses nothing when the disk fills up', needs('mounts'), async () => {
  execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=257m', 'none', root])
  try {
    const quotaBytes = 2 ** 40
    await putRandom('data', 600 * KIB, { quotaBytes })
    const before = await listed('data')
    await expect(putRandom('data', 600 * KIB, { quotaBytes })).rejects.toThrow('disk is full')
    const midway = () => void execFileSync('mount', ['-o', 'remount,size=700k', root])
    await expect(putRandom('data', 250 * KIB, { quotaBytes, midway })).rejects.toMatchObject({ code: 'ENOSPC' })
    expect(await listed('data')).toEqual(before)
    expect(readdirSync(join(root, 'arriving'))).toEqual([])
  } finally {
    execFileSync('umount', ['--lazy', root])
  }
})
