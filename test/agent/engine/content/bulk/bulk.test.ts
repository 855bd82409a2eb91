/** Large blobs over bulk connections, between real nodes of libp2p: that they are used, and that whatever goes wrong on one costs nothing but time. */
import { openSync, writeSync } from 'node:fs'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { describe, expect, onTestFinished, test } from 'vitest'
import type { BulkFrames } from '../../../../../agent/engine/content/bulk/frames.ts'
import type { BulkServer } from '../../../../../agent/engine/content/bulk/server.ts'
import { Fetcher } from '../../../../../agent/engine/content/fetch/fetcher.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { Uploads } from '../../../../../agent/engine/content/serve/uploads.ts'
import { encodeCbor } from '../../../../../protocols/cbor.ts'
import { decodeRequest } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES, rangeBytes } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { needs } from '../../../../support/needs.ts'
import { bulkNode, bulkPeer, type Holders, NEVER_OPEN } from '../bulk-peer.ts'
import { BulkProxy, certificateServer, ELSEWHERE } from '../bulk-proxy.ts'
import { altered, liar } from '../hostile.ts'
import { ContentNode, digestOf, type NodeOptions, never, until } from '../peers.ts'

/** Bulk connections are for what has 64 pieces at least. */
const COUNT = 72

const BLOB = pattern(COUNT * PIECE_BYTES - 777)
const { digest: DIGEST } = digestOf(BLOB)
const known = new Map()

const node = (options?: NodeOptions): Promise<ContentNode> => bulkNode(known, options)

async function seed(options: NodeOptions = {}): Promise<ContentNode & { bulkServer: BulkServer }> {
  const made = await node(options)
  await made.store.publish(BLOB)
  return made as ContentNode & { bulkServer: BulkServer }
}

/** One that gives little until it does so over bulk connections: else all is here before they are open. */
async function bulkSeed(options: NodeOptions = {}): Promise<ContentNode & { bulkServer: BulkServer }> {
  const uploads = new Uploads({ rateBytes: 2 ** 20 })
  const made = await seed({ uploads, ...options })
  void until(() => made.bulkServer.size > 0).then(() => uploads.setRate(undefined))
  return made
}

const from = (...sources: string[]) => ({ network: OPEN_NETWORK_ID, sources, signal: never })

async function expectBlob(holder: ContentNode): Promise<void> {
  expect(Buffer.compare((await holder.store.contents(DIGEST)) ?? Buffer.of(), BLOB)).toBe(0)
}

function logged({ store }: ContentNode, msg: string) {
  return store.entries.filter((entry) => entry.msg === msg)
}

/** With whatever is between it and the source's bulk connections. */
async function fetchedBy(getter: ContentNode, ...sources: string[]): Promise<void> {
  await getter.fetcher.fetch(DIGEST, from(...sources))
  await expectBlob(getter)
  expect(getter.faults).toEqual([])
}

describe('bulk connections', () => {
  test('carry a large blob, and are counted on both sides; none is opened for a small one', async () => {
    const [source, getter] = [await bulkSeed(), await node()]
    const small = await source.store.publish(BLOB.subarray(0, 100_000), OPEN_NETWORK_ID, 'small')
    await getter.fetcher.fetch(small.digest, from(source.peerId))
    expect(getter.bulk?.threads).toBe(0)
    await fetchedBy(getter, source.peerId)
    expect(getter.fetcher.bulkBytes).toBeGreaterThan(BLOB.byteLength / 2)
    expect(source.bulkServer.sentBytes).toBeGreaterThanOrEqual(getter.fetcher.bulkBytes)
    expect(source.server.servedBytes).toBeGreaterThanOrEqual(BLOB.byteLength)
    expect(getter.fetcher.fetchedBytes).toBe(100_000 + BLOB.byteLength)
  })

  test('are used again for the next blob', async () => {
    const [source, getter] = [await bulkSeed(), await node()]
    const other = await source.store.publish(pattern(COUNT * PIECE_BYTES, 5), OPEN_NETWORK_ID, 'other')
    await fetchedBy(getter, source.peerId)
    await getter.fetcher.fetch(other.digest, from(source.peerId))
    expect(logged(getter, 'bulk.opened')).toHaveLength(1)
    expect(logged(source, 'bulk.accepted')).toHaveLength(2)
  })

  test('to one address range of the open network leave room for others', async () => {
    const sources = await Promise.all(Array.from({ length: 5 }, () => seed()))
    const { bulk } = await node()
    const want = { network: OPEN_NETWORK_ID, digest: DIGEST, bytes: BLOB.byteLength }
    await Promise.all(sources.map(async ({ peerId }) => await bulk?.open({ ...want, peerId })))
    expect(sources.map(({ peerId }) => bulk?.hasOpen(peerId))).toEqual([true, true, true, true, false])
  })

  test('go between those who fetch at once, too', async () => {
    const uploads = new Uploads({ rateBytes: 8 * 2 ** 20 })
    const [source, one, other] = [await seed({ uploads }), await node(), await node()]
    await Promise.all([
      one.fetcher.fetch(DIGEST, from(source.peerId, other.peerId)),
      other.fetcher.fetch(DIGEST, from(source.peerId, one.peerId)),
    ])
    await expectBlob(one)
    await expectBlob(other)
    expect((one.bulkServer?.sentBytes ?? 0) + (other.bulkServer?.sentBytes ?? 0)).toBeGreaterThan(0)
    expect(source.server.servedBytes).toBeLessThan(1.7 * BLOB.byteLength)
  })

  test('end at the first wrong piece, even of the only source, since it could overwrite a good one', async () => {
    await using peer = await bulkPeer(known, liar(BLOB), liar(new Uint8Array(BLOB.byteLength)))
    const getter = await node()
    await fetchedBy(getter, peer.peerId)
    expect(JSON.stringify(getter.store.entries)).toContain('does not match its advertised hash')
    expect(getter.fetcher.bulkBytes).toBe(0)
  })

  test('keep to the upload rate', async () => {
    const rateBytes = 16 * 2 ** 20
    const [source, getter] = [await seed({ uploads: new Uploads({ rateBytes }) }), await node()]
    const startedMs = performance.now()
    await fetchedBy(getter, source.peerId)
    expect(getter.fetcher.bulkBytes).toBeGreaterThan(0)
    // A quarter of a second is given in advance.
    expect(performance.now() - startedMs).toBeGreaterThan((BLOB.byteLength / rateBytes - 0.3) * 1_000)
  })
})

describe('goes on over the stream', () => {
  test('when the port cannot be reached, which is not tried again soon', async () => {
    const [source, getter] = [await seed(), await node({ bulk: { hostOf: () => '127.0.0.3' } })]
    const other = await source.store.publish(pattern(COUNT * PIECE_BYTES, 6), OPEN_NETWORK_ID, 'other')
    await fetchedBy(getter, source.peerId)
    await getter.fetcher.fetch(other.digest, from(source.peerId))
    expect(getter.fetcher.bulkBytes).toBe(0)
    expect(logged(getter, 'bulk.closed').length).toBeLessThanOrEqual(2)
  })

  test('when the source gives no bulk connections', async () => {
    const source = await ContentNode.start(known)
    onTestFinished(() => source[Symbol.asyncDispose]())
    await source.store.publish(BLOB)
    const getter = await node()
    await fetchedBy(getter, source.peerId)
    expect(getter.fetcher.bulkBytes).toBe(0)
  })

  test('while bulk connections are still being opened, and does not wait for that', async () => {
    const [source, getter] = [await seed(), await node()]
    const { blobs, log } = getter.store
    await using fetcher = new Fetcher({
      blobs,
      streams: getter.peer.streams,
      self: getter.peerId,
      bulk: NEVER_OPEN,
      log,
    })
    await fetcher.fetch(DIGEST, from(source.peerId))
    await expectBlob(getter)
  })

  test('when another answers in the place of the source, with a certificate', needs('openssl'), async () => {
    const [source, getter] = [await seed(), await node({ bulk: { hostOf: () => ELSEWHERE } })]
    await using rogue = await certificateServer(source.bulkServer.port)
    await fetchedBy(getter, source.peerId)
    expect(rogue.handshakes()).toBeGreaterThan(0)
    expect(getter.fetcher.bulkBytes).toBe(0)
    expect(logged(getter, 'bulk.opened')).toEqual([])
  })

  test('when a bit is flipped on the wire', async () => {
    const [source, getter] = [await bulkSeed(), await node({ bulk: { hostOf: () => ELSEWHERE } })]
    let flipped = 0
    await using _ = await BulkProxy.start(source.bulkServer.port, (chunk, passedBytes) => {
      if (passedBytes < 2 ** 20) return chunk
      if (flipped++ === 0) chunk[chunk.byteLength >> 1] = (chunk[chunk.byteLength >> 1] ?? 0) ^ 0x04
      return chunk
    })
    await fetchedBy(getter, source.peerId)
    expect(flipped).toBeGreaterThan(0)
    expect(getter.fetcher.bulkBytes).toBeGreaterThan(0)
    expect(logged(getter, 'bulk.closed')).toContainEqual(expect.objectContaining({ why: 'lost' }))
  })

  test('when bulk connections break off in the middle, keeping what came', async () => {
    const [source, getter] = [await bulkSeed(), await node({ bulk: { hostOf: () => ELSEWHERE } })]
    await using proxy = await BulkProxy.start(source.bulkServer.port, (chunk, passedBytes) =>
      passedBytes > 3 * 2 ** 20 ? 'cut' : chunk,
    )
    await fetchedBy(getter, source.peerId)
    expect(proxy.connections).toBe(2)
    expect(getter.fetcher.bulkBytes).toBeGreaterThan(2 ** 20)
    expect(getter.fetcher.bulkBytes).toBeLessThan(BLOB.byteLength)
    // Nothing of it came twice.
    expect(getter.fetcher.fetchedBytes).toBe(BLOB.byteLength)
  })
})

describe('a wrong piece on a bulk connection', () => {
  const two = async (...holders: Holders) => {
    const peer = await bulkPeer(known, ...holders)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    return peer
  }
  const truth = liar(BLOB)
  const lie = liar(altered(BLOB, COUNT - 1), digestOf(BLOB).hashes)

  test('is told from an answer of a later version, which is understood', async () => {
    const newer = async (frames: BulkFrames) => {
      for (let bytes = await frames.read(never); bytes; bytes = await frames.read(never)) {
        const request = decodeRequest(bytes)
        if (request === 'unknown' || request.op !== 'get') return
        const { from, count } = request
        const pieces = BLOB.subarray(from * PIECE_BYTES, (from + count) * PIECE_BYTES)
        await frames.write(encodeCbor({ lengthBytes: pieces.byteLength, color: 'blue' }), never)
        await frames.writeBytes(pieces, never)
      }
    }
    const [peer, getter] = [await two(truth, newer), await node()]
    await fetchedBy(getter, peer.peerId)
    expect(getter.fetcher.bulkBytes).toBeGreaterThan(0)
    expect(logged(getter, 'bulk.closed')).toEqual([])
  })

  test('is not waited for when it comes in tiny TLS records', async () => {
    const crumbs = async (frames: BulkFrames) => {
      const request = decodeRequest((await frames.read(never)) ?? new Uint8Array())
      if (request === 'unknown' || request.op !== 'get') return
      await frames.write(encodeCbor({ lengthBytes: rangeBytes(BLOB.byteLength, request.from, request.count) }), never)
      // Each turn of the event loop makes one record.
      for (;;) await Promise.all([frames.writeBytes(Uint8Array.of(0), never), nextTurn()])
    }
    const [peer, getter] = [await two(truth, crumbs), await node()]
    await fetchedBy(getter, peer.peerId)
    const reason = expect.stringContaining('too many TLS records')
    expect(logged(getter, 'bulk.closed')).toContainEqual(expect.objectContaining({ reason }))
  })

  test('is asked for on the stream, and where it is right there nobody is blamed', async () => {
    // Every piece is wrong there, since the stream may get any one of them.
    const allWrong = liar(Buffer.alloc(BLOB.byteLength), digestOf(BLOB).hashes)
    const [peer, getter] = [await two(truth, allWrong), await node()]
    await fetchedBy(getter, peer.peerId)
    expect(logged(getter, 'bulk.closed')).toContainEqual(expect.objectContaining({ why: 'wrong' }))
  })

  test('is a lie when it is wrong on the stream, too', async () => {
    const [peer, getter, honest] = [await two(lie, lie), await node(), await seed()]
    await expect(getter.fetcher.fetch(DIGEST, from(peer.peerId))).rejects.toMatchObject({ code: 'corrupt' })
    expect(getter.faults).toMatchObject([{ peerId: peer.peerId }])
    await getter.fetcher.fetch(DIGEST, from(honest.peerId))
    await expectBlob(getter)
  })

  test('of a disk that went bad is found out by its owner, who is not blamed', async () => {
    const [rotten, sound, getter] = [await seed(), await seed(), await node()]
    writeSync(openSync(rotten.store.blobs.pathOf(DIGEST), 'r+'), Buffer.of(99), 0, 1, 70 * PIECE_BYTES + 5)
    await getter.fetcher.fetch(DIGEST, from(rotten.peerId, sound.peerId))
    await expectBlob(getter)
    expect(getter.faults).toEqual([])
  })
})

describe('a peer that is cut off', () => {
  const limits = { comebackMs: 500 }

  test('has no bulk connection any more at once, on either side', async () => {
    let isAllowed = true
    const uploads = new Uploads({ rateBytes: 4 * 2 ** 20 })
    const [source, getter] = [await seed({ uploads, mayFetch: () => isAllowed }), await node({ limits })]
    const fetching = getter.fetcher.fetch(DIGEST, from(source.peerId))
    fetching.catch(() => undefined)
    await until(() => source.bulkServer.size === 2 && getter.fetcher.bulkBytes > 0)
    isAllowed = false
    for (const connection of source.peer.node.getConnections()) connection.abort(new Error('revoked'))
    await until(() => source.bulkServer.size === 0 && logged(getter, 'bulk.closed').length === 2)
    await expect(fetching).rejects.toMatchObject({ code: 'not-found' })
    expect(getter.fetcher.bulkBytes).toBeLessThan(BLOB.byteLength)
  })

  test('gets nothing more on a bulk connection of what it may not fetch any more', async () => {
    let isAllowed = true
    const uploads = new Uploads({ rateBytes: 4 * 2 ** 20 })
    const [source, getter] = [await seed({ uploads, mayFetch: () => isAllowed }), await node({ limits })]
    const fetching = getter.fetcher.fetch(DIGEST, from(source.peerId))
    fetching.catch(() => undefined)
    await until(() => getter.fetcher.bulkBytes > 0)
    isAllowed = false
    await expect(fetching).rejects.toMatchObject({ code: 'not-found' })
    expect(getter.fetcher.bulkBytes).toBeLessThan(BLOB.byteLength)
  })
})
