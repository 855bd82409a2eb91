/** Whatever strangers do with what this node asks of them, it can still fetch and keep the content of closed networks. */
import { describe, expect, onTestFinished, test } from 'vitest'
import type { FetchOptions } from '../../../../agent/engine/content/content.ts'
import { PassThrough } from '../../../../agent/engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { markWithoutRights } from '../../../../agent/engine/content/store/holds.ts'
import type { PieceHolder } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../protocols/pieces/pattern.ts'
import { soon } from '../../../support/waiting.ts'
import { until as honestUntil, liar, serve, serveRaw } from './hostile.ts'
import { ContentNode, digestOf, type NodeOptions, never, Peer, Store, until } from './peers.ts'

const HOME = '11'.repeat(32)
const BLOB = pattern(2 * PIECE_BYTES)
const DIGEST = digestOf(BLOB).digest
const PATIENT = { limits: { hasteMs: 600_000, pieceMs: 600_000 } }
const known = new Map()

async function node(options: NodeOptions = {}): Promise<ContentNode> {
  const started = await ContentNode.start(known, options)
  onTestFinished(() => started[Symbol.asyncDispose]())
  return started
}

/** Takes requests and never answers. */
async function silent() {
  const peer = await Peer.start(known)
  const stranger = { peerId: peer.peerId, streams: 0 }
  await serveRaw(peer, async () => void stranger.streams++)
  onTestFinished(() => peer[Symbol.asyncDispose]())
  return stranger
}

/** The options that fetch BLOB from a member. */
async function fromMember() {
  const member = await node()
  await member.store.publish(BLOB, HOME)
  return { network: HOME, sources: [member.peerId], signal: soon() }
}

function fromStranger({ peerId }: { peerId: string }) {
  const stopping = new AbortController()
  onTestFinished(() => stopping.abort())
  return { network: OPEN_NETWORK_ID, sources: [peerId], signal: stopping.signal }
}

const decoy = (nth: number) => digestOf(pattern(10, nth)).digest

test('a member’s blob is fetched while strangers hold every download', async () => {
  const here = await node(PATIENT)
  const strangers = await Promise.all([silent(), silent(), silent(), silent()])
  for (const [at, stranger] of strangers.entries())
    for (let nth = 0; nth < 13; nth++)
      here.fetcher.fetch(decoy(at * 13 + nth), fromStranger(stranger)).catch(() => undefined)
  await until(() => strangers.reduce((sum, { streams }) => sum + streams, 0) === 36)
  await here.fetcher.fetch(DIGEST, await fromMember())
  expect(here.store.blobs.has(DIGEST)).toBe(true)
})

test('a member’s blob is passed through while a stranger holds every transfer', async () => {
  const [here, stranger] = await Promise.all([node(), silent()])
  await using passThrough = new PassThrough({ streams: here.peer.streams, log: here.store.log })
  for (let nth = 0; nth < 9; nth++) passThrough.open(decoy(nth), fromStranger(stranger)).catch(() => undefined)
  await until(() => stranger.streams === 8)
  const source = await passThrough.open(DIGEST, await fromMember())
  expect(source.sizeBytes).toBe(BLOB.byteLength)
  await source.close?.()
})

test('a stranger’s decoy does not delay a blob that is requested in the open network', async () => {
  const [here, publisher, stranger] = await Promise.all([node(PATIENT), node(), silent()])
  await publisher.store.publish(BLOB)
  const claimed = here.fetcher.fetch(DIGEST, { ...fromStranger(stranger), isUnrequested: true })
  await until(() => stranger.streams === 1)
  await here.fetcher.fetch(DIGEST, fromStranger(publisher))
  await claimed
})

test.each(['fetch', 'open'] as const)('a requested %s from a stranger does not delay a member’s blob', async (way) => {
  const [here, stranger] = await Promise.all([node(PATIENT), silent()])
  const claimed = here.fetcher[way](DIGEST, fromStranger(stranger))
  await until(() => stranger.streams === 1)
  await here.fetcher.fetch(DIGEST, await fromMember())
  await (await claimed)?.close?.()
})

test('a stranger who claims a member’s blob does not delay it', async () => {
  const [here, stranger] = await Promise.all([node(PATIENT), silent()])
  const claimed = here.fetcher.fetch(DIGEST, { ...fromStranger(stranger), isUnrequested: true })
  await until(() => stranger.streams === 1)
  await here.fetcher.fetch(DIGEST, await fromMember())
  await claimed
})

test.each([
  { way: 'in pieces', bytes: pattern(2 * PIECE_BYTES, 1), size: {} },
  { way: 'whole', bytes: pattern(1_000, 1), size: { sizeBytes: 1_000 } },
])('a stranger’s blob that comes $way evicts a member’s only if it was requested', async ({ bytes, size }) => {
  const [here, stranger] = await Promise.all([node({ quotaBytes: BLOB.byteLength }), node()])
  await here.store.blobs.write(DIGEST, [BLOB], never, { network: HOME })
  const { digest } = await stranger.store.publish(bytes)
  const options = { ...fromStranger(stranger), ...size }
  await expect(here.fetcher.fetch(digest, { ...options, isUnrequested: true })).rejects.toMatchObject({ code: 'limit' })
  expect(here.store.blobs.has(DIGEST)).toBe(true)
  await here.fetcher.fetch(digest, options)
  expect(here.store.blobs.has(DIGEST)).toBe(false)
})

describe('a size that a peer only states', () => {
  const QUOTA_BYTES = 40 * PIECE_BYTES
  const SMALL = pattern(100, 2)
  const WANTED = digestOf(SMALL).digest
  const absent: PieceHolder['get'] = async () => ({ error: 'absent' })
  const hanging: PieceHolder['get'] = () => new Promise(() => undefined)

  /** States `sizeBytes` for every blob, and answers `gets` requests for pieces before it does `next`. */
  async function stating(sizeBytes: number, next: PieceHolder['get'], gets = 0): Promise<Peer> {
    const peer = await Peer.start(known)
    onTestFinished(() => peer[Symbol.asyncDispose]())
    await serve(peer, honestUntil(gets, liar(pattern(sizeBytes, 3)), next))
    return peer
  }

  test.each([QUOTA_BYTES, QUOTA_BYTES + 1])('evicts nothing and spoils no fetch: %i bytes', async (sizeBytes) => {
    const [here, honest] = await Promise.all([node({ quotaBytes: QUOTA_BYTES }), node()])
    await here.store.blobs.write(DIGEST, [BLOB], never, { network: HOME })
    await honest.store.publish(SMALL)
    const sources = [(await stating(sizeBytes, absent)).peerId, honest.peerId]
    await here.fetcher.fetch(WANTED, { network: OPEN_NETWORK_ID, sources, signal: soon() })
    expect(here.store.blobs.stats.bytes).toBe(BLOB.byteLength + SMALL.byteLength)
  })

  test.each([HOME, OPEN_NETWORK_ID])('by a stranger keeps no room from a fetch in %s', async (network) => {
    const [here, honest] = await Promise.all([node({ quotaBytes: QUOTA_BYTES, ...PATIENT }), node()])
    const stranger = await stating(QUOTA_BYTES, hanging)
    await using _waiting = await opened(here, { ...fromStranger(stranger), sizeBytes: QUOTA_BYTES })
    await honest.store.publish(BLOB, network)
    await here.fetcher.fetch(DIGEST, { network, sources: [honest.peerId], signal: soon() })
    expect(here.store.blobs.has(DIGEST)).toBe(true)
  })

  test('counts only as far as pieces have arrived, also after a restart', async () => {
    const here = await node({ quotaBytes: QUOTA_BYTES, limits: { comebackMs: 0 } })
    await here.store.blobs.write(DIGEST, [BLOB], never, { network: HOME })
    const stranger = await stating(QUOTA_BYTES, absent, 1)
    await expect(here.fetcher.fetch(WANTED, fromStranger(stranger))).rejects.toMatchObject({ code: 'not-found' })
    const { fetchedBytes } = here.fetcher
    expect(fetchedBytes).toBeGreaterThan(0)
    expect(here.store.blobs.excessBytes).toBe(BLOB.byteLength + fetchedBytes - QUOTA_BYTES)
    using after = here.store.reopened({ quotaBytes: QUOTA_BYTES })
    expect(after.blobs.excessBytes).toBeGreaterThan(BLOB.byteLength - QUOTA_BYTES)
    expect(after.blobs.excessBytes).toBeLessThan(0)
  })

  test('in a closed network evicts nothing, but a fetch that would not fit beside it is refused at once', async () => {
    using store = new Store({ quotaBytes: QUOTA_BYTES })
    const { blobs } = store
    await blobs.write(DIGEST, [BLOB], never, { network: HOME })
    blobs.beginPartial(WANTED)
    blobs.keepPartial({ digest: WANTED, network: HOME, isSizeKnown: true }, QUOTA_BYTES)
    expect(blobs.has(DIGEST)).toBe(true)
    expect(() => blobs.checkRoom(1, { digest: decoy(1) })).toThrow(/no room/)
    blobs.endPartial(WANTED)
    blobs.checkRoom(1, { digest: decoy(1) })
  })

  test.each([0, 1])('for a user without rights gives way only to one with them, after %i responses', async (gets) => {
    const [here, member] = await Promise.all([node({ quotaBytes: QUOTA_BYTES, ...PATIENT }), node()])
    const { digest } = await member.store.publish(pattern(QUOTA_BYTES), HOME)
    const from = (peer: { peerId: string }, hasRights: boolean) => {
      const options = { ...fromStranger(peer), network: HOME, sizeBytes: QUOTA_BYTES }
      if (!hasRights) markWithoutRights(options.signal, () => undefined)
      return options
    }
    const slow = await stating(QUOTA_BYTES, hanging, gets)
    const stalled = here.fetcher.fetch(WANTED, from(slow, false)).catch(({ code }) => code)
    {
      await using _joined = await opened(here, from(slow, true))
      await until(() => here.fetcher.fetchedBytes >= gets)
      await expect(here.fetcher.fetch(digest, from(member, true))).rejects.toThrow('no room')
    }
    await expect(here.fetcher.fetch(digest, from(member, false))).rejects.toThrow('no room')
    await here.fetcher.fetch(digest, from(member, true))
    if (gets > 0) expect(await stalled).toBe('limit')
    expect(here.store.blobs.excessBytes).toBe(0)
  })

  /** Resolves once the source's list is in use. */
  async function opened({ fetcher }: ContentNode, options: FetchOptions): Promise<AsyncDisposable> {
    const source = await fetcher.open(WANTED, options)
    return { [Symbol.asyncDispose]: async () => await source.close?.() }
  }
})

test.each([1, 1_000])(
  'of %i blobs from strangers, the oldest is evicted before a member’s older one',
  async (count) => {
    let now = 0
    using store = new Store({ quotaBytes: 30, now: () => now++ })
    const write = async (nth: number, network: string) =>
      (await store.blobs.write(undefined, [pattern(10, nth)], never, { network, isLate: true })).digest
    const [ours, inBoth, theirs] = [await write(1, HOME), await write(2, HOME), await write(3, OPEN_NETWORK_ID)]
    store.index.addFetched(inBoth, OPEN_NETWORK_ID)
    for (let nth = 1; nth < count; nth++)
      store.index.put({ digest: `${nth}`, sizeBytes: 10, usedMs: now++ }, { network: OPEN_NETWORK_ID })
    await write(4, HOME)
    expect([ours, inBoth, theirs].map((digest) => store.blobs.has(digest))).toEqual([true, true, false])
  },
)
