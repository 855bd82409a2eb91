/** Nothing that a stranger merely claims keeps a better source waiting. */
import { randomBytes } from 'node:crypto'
import { expect, onTestFinished, test, vi } from 'vitest'
import type { Sources } from '../../../../agent/engine/content/content.ts'
import { Candidates } from '../../../../agent/engine/content/fetch/candidates.ts'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { markWithoutRights } from '../../../../agent/engine/content/store/holds.ts'
import { rankSources } from '../../../../agent/engine/networks/source-ranks.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import type { PieceHolder } from '../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../protocols/pieces/pattern.ts'
import { soon } from '../../../support/waiting.ts'
import { until as honestUntil, liar, serve, trickling } from './hostile.ts'
import { ContentNode, digestOf, type NodeOptions, never, Peer, until } from './peers.ts'

const LARGE = pattern(20 * PIECE_BYTES)
const SMALL = pattern(6 * PIECE_BYTES)
const known = new Map()
const stall = () => new Promise<never>(() => undefined)

/** A peer that has answered never times out, like one that sends a piece just in time. */
async function fetching(hasteMs: number, more: NodeOptions = {}) {
  const node = await ContentNode.start(known, {
    ...more,
    limits: { hasteMs, pieceMs: 600_000, listMsPerGib: 600_000, ...more.limits },
  })
  onTestFinished(() => node[Symbol.asyncDispose]())
  const fetch = (bytes: Uint8Array, sources: Sources, more = {}) =>
    node.fetcher.fetch(digestOf(bytes).digest, { network: OPEN_NETWORK_ID, sources, signal: soon(), ...more })
  return { node, fetch }
}

async function peer(holder: PieceHolder): Promise<string> {
  const started = await Peer.start(known)
  onTestFinished(() => started[Symbol.asyncDispose]())
  await serve(started, holder)
  return started.peerId
}

const falseList = (bytes: Uint8Array) => trickling(liar(new Uint8Array(bytes.byteLength)))
const trusting = (trusted: string, sources: string[]) =>
  Object.assign(sources, { isTrusted: (peerId: string) => peerId === trusted })

test.each([
  ['states a false list for a large blob', LARGE, falseList(LARGE)],
  ['states a false list for a small blob', SMALL, falseList(SMALL)],
  ['states the true list and sends nothing', SMALL, trickling(liar(SMALL))],
  ['never states a list', SMALL, { ...liar(SMALL), hashes: stall }],
])('a stranger that is asked first and %s gives way to another', async (_what, bytes, hostile) => {
  const { fetch } = await fetching(300)
  await fetch(bytes, [await peer(hostile), await peer(liar(bytes))])
})

test.each([
  ['one piece', pattern(100)],
  ['many pieces', LARGE],
])('a stranger that states the true root of %s with a false size gets only itself blamed', async (_what, bytes) => {
  const { node, fetch } = await fetching(300)
  const hostile = await peer({
    ...liar(bytes, undefined, bytes.byteLength - 1),
    get: async () => ({ error: 'absent' }),
  })
  await fetch(bytes, [hostile, await peer(liar(bytes))])
  expect(node.faults.map(({ peerId }) => peerId)).toEqual([hostile])
})

test('a false blob that was complete does not keep the others waiting behind silent strangers', async () => {
  const { fetch } = await fetching(300)
  const silent = { ...liar(SMALL), hashes: stall }
  await fetch(SMALL, [await peer(liar(Uint8Array.of(1))), await peer(silent), await peer(liar(SMALL))])
})

test('a stranger whose list was too slow, or that had nothing, is not asked first for the next blob', async () => {
  const { fetch } = await fetching(300)
  for (const [nth, hostile] of [
    falseList(SMALL),
    { ...liar(SMALL), hashes: async () => ({ error: 'absent' }) as const },
  ].entries()) {
    const hashes = vi.fn(hostile.hashes)
    const first = await peer({ ...hostile, hashes })
    const [earlier, later] = [pattern(PIECE_BYTES * 2 + nth), pattern(PIECE_BYTES * 3 + nth)]
    await fetch(earlier, [first, await peer(liar(earlier))])
    expect(hashes).toHaveBeenCalled()
    // Without haste, or a busy machine would make the honest peer look slow too.
    await fetch(later, [first, await peer(liar(later))], { hasteMs: 600_000 })
    expect(new Set(hashes.mock.calls.map(([digest]) => digest && hexOf(digest)))).toEqual(
      new Set([digestOf(earlier).digest]),
    )
  }
})

test.each(['busy', 'wrong', 'right'])(
  'a stranger that answered %s slowly is not asked first for the next blob',
  async (answer) => {
    const { node, fetch } = await fetching(2_000)
    const [earlier, later] = [pattern(100), pattern(101)]
    const get = vi.fn<PieceHolder['get']>(async (...request) => {
      const startedMs = performance.now()
      await until(() => performance.now() - startedMs > 600)
      return answer === 'busy'
        ? { error: 'busy' }
        : await liar(answer === 'right' ? earlier : new Uint8Array(100)).get(...request)
    })
    const first = await peer({ ...liar(earlier), get })
    await fetch(earlier, [first, await peer(liar(earlier))], { sizeBytes: 100 })
    await fetch(later, [first, await peer(liar(later))], { sizeBytes: 101, hasteMs: 600_000 })
    expect([get.mock.calls.length, node.fetcher.fetchedBytes]).toEqual([1, 201])
  },
)

test('the list of a trusted source replaces a stranger’s at once', async () => {
  const { fetch } = await fetching(600_000)
  const publisher = await peer(liar(LARGE))
  await fetch(LARGE, trusting(publisher, [await peer(falseList(LARGE)), publisher]))
})

test('a trusted source that was busy is asked again while strangers fill every place', async () => {
  const { fetch } = await fetching(300)
  let asked = 0
  const honest = liar(LARGE)
  const publisher = await peer({
    ...honest,
    hashes: async (...request) => (asked++ === 0 ? { error: 'busy' } : await honest.hashes(...request)),
  })
  const strangers = await Promise.all(Array.from({ length: 8 }, () => peer(falseList(LARGE))))
  await fetch(LARGE, trusting(publisher, [publisher, ...strangers]))
})

test('a stranger’s list does not replace that of a slow trusted source', async () => {
  const { node, fetch } = await fetching(100)
  const honest = liar(LARGE)
  const go = Promise.withResolvers<void>()
  const publisher = await peer(honestUntil(1, honest, (...request) => go.promise.then(() => honest.get(...request))))
  const hostile = liar(new Uint8Array(LARGE.byteLength))
  const fetched = fetch(LARGE, trusting(publisher, [publisher, await peer(hostile), await peer(trickling(honest))]))
  // Longer than the second that the first four pieces have earned.
  const startedMs = performance.now()
  await until(() => performance.now() - startedMs > 1_600)
  go.resolve()
  await fetched
  expect(node.fetcher.fetchedBytes).toBe(LARGE.byteLength)
})

test('a stranger’s list does not discard the pieces of a trusted source that has dropped out', async () => {
  const { node, fetch } = await fetching(100)
  const [honest, hostile] = [liar(LARGE), falseList(LARGE)]
  const refused = () => node.store.entries.some(({ reason }) => String(reason).includes('list differs'))
  let isDown = false
  const publisher = await peer({
    ...honest,
    hashes: async (...request) => (isDown && !refused() ? { error: 'busy' } : await honest.hashes(...request)),
    async get(...request) {
      const [, from, count] = request
      // On a fast machine, an early request can cover all the rest.
      const isLate = from >= 8 || from + count === 20
      isDown ||= isLate
      return isLate && !refused() ? { error: 'busy' } : await honest.get(...request)
    },
  })
  await fetch(LARGE, trusting(publisher, [publisher, await peer(hostile)]))
  expect([isDown, refused()]).toEqual([true, true])
})

/** Sends the pieces that `nextBytes` gives for each attempt, until a request reaches `endPiece`. */
function unfinished(nextBytes: () => Uint8Array, more = {}, endPiece = 20): PieceHolder {
  let [holder, isSpent] = [liar(SMALL), true]
  return {
    ...holder,
    async hashes(...request) {
      if (isSpent) [holder, isSpent] = [liar(nextBytes()), false]
      return { ...(await holder.hashes(...request)), ...more }
    },
    async get(...request) {
      const [, from, count] = request
      if (from + count < endPiece) return await holder.get(...request)
      isSpent = true
      throw new Error('reset')
    },
  }
}
const invented = () => randomBytes(LARGE.byteLength)
const LEECHER = { pieces: Uint8Array.of(255, 255, 240) }

function alternating(): () => Uint8Array {
  const blobs = [invented(), invented()]
  return () => blobs.reverse()[0] as Uint8Array
}

test.each([
  ['a seeder with a new list each time', () => [unfinished(invented)], 'corrupt'],
  ['a leecher with a new list each time', () => [unfinished(invented, LEECHER)], 'not-found'],
  ['a leecher with new lists and no pieces', () => [unfinished(invented, LEECHER, 0)], 'not-found'],
  ['a leecher that alternates between two lists', () => [unfinished(alternating(), LEECHER, 0)], 'not-found'],
  ['two leechers with new lists', () => [0, 0].map((end) => unfinished(invented, LEECHER, end)), 'not-found'],
  [
    'two seeders that replace each other’s lists',
    () => [invented(), invented()].map((one) => unfinished(() => one)),
    'not-found',
  ],
])('%s cannot keep a fetch running', async (_who, holders, code) => {
  const { node, fetch } = await fetching(300, { limits: { comebackMs: 0 } })
  await expect(fetch(LARGE, await Promise.all(holders().map(peer)))).rejects.toMatchObject({ code })
  expect(node.fetcher.fetchedBytes).toBeLessThan(10 * LARGE.byteLength)
})

test('strangers that hold all of their streams do not keep a publisher waiting', async () => {
  const { fetch } = await fetching(600_000)
  const hashes = vi.fn(stall)
  const strangers = await Promise.all(Array.from({ length: 4 }, () => peer({ ...liar(SMALL), hashes })))
  const over = new AbortController()
  const held = Array.from({ length: 48 }, (_, nth) =>
    fetch(pattern(nth + 1), strangers.slice(nth % 4), { signal: over.signal }).catch(() => undefined),
  )
  await until(() => hashes.mock.calls.length >= 36)
  const publisher = await peer(liar(LARGE))
  await fetch(LARGE, trusting(publisher, [publisher]))
  over.abort()
  await Promise.all(held)
})

test.each(['signal', 'terms'])(
  'the slow read of a user without rights, by its %s, gives way to one with rights',
  async (by) => {
    const { node, fetch } = await fetching(600_000)
    const { signal } = new AbortController()
    if (by === 'signal') markWithoutRights(signal, () => undefined)
    const terms = { network: OPEN_NETWORK_ID, repository: 'decoy', sources: [await peer(falseList(LARGE))], signal }
    const held = await node.fetcher.open(digestOf(LARGE).digest, {
      ...terms,
      ...(by === 'terms' && { isUnprivileged: true }),
    })
    const read = Array.fromAsync(held.read(0, held.sizeBytes, never)).catch(String)
    await fetch(LARGE, [await peer(liar(LARGE))])
    expect(await read).toContain('goes first')
    await held.close?.()
  },
)

test('a peer that could not be reached is not tried first for the next blob', async () => {
  const { node, fetch } = await fetching(600_000)
  for (const bytes of [LARGE, SMALL]) await fetch(bytes, ['ghost', await peer(liar(bytes))])
  expect(node.store.entries.filter(({ peerId }) => peerId === 'ghost')).toHaveLength(1)
})

test('a peer cannot end its backoff by asking again', () => {
  const no = () => false
  const rules = { slowMs: () => undefined, isShunned: no, isSilent: no, isTrusted: no, isStalled: no, onChange: no }
  using candidates = new Candidates({ ...rules, hasteMs: 1, patienceMs: 1, signal: never })
  candidates.heard('leecher')
  expect(candidates.next(false, true)).toMatchObject({ peerId: 'leecher' })
  candidates.rests('leecher', 5)
  candidates.heard('leecher')
  expect(candidates.next(false, true)).toBeUndefined()
})

test('members come first, then peers that were of use, address ranges in turn, and a few unconnected keys', () => {
  const ghosts = Array.from({ length: 500 }, (_, nth) => `ghost${nth}`)
  const ranked = rankSources([...ghosts, 'a1', 'a2', 'a3', 'b1', 'used', 'member'], {
    isMember: (peerId) => peerId === 'member',
    wasOfUse: (peerId) => peerId === 'used',
    groupOf: (peerId) => /^([ab])\d$/.exec(peerId)?.[1],
  })
  expect(ranked).toEqual(['member', 'used', 'a1', 'b1', 'a2', 'a3', ...ghosts.slice(0, 8)])
})
