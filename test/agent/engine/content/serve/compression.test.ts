/** Pieces are compressed while the link is the limit, on streams and on bulk connections. */
import { zstdCompressSync } from 'node:zlib'
import { expect, onTestFinished, test } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { SlowLinks } from '../../../../../agent/engine/content/serve/slow-links.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { decompressPiece } from '../../../../../protocols/pieces/compression.ts'
import { answerPieces } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { seededBytes } from '../../../../support/seeded-bytes.ts'
import { bulkNode, bulkPeer } from '../bulk-peer.ts'
import { liar, serveRaw } from '../hostile.ts'
import { digestOf, never, Peer } from '../peers.ts'

const known = new Map()
/** One piece that does not compress, and then text that ends in the middle of a piece. */
const blobOf = (pieces) => Buffer.concat([seededBytes(PIECE_BYTES), Buffer.alloc(pieces * PIECE_BYTES - 99, 'a row\n')])

/** Yields each piece as one chunk. */
function holderOf(blob) {
  const get = async (_digest, from, count) => {
    const run = blob.subarray(from * PIECE_BYTES, (from + count) * PIECE_BYTES)
    const chunks = Array.from({ length: count }, (_, at) => run.subarray(at * PIECE_BYTES, (at + 1) * PIECE_BYTES))
    return { lengthBytes: run.byteLength, chunks }
  }
  return { ...liar(blob), get }
}

/** Answers as if the link were slow for three runs in four, and counts the bytes of pieces on the wire. */
function answerSlowly(frames, blob, sent) {
  const writeBytes = (bytes, signal) => {
    sent.bytes += bytes.byteLength
    return frames.writeBytes(bytes, signal)
  }
  const [read, write, turn] = [frames.read, frames.write, frames.turn].map((method) => method.bind(frames))
  const isSlow = () => ++sent.runs % 4 !== 0
  return answerPieces({ read, write, turn, writeBytes, isSlow }, holderOf(blob), never, () => undefined)
}

async function fetchFrom({ peerId }, blob, options = {}) {
  const node = await bulkNode(known)
  const { digest } = digestOf(blob)
  const terms = { network: OPEN_NETWORK_ID, sources: [peerId], sizeBytes: blob.byteLength, signal: never }
  await node.fetcher.fetch(digest, { ...terms, ...options })
  expect(blob.equals(await node.store.contents(digest))).toBe(true)
  expect(node.faults).toEqual([])
  return node
}

test.each([
  ['a small blob', Buffer.alloc(100_000, 'a row\n')],
  ['a large blob', blobOf(40)],
])('%s arrives compressed on a stream', async (_, blob) => {
  const peer = await Peer.start(known)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  const sent = { bytes: 0, runs: 0 }
  await serveRaw(peer, (stream) => answerSlowly(new Frames(stream), blob, sent).catch((error) => stream.abort(error)))
  await fetchFrom(peer, blob)
  expect(sent.bytes).toBeLessThan(0.7 * blob.byteLength)
})

test('a blob arrives compressed on bulk connections', async () => {
  const [blob, sent] = [blobOf(100), { bytes: 0, runs: 0 }]
  await using peer = await bulkPeer(known, holderOf(blob), (frames) => answerSlowly(frames, blob, sent))
  const { fetcher } = await fetchFrom(peer, blob)
  expect(sent.bytes).toBeGreaterThan(0)
  expect(sent.bytes).toBeLessThan(0.7 * fetcher.bulkBytes)
})

test('a piece that unpacks to another length, or is no zstd, is refused', () => {
  for (const payload of [zstdCompressSync(Buffer.alloc(999)), zstdCompressSync(Buffer.alloc(2 ** 24)), Buffer.of(1)])
    expect(() => decompressPiece(payload, 1_000)).toThrow(expect.objectContaining({ code: 'malformed' }))
})

test('a link is slow while pieces wait for it, and concurrent writes wait only once', async () => {
  let idleMs = 0
  const links = new SlowLinks(() => idleMs)
  const send = async (streams, waitMs) => {
    const drained = Promise.withResolvers()
    const writes = Array.from({ length: streams }, () => links.measure('nas', PIECE_BYTES, () => drained.promise))
    idleMs += waitMs
    drained.resolve()
    await Promise.all(writes)
    return links.isSlow('nas')
  }
  expect([await send(12, 60), await send(1, 5), await send(1, 50), links.isSlow('pi')]).toEqual([
    false,
    false,
    true,
    false,
  ])
  expect([await send(1, 60_000), await send(12, 1), await send(12, 1)]).toEqual([true, true, false])
})
