/** Blobs as differences from a base, between real nodes of libp2p; and what happens when that goes wrong. */
import { expect, onTestFinished, test } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { segmentsOf } from '../../../../../protocols/pieces/delta.ts'
import { seededBytes } from '../../../../support/seeded-bytes.ts'
import { bulkNode } from '../bulk-peer.ts'
import { altered, liar, serve } from '../hostile.ts'
import { digestOf, never, Peer } from '../peers.ts'

const HOME = 'ab'.repeat(32)
const OLD = seededBytes(1_000_000)
const NEW = Buffer.concat([Buffer.from('new'), OLD])
const known = new Map()

async function holder(network = HOME, options = {}) {
  const node = await bulkNode(known, options)
  await node.store.blobs.write(undefined, [NEW], never, { network })
  return node
}

/** Honest, except for its differences. */
async function peerWith(delta) {
  const peer = await Peer.start(known)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  await serve(peer, { ...liar(NEW), ...(delta && { delta }) })
  return peer
}

/** Fetches the new blob on a node that has the old one, and returns that node. */
async function fetchFrom(sources, { network = HOME, ...options } = {}) {
  const node = await bulkNode(known, options)
  const { blobs } = node.store
  const { digest } = await blobs.write(undefined, [OLD], never, { network })
  const terms = { network, sizeBytes: NEW.byteLength, signal: never, base: () => blobs.open(digest) }
  await node.fetcher.fetch(digestOf(NEW).digest, { ...terms, sources: sources.map(({ peerId }) => peerId) })
  expect(NEW.equals(await node.store.contents(digestOf(NEW).digest))).toBe(true)
  return node
}

test('a member sends the difference, and a stranger the whole blob', async () => {
  expect((await fetchFrom([await holder()])).fetcher.fetchedBytes).toBeLessThan(5_000)
  const open = await fetchFrom([await holder(OPEN_NETWORK_ID)], { network: OPEN_NETWORK_ID })
  expect(open.fetcher.fetchedBytes).toBe(NEW.byteLength)
})

test('a peer without the right gets no difference', async () => {
  const closed = await holder(HOME, { mayFetch: () => false })
  await expect(fetchFrom([closed])).rejects.toMatchObject({ code: 'not-found' })
  expect(closed.server.servedBytes).toBe(0)
})

test('a peer that knows no differences sends the whole blob', async () => {
  expect((await fetchFrom([await peerWith(undefined)])).fetcher.fetchedBytes).toBe(NEW.byteLength)
})

test('a difference with a wrong result blames nobody', async () => {
  const wrong = await peerWith(
    async ({ bits }) =>
      async function* (checksums) {
        for await (const { sizeBytes, encoded } of segmentsOf([altered(NEW, 1)], bits, checksums))
          yield { sizeBytes, lengthBytes: encoded.byteLength, chunks: [encoded] }
      },
  )
  expect((await fetchFrom([wrong])).faults).toEqual([])
})

test.each([
  ['too long', { sizeBytes: NEW.byteLength, lengthBytes: 2 ** 30, chunks: [] }],
  ['too short', { sizeBytes: 1, lengthBytes: 1, chunks: [] }],
  ['no zstd', { sizeBytes: NEW.byteLength, lengthBytes: 3, chunks: [Buffer.from('abc')] }],
])('a segment that is %s is a fault, and the next source is asked', async (_, segment) => {
  const hostile = await peerWith(async () => () => [segment])
  const { faults } = await fetchFrom([hostile, await holder()])
  expect(faults.map(({ peerId }) => peerId)).toEqual([hostile.peerId])
})

test('a peer that falls silent gives way to the next', async () => {
  const silent = await peerWith(() => new Promise(() => undefined))
  const { fetcher } = await fetchFrom([silent, await holder()], { limits: { hasteMs: 200 } })
  expect(fetcher.fetchedBytes).toBeLessThan(5_000)
})

test('a base that takes the room of the blob is evicted for it', async () => {
  const { store } = await fetchFrom([await holder()], { quotaBytes: 1_500_000 })
  expect(store.blobs.stats.bytes).toBe(NEW.byteLength)
})
