/** Readers without rights keep a blob only while there is other room, and no disk beyond the quota. */
import { once } from 'node:events'
import { existsSync, statSync } from 'node:fs'
import { get, type IncomingMessage } from 'node:http'
import { buffer } from 'node:stream/consumers'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, onTestFinished, test, vi } from 'vitest'
import { PassThrough } from '../../../../../agent/engine/content/fetch/pass-through.ts'
import { Holdings } from '../../../../../agent/engine/content/holdings.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { PieceServer } from '../../../../../agent/engine/content/serve/server.ts'
import { markWithoutRights, STRANGER } from '../../../../../agent/engine/content/store/holds.ts'
import type { Caller } from '../../../../../agent/features/nix/serve/nar-access.ts'
import { openNarBlob } from '../../../../../agent/features/nix/serve/nar-blobs.ts'
import { registerNixRoutes } from '../../../../../agent/features/nix/serve/routes.ts'
import { HttpServer } from '../../../../../agent/tools/http/server.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { PIECES_PROTOCOL, PieceAsker } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { Registry } from '../../../features/oci/registry.ts'
import { ContentNode, never, Peer, Store } from '../peers.ts'

/** More than a connection's buffers take. */
const LARGE = Buffer.alloc(24 * 1024 * 1024, '\r\0\0\0\0\0\0\0nix-archive-1')
const network = OPEN_NETWORK_ID

function withoutRights(who?: typeof STRANGER): AbortSignal {
  const reader = new AbortController()
  markWithoutRights(reader.signal, () => reader.abort(), who)
  return reader.signal
}

async function write({ blobs }: Store, fill: number): Promise<string> {
  return (await blobs.write(undefined, [Buffer.alloc(100, fill)], never)).digest
}

async function open({ blobs }: Store, digest: string, reader = withoutRights()): Promise<AbortSignal> {
  const source = await blobs.open(digest, reader)
  onTestFinished(() => source?.close?.())
  return reader
}

async function stalled(url: string): Promise<IncomingMessage> {
  const [response] = await once(get(url), 'response')
  return response
}

test.each([
  ['a stranger is cut off from the open network’s blob', STRANGER, true],
  ['a local user keeps it', undefined, false],
] as const)('before a closed network loses content, %s', async (_what, who, isCut) => {
  using store = new Store({ quotaBytes: 300 })
  const add = async (fill: number, from: string) =>
    (await store.blobs.write(undefined, [Buffer.alloc(100, fill)], never, { network: from })).digest
  const [ours, theirs] = [await add(1, 'ab'.repeat(32)), await add(2, network)]
  const reader = await open(store, theirs, withoutRights(who))
  store.blobs.takeRoom(200, 200)
  expect([reader.aborted, store.blobs.has(ours)]).toEqual([isCut, isCut])
})

test('a stranger is cut off from a replaced file before a closed network loses content', async () => {
  using store = new Store({ quotaBytes: 400 })
  const { digest: ours } = await store.blobs.write(undefined, [Buffer.alloc(100, 1)], never, {
    network: 'ab'.repeat(32),
  })
  const reader = await open(store, await write(store, 2), withoutRights(STRANGER))
  store.blobs.pin(await write(store, 2), 'test')
  store.blobs.takeRoom(200, 200)
  expect([reader.aborted, store.blobs.has(ours)]).toEqual([true, true])
})

test('a reader without rights is cut off last, and not if that would free too little', async () => {
  using store = new Store({ quotaBytes: 300 })
  const [shared, own] = [await write(store, 1), await write(store, 2), await write(store, 3)]
  await open(store, shared, never)
  const readers = [await open(store, shared), await open(store, own)]
  store.blobs.takeRoom(100, 100)
  expect(() => store.blobs.takeRoom(101, 101)).toThrow('no room')
  expect(readers.map(({ aborted }) => aborted)).toEqual([false, false])
  store.blobs.takeRoom(100, 100)
  expect(readers.map(({ aborted }) => aborted)).toEqual([false, true])
  expect(store.blobs.excessBytes).toBe(0)
})

test('a replaced file counts once against the quota, until its readers are cut off', async () => {
  using store = new Store({ quotaBytes: 200 })
  const digest = await write(store, 1)
  const readers = [await open(store, digest), await open(store, digest)]
  store.blobs.pin(await write(store, 1), 'test')
  expect(store.blobs.excessBytes).toBe(0)
  expect(readers.some(({ aborted }) => aborted)).toBe(false)
  await write(store, 2)
  expect(readers.every(({ aborted }) => aborted)).toBe(true)
  expect(store.blobs.excessBytes).toBe(0)
})

test('the reader of a fetch from peers is cut off too', async () => {
  const known = new Map()
  await using holder = await ContentNode.start(known)
  await using node = await ContentNode.start(known)
  const { digest, sizeBytes } = await holder.store.publish(LARGE.subarray(0, 9 * PIECE_BYTES))
  node.store.blobs.setQuota(sizeBytes)
  const signal = withoutRights()
  const source = await node.fetcher.open(digest, { network, sources: [holder.peerId], signal })
  await Array.fromAsync(source.read(0, sizeBytes, signal))
  node.store.blobs.takeRoom(1, 1)
  expect(signal.aborted).toBe(true)
  await source.close?.()
})

test('a fetch from members is refused at once if it does not fit beside one that has just begun', async () => {
  await using node = await ContentNode.start(new Map())
  node.store.blobs.setQuota(150)
  const options = { network: 'a'.repeat(64), sources: [], sizeBytes: 100, signal: never }
  const codeOf = (digit: string) => node.fetcher.open(digit.repeat(64), options).catch(({ code }) => code)
  expect(await Promise.all([codeOf('1'), codeOf('2')])).toEqual(['not-found', 'limit'])
  expect(await codeOf('2')).toBe('not-found')
})

test('users without rights cannot take every slot for pass-through', async () => {
  using store = new Store()
  await using passThrough = new PassThrough({ streams: {} as never, log: store.log })
  const pass = (reader: AbortSignal) => passThrough.openFrom({ digest: '', sizeBytes: 1 }, () => ({}) as never, reader)
  const served = vi.fn()
  for (let nth = 0; nth < 9; nth++) void pass(withoutRights()).then(served)
  await nextTurn()
  expect(served).toHaveBeenCalledTimes(8)
  await expect(pass(never)).resolves.toBeDefined()
})

test('the registry cuts off a user without rights, but not one with them', async () => {
  await using registry = await Registry.start()
  const { blobs } = registry
  const { digest } = await registry.push('home/app', LARGE)
  const blob = digest.slice('sha256:'.length)
  for (const reason of blobs.index.pins(blob)) blobs.unpin(blob, reason)
  blobs.setQuota(LARGE.byteLength)
  const url = `${registry.url}/v2/home/app/blobs/${digest}`
  const root = await stalled(url)
  expect(() => blobs.takeRoom(1, 1)).toThrow('no room')
  await buffer(root)
  registry.refusal = 'no rights'
  const nobody = await stalled(url)
  blobs.takeRoom(1, 1)
  await expect(buffer(nobody)).rejects.toThrow('aborted')
})

test('the binary cache cuts off a user without rights', async () => {
  using store = new Store({ quotaBytes: LARGE.byteLength })
  const { blobs, log } = store
  const { digest } = await blobs.write(undefined, [LARGE], never)
  const openNar = (_digest: string, _of: string, { signal }: Caller) => openNarBlob(blobs, digest, signal)
  const deps = { substituter: { openNar }, refusal: () => 'no rights', log } as never
  await using server = await HttpServer.start(
    { host: '127.0.0.1', port: 0 },
    (app) => registerNixRoutes(app, deps),
    log,
  )
  const nobody = await stalled(`${server.url}/nix/nar/${'0'.repeat(52)}.nar`)
  blobs.takeRoom(1, 1)
  await expect(buffer(nobody)).rejects.toThrow('aborted')
})

test.each([true, false])('a peer keeps its blob only as a member: %s', async (isMember) => {
  using store = new Store({ quotaBytes: 100 })
  const { blobs, lists, log } = store
  const known = new Map()
  await using peer = await Peer.start(known)
  await using asking = await Peer.start(known)
  const { digest } = await blobs.write(undefined, [Buffer.alloc(100)], never, { network })
  const access = { mayFetch: () => true, isMember: () => isMember }
  await using _server = await PieceServer.start({
    streams: peer.streams,
    holdings: new Holdings([blobs]),
    lists,
    log,
    ...access,
  })
  const frames = new Frames(await asking.streams.openStream(peer.peerId, PIECES_PROTOCOL, never))
  const asker = new PieceAsker(frames)
  await asker.askGet(Buffer.from(digest, 'hex'), 0, 1, never)
  await frames.readBytes(await asker.readGet(never), never)
  if (isMember) return expect(() => blobs.takeRoom(1, 1)).toThrow('no room')
  blobs.takeRoom(1, 1)
  await expect(frames.read(never)).rejects.toMatchObject({ code: 'closed' })
})

test('readers without rights keep at most half of the quota from the cache', async () => {
  using store = new Store({ quotaBytes: 400 })
  const readers: AbortSignal[] = []
  for (const fill of [1, 2, 3]) {
    const { digest } = await store.blobs.write(undefined, [Buffer.alloc(100, fill)], never, { network })
    readers.push(await open(store, digest))
  }
  const cached = await write(store, 4)
  await write(store, 5)
  expect([store.blobs.has(cached), readers.filter(({ aborted }) => aborted).length]).toEqual([true, 1])
})

test('a cached blob is not evicted while a pinned copy takes its place', async () => {
  using store = new Store()
  const { blobs } = store
  const digest = await write(store, 1)
  const inode = () => statSync(blobs.pathOf(digest)).ino
  const cached = inode()
  const writing = blobs.write(undefined, [Buffer.alloc(100, 1)], never, { pin: 'upload' })
  while (inode() === cached) await nextTurn()
  for (const one of Array.from(blobs.evictable())) blobs.evict(one)
  await writing
  expect(existsSync(blobs.pathOf(digest))).toBe(true)
})

test('tiny blobs are evicted a few at a time', async () => {
  using store = new Store({ quotaBytes: 200 })
  for (let nth = 0; nth < 200; nth++) await store.blobs.write(undefined, [Buffer.of(nth)], never, { isLate: true })
  store.blobs.takeRoom(100, 100)
  expect(store.blobs.stats.blobs).toBe(136)
  expect(() => store.blobs.checkRoom(101, { digest: 'a'.repeat(64) })).toThrow('no room')
  await expect.poll(() => store.blobs.excessBytes).toBeLessThanOrEqual(0)
})

test('a closed network’s saved download goes only for the same size, wanted by a user with rights', () => {
  using store = new Store({ quotaBytes: 200 })
  const { blobs } = store
  const closed = { digest: 'a'.repeat(64), network: 'b'.repeat(64) }
  blobs.keepPartial(closed, 100)
  blobs.growPartial(closed, 50)
  expect(() => blobs.keepPartial({ ...closed, network }, 100)).toThrow('is in the way')
  blobs.hold(closed.digest)
  expect(() => blobs.keepPartial({ ...closed, network }, 99)).toThrow('is in the way')
  blobs.keepPartial({ ...closed, network }, 100)
  expect(blobs.index.partial(closed.digest)?.network).toBe(network)
})

test('a download that is queued without rights reserves no room against a caller with rights', () => {
  using store = new Store({ quotaBytes: 200 })
  const admit = (letter: string, sparesReaders: boolean) =>
    store.blobs.expect(200, { digest: letter.repeat(64), sparesReaders })
  admit('a', true)
  expect(() => admit('b', true)).toThrow('no room')
  admit('c', false)
  expect(() => admit('d', false)).toThrow('no room')
})
