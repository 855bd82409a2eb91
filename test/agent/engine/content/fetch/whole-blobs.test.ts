/** Blobs of a few pieces, which come as a whole over bulk connections that are open, between real nodes of libp2p; and what becomes of those that do not. */
import { readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { describe, expect, onTestFinished, test } from 'vitest'
import { Fetcher } from '../../../../../agent/engine/content/fetch/fetcher.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import type { PieceHolder } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { stopwatch } from '../../../../support/waiting.ts'
import { bulkNode, bulkPeer, NEVER_OPEN } from '../bulk-peer.ts'
import { BulkProxy, ELSEWHERE } from '../bulk-proxy.ts'
import { altered, liar, serve } from '../hostile.ts'
import { type ContentNode, digestOf, type NodeOptions, never, Peer, type Store, until } from '../peers.ts'

/** Enough for bulk connections to be opened. */
const LARGE = pattern(72 * PIECE_BYTES, 3)
const { digest: LARGE_DIGEST, hashes: LARGE_HASHES } = digestOf(LARGE)
const BLOB = pattern(6 * PIECE_BYTES + 999, 4)
const { digest: DIGEST } = digestOf(BLOB)
const known = new Map()

const node = (options?: NodeOptions): Promise<ContentNode> => bulkNode(known, options)

const from = (source: { peerId: string }, signal = never) => ({
  network: OPEN_NETWORK_ID,
  sources: [source.peerId],
  sizeBytes: BLOB.byteLength,
  signal,
})

/** With bulk connections to the source from now on, for some seconds. */
async function withBulk(source: { peerId: string }, options: NodeOptions = {}): Promise<ContentNode> {
  const getter = await node(options)
  await getter.fetcher.fetch(LARGE_DIGEST, { ...from(source), sizeBytes: LARGE.byteLength })
  await until(() => getter.bulk?.hasOpen(source.peerId) === true)
  return getter
}

async function seed(): Promise<ContentNode> {
  const source = await node()
  for (const bytes of [LARGE, BLOB]) await source.store.publish(bytes)
  return source
}

async function expectBlob({ store }: ContentNode): Promise<void> {
  expect(Buffer.compare((await store.contents(DIGEST)) ?? Buffer.of(), BLOB)).toBe(0)
}

/** Whoever fetched it by pieces was told its list. */
const hasList = ({ lists }: Store) => lists.get(DIGEST, BLOB.byteLength) !== undefined
const incoming = ({ directory }: Store) => readdirSync(join(directory, 'blobs', 'incoming'))

describe('a blob of a few pieces', () => {
  test('comes as a whole over an open bulk connection, asked for without its list', async () => {
    const source = await seed()
    const getter = await withBulk(source)
    const before = getter.fetcher.bulkBytes
    await getter.fetcher.fetch(DIGEST, from(source))
    await expectBlob(getter)
    expect(hasList(getter.store)).toBe(false)
    expect(getter.fetcher.bulkBytes - before).toBe(BLOB.byteLength)
    expect([...getter.store.blobs.networksOf(DIGEST)]).toEqual([OPEN_NETWORK_ID])
    expect(getter.store.blobs.stats.bytes).toBe(LARGE.byteLength + BLOB.byteLength)
    await until(() => incoming(getter.store).length === 0)
    // It can be had again, so it is brought to the disk later; whoever has it gives it on.
    expect(getter.store.index.unsynced()).toContainEqual(expect.objectContaining({ digest: DIGEST }))
    const third = await node()
    await third.fetcher.fetch(DIGEST, from(getter))
    await expectBlob(third)
  })

  test('has bulk connections opened for it where much waits behind it', async () => {
    const [source, little, much] = [await seed(), await node(), await node()]
    await little.fetcher.fetch(DIGEST, { ...from(source), moreBytes: 2 ** 20 })
    await much.fetcher.fetch(DIGEST, { ...from(source), moreBytes: 64 * 2 ** 20 })
    for (const getter of [little, much]) await expectBlob(getter)
    // On a busy machine not soon enough for this one.
    await until(() => much.bulk?.hasOpen(source.peerId) === true)
    expect(little.bulk?.hasOpen(source.peerId)).toBe(false)
  })

  test('waits for bulk connections once for all, where they are not to be had', async () => {
    const [source, getter] = [await node(), await node()]
    const blobs = Array.from({ length: 24 }, (_, at) => pattern(PIECE_BYTES + at, 100 + at))
    for (const bytes of blobs) await source.store.publish(bytes)
    const { peer, peerId: self, store } = getter
    await using fetcher = new Fetcher({
      blobs: store.blobs,
      streams: peer.streams,
      self,
      bulk: NEVER_OPEN,
      log: store.log,
    })
    const elapsedMs = stopwatch()
    for (const bytes of blobs)
      await fetcher.fetch(digestOf(bytes).digest, { ...from(source), sizeBytes: bytes.byteLength, moreBytes: 2 ** 30 })
    // A quarter of a second for each would be six.
    expect(elapsedMs()).toBeLessThan(5_500)
  })

  test('does not wait long for bulk connections that a firewall is in the way of', async () => {
    const [source, getter] = [await seed(), await node({ bulk: { hostOf: () => ELSEWHERE } })]
    await using firewall = await BulkProxy.start(source.bulkServer?.port ?? 0, () => Buffer.of())
    const elapsedMs = stopwatch()
    await getter.fetcher.fetch(DIGEST, { ...from(source), moreBytes: 64 * 2 ** 20 })
    await expectBlob(getter)
    expect(getter.fetcher.bulkBytes).toBe(0)
    // Less than the 5 s that a bulk connection may take to be opened.
    expect(elapsedMs()).toBeLessThan(4_800)
    await until(() => firewall.connections > 0)
  })

  test('can be opened while it comes, and is read when it is here', async () => {
    const source = await seed()
    const getter = await withBulk(source)
    const blob = await getter.fetcher.open(DIGEST, from(source))
    expect(Buffer.compare(Buffer.concat(await Array.fromAsync(blob.read(0, BLOB.byteLength, never))), BLOB)).toBe(0)
    await blob.close?.()
    expect(hasList(getter.store)).toBe(false)
  })

  test('is on the disk when it is fetched to be kept', async () => {
    const source = await seed()
    const getter = await withBulk(source)
    await getter.fetcher.fetch(DIGEST, { ...from(source), pin: 'test' })
    await expectBlob(getter)
    expect(getter.store.index.unsynced().map(({ digest }) => digest)).not.toContain(DIGEST)
  })

  test('comes by pieces where there is no bulk connection, its size is not known, or some of it is here', async () => {
    const source = await seed()
    const without = await node()
    await without.fetcher.fetch(DIGEST, from(source))
    const { sizeBytes: _, ...unknown } = from(source)
    const asked = await withBulk(source)
    await asked.fetcher.fetch(DIGEST, unknown)
    const resumed = await withBulk(source)
    resumed.store.blobs.keepPartial({ digest: DIGEST, network: OPEN_NETWORK_ID }, BLOB.byteLength)
    await resumed.fetcher.fetch(DIGEST, from(source))
    for (const getter of [without, asked, resumed]) {
      await expectBlob(getter)
      expect(hasList(getter.store)).toBe(true)
    }
  })

  test('comes by pieces where the peer says no to the whole, and the bulk connections stay', async () => {
    let asked = 0
    const get: PieceHolder['get'] = async (...request) =>
      isLarge(request[0]) || asked++ > 0 ? await both(BLOB).get(...request) : { error: 'absent' }
    const peer = await bulkPeer(known, both(BLOB), { ...both(BLOB), get })
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const getter = await withBulk(peer)
    await getter.fetcher.fetch(DIGEST, from(peer))
    await expectBlob(getter)
    expect(hasList(getter.store)).toBe(true)
    expect(asked).toBeGreaterThan(1)
    expect(getter.store.entries.filter(({ msg }) => msg === 'bulk.closed')).toEqual([])
    await until(() => incoming(getter.store).length === 0)
  })

  test('that is another one over the bulk connection is asked for by pieces, and nobody is blamed who gives it right then', async () => {
    const peer = await bulkPeer(known, both(BLOB), both(altered(BLOB, 6)))
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const getter = await withBulk(peer)
    await getter.fetcher.fetch(DIGEST, from(peer))
    await expectBlob(getter)
    expect(getter.faults).toEqual([])
    await until(() => incoming(getter.store).length === 0)
    expect(getter.store.entries).toContainEqual(expect.objectContaining({ msg: 'bulk.closed', why: 'wrong' }))
  })

  test("that is wrong by pieces, too, is its giver's fault", async () => {
    const lie = both(altered(BLOB, 2), digestOf(BLOB).hashes)
    const peer = await bulkPeer(known, lie, lie)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const getter = await withBulk(peer)
    await expect(getter.fetcher.fetch(DIGEST, from(peer))).rejects.toMatchObject({ code: 'corrupt' })
    expect(getter.faults).toMatchObject([{ peerId: peer.peerId, digest: DIGEST }])
    await until(() => incoming(getter.store).length === 0)
  })

  test('whose bulk connection breaks off in the middle comes over the stream', async () => {
    const source = await seed()
    let isCut = false
    await using proxy = await BulkProxy.start(source.bulkServer?.port ?? 0, (chunk) => (isCut ? 'cut' : chunk))
    const getter = await withBulk(source, { bulk: { hostOf: () => '127.0.0.2' } })
    isCut = true
    await getter.fetcher.fetch(DIGEST, from(source))
    await expectBlob(getter)
    expect(getter.faults).toEqual([])
    await until(() => incoming(getter.store).length === 0)
    expect(proxy.connections).toBe(2)
  })

  test('of a peer that gives a byte now and then on its bulk connections is not waited for', async () => {
    const get: PieceHolder['get'] = async (...request) =>
      isLarge(request[0]) ? await both(BLOB).get(...request) : { lengthBytes: BLOB.byteLength, chunks: dripping() }
    const peer = await bulkPeer(known, both(BLOB), { ...both(BLOB), get })
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const getter = await withBulk(peer, { bulk: { pieceMs: 1_500 } })
    await getter.fetcher.fetch(DIGEST, from(peer))
    await expectBlob(getter)
    expect(getter.store.entries).toContainEqual(
      expect.objectContaining({ msg: 'bulk.closed', reason: 'the peer is too slow' }),
    )
    expect(getter.faults).toEqual([])
    await until(() => incoming(getter.store).length === 0)
  })

  test('is not read from the pieces of a second peer while the first may still deliver it whole', async () => {
    const lied = Promise.withResolvers<void>()
    const get: PieceHolder['get'] = async (...request) => {
      if (!isLarge(request[0])) await lied.promise
      return await both(BLOB).get(...request)
    }
    await using first = await bulkPeer(known, both(BLOB), { ...both(BLOB), get })
    await using second = await Peer.start(known)
    const forged = liar(altered(BLOB, 0))
    await serve(second, {
      ...forged,
      get: (digest, index, ...rest) => {
        if (index === 0) return forged.get(digest, index, ...rest)
        lied.resolve()
        return new Promise(() => undefined)
      },
    })
    const getter = await withBulk(first)
    const source = await getter.fetcher.open(DIGEST, { ...from(first), sources: [first.peerId, second.peerId] })
    const read = Buffer.concat(await Array.fromAsync(source.read(0, BLOB.byteLength, never)))
    await source.close?.()
    expect(read.equals(BLOB)).toBe(true)
  })

  test('that nobody waits for any more leaves nothing behind', async () => {
    const asked = Promise.withResolvers<void>()
    const goOn = Promise.withResolvers<void>()
    const slow: PieceHolder['get'] = async (...request) => {
      if (!isLarge(request[0])) {
        asked.resolve()
        await goOn.promise
      }
      return await both(BLOB).get(...request)
    }
    const peer = await bulkPeer(known, both(BLOB), { ...both(BLOB), get: slow })
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const getter = await withBulk(peer)
    const leaving = new AbortController()
    const fetching = getter.fetcher.fetch(DIGEST, from(peer, leaving.signal))
    await asked.promise
    leaving.abort()
    await expect(fetching).rejects.toMatchObject({ code: 'cancelled' })
    goOn.resolve()
    // What comes for nobody is written and thrown away, before what comes for the next.
    await getter.fetcher.fetch(DIGEST, from(peer))
    await until(() => incoming(getter.store).length === 0)
    await expectBlob(getter)
    expect(getter.store.blobs.stats.bytes).toBe(LARGE.byteLength + BLOB.byteLength)
    expect(getter.store.blobs.excessBytes).toBe(LARGE.byteLength + BLOB.byteLength - 2 ** 30)
  })

  test("that cannot be written here is no peer's fault, and is told with its place", async () => {
    const source = await seed()
    const getter = await withBulk(source)
    const incoming = join(getter.store.directory, 'blobs', 'incoming')
    rmSync(incoming, { recursive: true })
    writeFileSync(incoming, '')
    await expect(getter.fetcher.fetch(DIGEST, from(source))).rejects.toMatchObject({
      code: 'failed',
      message: expect.stringContaining('cannot be written'),
    })
    expect(getter.faults).toEqual([])
  })

  test('evicts only once it has arrived', async () => {
    const [asked, goOn] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()]
    const slow: PieceHolder['get'] = async (...request) => {
      if (Buffer.from(request[0]).toString('hex') === DIGEST) {
        asked.resolve()
        await goOn.promise
      }
      return await both(BLOB).get(...request)
    }
    const peer = await bulkPeer(known, both(BLOB), { ...both(BLOB), get: slow })
    onTestFinished(() => peer[Symbol.asyncDispose]())
    const { fetcher, store } = await withBulk(peer, { quotaBytes: LARGE.byteLength })
    const fetching = fetcher.fetch(DIGEST, from(peer))
    await asked.promise
    expect(store.blobs.has(LARGE_DIGEST)).toBe(true)
    goOn.resolve()
    await fetching
    expect(store.blobs.stats.bytes).toBe(BLOB.byteLength)
  })

  test('that does not fit the quota is not asked for', async () => {
    const source = await seed()
    const getter = await withBulk(source, { quotaBytes: LARGE.byteLength + PIECE_BYTES })
    getter.store.blobs.pin(LARGE_DIGEST, 'test')
    const before = source.server.servedBytes
    await expect(getter.fetcher.fetch(DIGEST, from(source))).rejects.toMatchObject({ code: 'limit' })
    expect(source.server.servedBytes).toBe(before)
  })
})

/** A byte every tenth of a second, for as long as the bulk connection is open. */
async function* dripping(): AsyncGenerator<Uint8Array> {
  for (;;) {
    yield new Uint8Array(1)
    await delay(100)
  }
}

const isLarge = (digest: Uint8Array) => Buffer.from(digest).toString('hex') === LARGE_DIGEST

/** Has the large blob, and these bytes as the other one. */
function both(bytes: Uint8Array, hashes = digestOf(bytes).hashes): PieceHolder {
  const [large, other] = [liar(LARGE, LARGE_HASHES), liar(bytes, hashes)]
  return {
    have: (...request) => large.have(...request),
    hashes: (digest, ...rest) => (isLarge(digest) ? large : other).hashes(digest, ...rest),
    get: (digest, ...rest) => (isLarge(digest) ? large : other).get(digest, ...rest),
  }
}
