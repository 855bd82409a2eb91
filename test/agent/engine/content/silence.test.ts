/** Peers that take a question and do not answer it: others are asked soon, they themselves when nobody else is left. */
import { setTimeout as delay } from 'node:timers/promises'
import { expect, onTestFinished, test } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import type { PieceHolder } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../protocols/pieces/pattern.ts'
import { stopwatch } from '../../../support/waiting.ts'
import { liar, serve } from './hostile.ts'
import { ContentNode, digestOf, never, Peer, until } from './peers.ts'

/** An honest peer answers well within the first also where the machine has much else to do. */
const LIMITS = { hasteMs: 1_500, pieceMs: 40_000, openMs: 40_000, listMsPerGib: 0 }
const BLOBS = [1, 2, 3].map((seed) => pattern(3 * PIECE_BYTES, seed))
const DIGESTS = BLOBS.map((bytes) => digestOf(bytes).digest)

async function network(limits = LIMITS) {
  const known = new Map()
  const node = await ContentNode.start(known, { limits })
  const honest = await ContentNode.start(known)
  const peer = await Peer.start(known)
  onTestFinished(async () => {
    for (const one of [node, honest, peer]) await one[Symbol.asyncDispose]()
  })
  for (const bytes of BLOBS) await honest.store.publish(bytes)
  return { node, honest, peer }
}

test('who says nothing gives way to the next soon, and is not asked first again', async () => {
  const { node, honest, peer } = await network()
  let asked = 0
  const wait = () => {
    asked++
    return new Promise<never>(() => undefined)
  }
  await serve(peer, { have: wait, hashes: wait, get: wait })
  // Otherwise the silent one is asked again, as it should be, whenever the honest one is slow on a busy machine.
  const sources = Object.assign([peer.peerId, honest.peerId], { isTrusted: (one: string) => one === honest.peerId })
  const elapsedMs = stopwatch()
  for (const digest of DIGESTS) await node.fetcher.fetch(digest, { network: OPEN_NETWORK_ID, sources, signal: never })
  expect(elapsedMs()).toBeLessThan(LIMITS.pieceMs)
  expect(asked).toBe(1)
  expect(node.faults).toEqual([])
})

test('a peer that lacked a small blob still helps with a large one', async () => {
  const { node, honest, peer } = await network({ ...LIMITS, hasteMs: LIMITS.pieceMs })
  const terms = { network: OPEN_NETWORK_ID, signal: never }
  const lacking = node.fetcher.fetch(digestOf(pattern(100, 4)).digest, { ...terms, sources: [honest.peerId] })
  await expect(lacking).rejects.toMatchObject({ code: 'not-found' })

  const large = pattern(20 * PIECE_BYTES, 5)
  await honest.store.publish(large)
  const holder = liar(large)
  await serve(peer, {
    ...holder,
    get: (...asked) => (asked[1] === 0 ? holder.get(...asked) : new Promise(() => undefined)),
  })
  const elapsedMs = stopwatch()
  await node.fetcher.fetch(digestOf(large).digest, { ...terms, sources: [honest.peerId, peer.peerId] })
  expect(elapsedMs()).toBeLessThan(LIMITS.pieceMs / 2)
})

test('who is slow, and the only one, is waited for', async () => {
  const { node, peer } = await network()
  const [bytes = new Uint8Array(), digest = ''] = [BLOBS[0], DIGESTS[0]]
  const honest = liar(bytes)
  const slow: PieceHolder = {
    ...honest,
    hashes: async (...request) => {
      await delay(2 * LIMITS.hasteMs)
      return await honest.hashes(...request)
    },
  }
  await serve(peer, slow)
  await node.fetcher.fetch(digest, { network: OPEN_NETWORK_ID, sources: [peer.peerId], signal: never })
  expect(Buffer.compare((await node.store.contents(digest)) ?? Buffer.of(), bytes)).toBe(0)
})

test.each([
  ['at once', 0],
  ['after a while, in vain', 200],
])(
  'who is waited for gives way to a source that comes up meanwhile, where the search for others ended %s',

  async (_when, searchMs) => {
    const { node, honest, peer } = await network()
    const [digest = ''] = DIGESTS
    let asked = 0
    const wait = () => {
      asked++
      return new Promise<never>(() => undefined)
    }
    await serve(peer, { have: wait, hashes: wait, get: wait })
    let isSearched = false
    async function* sources() {
      yield peer.peerId
      await delay(searchMs)
      isSearched = true
    }
    const first = node.fetcher.fetch(digest, { network: OPEN_NETWORK_ID, sources: sources(), signal: never })
    // The second time is the patient one.
    await until(() => asked === 2 && isSearched)
    const elapsedMs = stopwatch()
    await node.fetcher.fetch(digest, { network: OPEN_NETWORK_ID, sources: [peer.peerId, honest.peerId], signal: never })
    await first
    expect(elapsedMs()).toBeLessThan(LIMITS.pieceMs / 2)
  },
)

test('who is slow is not kept waiting for a search that takes long', async () => {
  const { node, peer } = await network()
  const [bytes = new Uint8Array(), digest = ''] = [BLOBS[0], DIGESTS[0]]
  const honest = liar(bytes)
  let isSlow = true
  const slow: PieceHolder = {
    ...honest,
    hashes: async (...request) => {
      if (isSlow) await delay(2 * LIMITS.hasteMs)
      isSlow = false
      return await honest.hashes(...request)
    },
  }
  await serve(peer, slow)
  const searching = Promise.withResolvers<void>()
  async function* sources() {
    yield peer.peerId
    await searching.promise
  }
  await node.fetcher.fetch(digest, { network: OPEN_NETWORK_ID, sources: sources(), signal: never })
  searching.resolve()
})

test('the only source gets much longer to list a blob of known size', async () => {
  const [bytes = new Uint8Array(), digest = ''] = [BLOBS[0], DIGESTS[0]]
  const listMs = 1_000
  const listMsPerGib = (listMs * 2 ** 30) / bytes.byteLength
  const { node, peer } = await network({ ...LIMITS, hasteMs: 100, pieceMs: 1_500, listMsPerGib })
  const honest = liar(bytes)
  await serve(peer, {
    ...honest,
    hashes: async (...request) => {
      await delay(3 * listMs)
      return await honest.hashes(...request)
    },
  })
  const options = { network: OPEN_NETWORK_ID, sources: [peer.peerId], sizeBytes: bytes.byteLength, signal: never }
  await node.fetcher.fetch(digest, options)
  expect(node.store.blobs.has(digest)).toBe(true)
})
