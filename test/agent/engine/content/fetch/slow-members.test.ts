/** Members behind a slow link, where one request waits while others receive. */
import { once } from 'node:events'
import { expect, onTestFinished, test, vi } from 'vitest'
import { Deadline } from '../../../../../agent/engine/content/fetch/deadline.ts'
import { Deliveries } from '../../../../../agent/engine/content/fetch/deliveries.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { answerOf } from '../../../../../agent/features/oci/errors.ts'
import { MANIFEST_BYTES_MAX } from '../../../../../protocols/artifact/artifact.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { soon } from '../../../../support/waiting.ts'
import { liar, serve, serveRaw, trickling, until } from '../hostile.ts'
import { ContentNode, digestOf, never, Peer } from '../peers.ts'

const HOME = 'ab'.repeat(32)

test.each([
  ['a small blob', 1_000, 0],
  ['the first piece', 2 * PIECE_BYTES, 0],
  ['a later piece', 2 * PIECE_BYTES, 1],
])(
  'a delivering member that is late with %s keeps the request, and the next source is asked too',
  async (_what, sizeBytes, late) => {
    const known = new Map()
    await using node = await ContentNode.start(known, { limits: { hasteMs: 200, pieceMs: 60_000 } })
    await using slow = await Peer.start(known)
    await using next = await Peer.start(known)
    const [earlier, bytes] = [pattern(PIECE_BYTES, 1), pattern(sizeBytes, 2)]
    const fetch = (blob: Uint8Array, sources: string[]) =>
      node.fetcher.fetch(digestOf(blob).digest, { network: HOME, sources, sizeBytes: blob.byteLength, signal: never })
    const holder = liar(earlier)
    await serve(slow, holder)
    await fetch(earlier, [slow.peerId])

    const nextAsked = Promise.withResolvers<void>()
    await serveRaw(next, async () => nextAsked.resolve())
    const honest = liar(bytes)
    let asked = 0
    holder.hashes = (...request) => honest.hashes(...request)
    holder.get = async (digest, from, ...rest) => {
      if (from === late) {
        asked++
        await nextAsked.promise
      }
      return await honest.get(digest, from, ...rest)
    }
    await fetch(bytes, [slow.peerId, next.peerId])
    expect(asked).toBe(1)
  },
)

test('a member that is off is not dialled again for each blob', async () => {
  const known = new Map()
  await using node = await ContentNode.start(known)
  await using holder = await Peer.start(known)
  const off = await Peer.start(known)
  await off[Symbol.asyncDispose]()
  const opening = vi.spyOn(node.peer.streams, 'openStream')
  const served = liar(pattern(1))
  await serve(holder, served)
  for (const seed of [1, 2, 3]) {
    const bytes = pattern(1_000, seed)
    Object.assign(served, liar(bytes))
    const sources = [off.peerId, holder.peerId]
    await node.fetcher.fetch(digestOf(bytes).digest, { network: HOME, sources, sizeBytes: 1_000, signal: never })
  }
  expect(opening.mock.calls.filter(([peerId]) => peerId === off.peerId)).toHaveLength(1)
})

test('members with a false list and no pieces cannot take turns at keeping a whole copy waiting', async () => {
  const known = new Map()
  await using node = await ContentNode.start(known, { limits: { comebackMs: 1_000, hasteMs: 60_000 } })
  await using one = await Peer.start(known)
  await using other = await Peer.start(known)
  await using honest = await Peer.start(known)
  const bytes = pattern(16 * PIECE_BYTES)
  // Each gives up only once the other is asked, or after the longest backoff.
  let turn = Promise.withResolvers<void>()
  const get = async () => {
    turn.resolve()
    turn = Promise.withResolvers()
    await Promise.race([turn.promise, once(AbortSignal.timeout(9_000), 'abort')])
    return { error: 'absent' as const }
  }
  for (const peer of [one, other]) await serve(peer, { ...liar(pattern(bytes.byteLength, 9)), get })
  await serve(honest, liar(bytes))
  const sources = [one.peerId, other.peerId, honest.peerId]
  await node.fetcher.fetch(digestOf(bytes).digest, {
    network: HOME,
    sources,
    sizeBytes: bytes.byteLength,
    signal: never,
  })
})

test('a publisher that was unreachable at first is tried again while a stranger stalls', async () => {
  const known = new Map()
  await using node = await ContentNode.start(known, { limits: { hasteMs: 1_000, pieceMs: 600_000 } })
  await using publisher = await Peer.start(known)
  await using stranger = await Peer.start(known)
  const bytes = pattern(16 * PIECE_BYTES)
  await serve(publisher, liar(bytes))
  await serve(
    stranger,
    until(1, liar(bytes), (...request) => trickling(liar(bytes)).get(...request)),
  )
  vi.spyOn(node.peer.streams, 'openStream').mockRejectedValueOnce(new Error('it is off'))
  const isTrusted = (peerId: string) => peerId === publisher.peerId
  const sources = Object.assign([publisher.peerId, stranger.peerId], { isTrusted })
  await node.fetcher.fetch(digestOf(bytes).digest, { network: OPEN_NETWORK_ID, sources, signal: soon() })
})

const MANIFEST = pattern(3 * PIECE_BYTES)

test.each([
  ['the true list', MANIFEST],
  ['a false list', new Uint8Array(12 * PIECE_BYTES)],
  ['a false list of the largest size', new Uint8Array(MANIFEST_BYTES_MAX)],
])('a member that states %s for a manifest and sends it slowly gives way to another', async (_what, stated) => {
  const known = new Map()
  await using node = await ContentNode.start(known, { limits: { hasteMs: 300, pieceMs: 600_000 } })
  await using slow = await Peer.start(known)
  await using honest = await Peer.start(known)
  await serve(
    slow,
    until(1, liar(stated), (...request) => trickling(liar(stated)).get(...request)),
  )
  await serve(honest, liar(MANIFEST))
  const sources = [slow.peerId, honest.peerId]
  const terms = { network: HOME, sources, sizeBytesMax: MANIFEST_BYTES_MAX, signal: soon() }
  await node.fetcher.fetch(digestOf(MANIFEST).digest, terms)
  expect(node.faults.map(({ peerId }) => peerId)).toEqual(stated === MANIFEST ? [] : [slow.peerId])
})

test.each([
  ['a member that delivers', 320, HOME, () => 16_000],
  ['a member that stops', 49, HOME, (second: number) => (second < 30 ? 1e6 : 0)],
  ['a member that trickles', 20, HOME, () => 1_000],
  ['a stranger that delivers', 20, OPEN_NETWORK_ID, () => 1e6],
])('an unanswered request to %s ends after %i s', (_who, seconds, network, bytesAt) => {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  const sender = { peerId: 'peer', network }
  const deliveries = new Deliveries(20_000)
  using deadline = new Deadline(20_000, never, () => deliveries.graceMs(sender))
  let second = 0
  for (; !deadline.isLate && second < 1_000; second++) {
    deliveries.received(sender, bytesAt(second))
    vi.advanceTimersByTime(1_000)
  }
  expect(second).toBe(seconds)
})

test('the registry answers a timeout with 503, and an absent blob with 404', async () => {
  const known = new Map()
  await using node = await ContentNode.start(known, { limits: { pieceMs: 50 } })
  await using empty = await ContentNode.start(known)
  await using silent = await Peer.start(known)
  await serveRaw(silent, async () => undefined)
  const failure = ({ fetcher }: ContentNode, peerId: string) =>
    fetcher
      .fetch('cd'.repeat(32), { network: HOME, sources: [peerId], sizeBytes: 1, signal: never })
      .catch((error: unknown) => error)
  const timeout = await failure(node, silent.peerId)
  // The mirror falls back to its upstream on this code.
  expect(timeout).toMatchObject({ code: 'not-found' })
  expect(answerOf(timeout).status).toBe(503)
  expect(answerOf(await failure(empty, node.peerId)).status).toBe(404)
})
