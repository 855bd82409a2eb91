/** Who may send: shares by bytes whatever the number of streams, the rate as configured, and nobody kept waiting by a slow peer. */
import * as fc from 'fast-check'
import { describe, expect, onTestFinished, test } from 'vitest'
import { PieceServer } from '../../../../../agent/engine/content/serve/server.ts'
import { Uploads } from '../../../../../agent/engine/content/serve/uploads.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { PIECES_PROTOCOL, PieceAsker } from '../../../../../protocols/pieces/exchange.ts'
import { PIECE_BYTES } from '../../../../../protocols/pieces/tree.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { digestOf, never, Peer, Store, until } from '../peers.ts'

const MIB = 1024 * 1024

/** A clock that goes when it is told to, and wakes who asked for it in order. */
class Clock {
  nowMs = 0
  readonly #due = new Set<{ atMs: number; work: () => void }>()

  readonly now = () => this.nowMs
  readonly after = (ms: number, work: () => void) => {
    const one = { atMs: this.nowMs + ms, work }
    this.#due.add(one)
    return () => void this.#due.delete(one)
  }

  async pass(ms: number): Promise<void> {
    const end = this.nowMs + ms
    for (;;) {
      await settled()
      const [next] = [...this.#due].sort((a, b) => a.atMs - b.atMs)
      if (next === undefined || next.atMs > end) break
      this.#due.delete(next)
      this.nowMs = Math.max(this.nowMs, next.atMs)
      next.work()
    }
    this.nowMs = end
    await settled()
  }
}

/** All that was resolved has been heard of. */
const settled = () => new Promise<void>((resolve) => setImmediate(resolve))

/** Takes turns one after the other on so many streams, and counts what it may send. */
function peerOf(
  uploads: Uploads,
  clock: Clock,
  { streams = 1, bytes = PIECE_BYTES, takesMs = 0 }: { streams?: number; bytes?: number; takesMs?: number } = {},
  peerId: string = crypto.randomUUID(),
) {
  const leaving = new AbortController()
  const counts = { peerId, bytes: 0, atOnce: 0, atOnceMax: 0, leave: () => leaving.abort(new Error('left')) }
  const stream = async () => {
    for (;;) {
      const end = await uploads.turn(peerId, bytes, leaving.signal)
      counts.atOnce++
      counts.atOnceMax = Math.max(counts.atOnceMax, counts.atOnce)
      if (takesMs > 0) await new Promise<void>((resolve) => clock.after(takesMs, resolve))
      counts.bytes += bytes
      counts.atOnce--
      end()
    }
  }
  for (let at = 0; at < streams; at++) void stream().catch(() => undefined)
  return counts
}

/** Peers are named `RANGE/NTH` or `RANGE/NTH/HOST` where that matters. */
function hostOf(peerId: string): string {
  const [range, , host = '1'] = peerId.split('/')
  return `${range}.${host}`
}

function uploadsAt(rateBytes: number | undefined, isMember = (_peerId: string) => false) {
  const clock = new Clock()
  const uploads = new Uploads({ rateBytes, isMember, hostOf, now: clock.now, after: clock.after })
  return { clock, uploads }
}

describe('with a rate', () => {
  test('a member’s small files do not wait for the pieces that a stranger gets between them', async () => {
    const { clock, uploads } = uploadsAt(PIECE_BYTES, (peerId) => peerId === 'member')
    const stranger = peerOf(uploads, clock)
    const waitedMs: number[] = []
    for (let nth = 0; nth < 50; nth++) {
      const askedMs = clock.nowMs
      void uploads.turn('member', 10_000, never).then((end) => {
        waitedMs.push(clock.nowMs - askedMs)
        end()
      })
      await clock.pass(200)
    }
    expect(waitedMs).toEqual(Array(50).fill(0))
    // Ten seconds' worth, less the member's two pieces, plus the one that exceeds the rate.
    expect(stranger.bytes).toBe(9 * PIECE_BYTES)
    stranger.leave()
  })

  test('all together are sent as much as it says, and no more', async () => {
    const { clock, uploads } = uploadsAt(10 * MIB)
    const peers = [peerOf(uploads, clock), peerOf(uploads, clock, { streams: 4 })]
    await clock.pass(10_000)
    const sent = peers.reduce((sum, { bytes }) => sum + bytes, 0)
    expect(sent).toBeGreaterThan(100 * MIB - MIB)
    expect(sent).toBeLessThan(100 * MIB + 4 * MIB)
    for (const { leave } of peers) leave()
  })

  test('a peer with sixteen streams gets no more than one with a single one', async () => {
    const { clock, uploads } = uploadsAt(10 * MIB)
    const [many, one] = [peerOf(uploads, clock, { streams: 16 }), peerOf(uploads, clock)]
    await clock.pass(10_000)
    expect(many.bytes / one.bytes).toBeGreaterThan(0.95)
    expect(many.bytes / one.bytes).toBeLessThan(1.05)
    many.leave()
    one.leave()
  })

  test('shares are of bytes: small pieces are given out more often', async () => {
    const { clock, uploads } = uploadsAt(10 * MIB)
    const [large, small] = [peerOf(uploads, clock), peerOf(uploads, clock, { bytes: 10_000, streams: 16 })]
    await clock.pass(2_000)
    expect(small.bytes / large.bytes).toBeGreaterThan(0.9)
    expect(small.bytes / large.bytes).toBeLessThan(1.1)
    large.leave()
    small.leave()
  })

  test('who comes later gets its share from then on, and is owed nothing; who goes leaves its to the others', async () => {
    const { clock, uploads } = uploadsAt(10 * MIB)
    const early = peerOf(uploads, clock)
    await clock.pass(5_000)
    const before = early.bytes
    const late = peerOf(uploads, clock, { streams: 3 })
    await clock.pass(5_000)
    expect(late.bytes / (early.bytes - before)).toBeGreaterThan(0.95)
    expect(late.bytes / (early.bytes - before)).toBeLessThan(1.05)
    late.leave()
    const then = early.bytes
    await clock.pass(5_000)
    expect(early.bytes - then).toBeGreaterThan(49 * MIB)
    early.leave()
  })

  test('it may change, be lifted and be set again while peers wait', async () => {
    const { clock, uploads } = uploadsAt(MIB)
    const peer = peerOf(uploads, clock, { takesMs: 10 })
    await clock.pass(4_000)
    expect(peer.bytes).toBeLessThan(5 * MIB)
    uploads.setRate(undefined)
    const slow = peer.bytes
    await clock.pass(1_000)
    expect(peer.bytes - slow).toBeGreaterThan(20 * MIB)
    uploads.setRate(MIB)
    const fast = peer.bytes
    await clock.pass(4_000)
    expect(peer.bytes - fast).toBeLessThan(5 * MIB)
    peer.leave()
  })

  test('shares are equal for any peers, and nobody is left out', async () => {
    const asking = fc.record({
      streams: fc.integer({ min: 1, max: 16 }),
      bytes: fc.integer({ min: 50_000, max: PIECE_BYTES }),
      takesMs: fc.integer({ min: 0, max: 5 }),
    })
    await fc.assert(
      fc.property(fc.array(asking, { minLength: 2, maxLength: 6 }), async (all) => {
        const { clock, uploads } = uploadsAt(4 * MIB)
        const peers = all.map((one) => peerOf(uploads, clock, one))
        await clock.pass(30_000)
        const sent = peers.map(({ bytes }) => bytes)
        expect(Math.max(...sent) - Math.min(...sent)).toBeLessThan(8 * PIECE_BYTES)
        for (const { leave } of peers) leave()
      }),
      { numRuns: 15 },
    )
  })

  test('peers that read nothing do not make this node busy', async () => {
    const { clock, uploads } = uploadsAt(MIB / 2)
    for (let nth = 0; nth < 16; nth++) peerOf(uploads, clock, { takesMs: 60_000 })
    await clock.pass(10_000)
    expect(uploads.isBusy('newcomer')).toBe(false)
  })

  test('a newcomer who would wait too long is told to ask another; those that are served are not', async () => {
    const { clock, uploads } = uploadsAt(MIB / 2)
    const peers = Array.from({ length: 16 }, () => peerOf(uploads, clock))
    await clock.pass(1_000)
    expect(uploads.isBusy('newcomer')).toBe(true)
    expect(peers.map(({ peerId }) => uploads.isBusy(peerId))).not.toContain(true)
    for (const { leave } of peers) leave()
    await clock.pass(1_000)
    expect(uploads.isBusy('newcomer')).toBe(false)
  })
})

describe('without a rate', () => {
  test('a peer that is alone has all its streams sent at once', async () => {
    const { clock, uploads } = uploadsAt(undefined)
    const peer = peerOf(uploads, clock, { streams: 16, takesMs: 10 })
    await clock.pass(100)
    expect(peer.atOnceMax).toBe(16)
    peer.leave()
  })

  test('when others come, each has one turn at a time', async () => {
    const { clock, uploads } = uploadsAt(undefined)
    const many = peerOf(uploads, clock, { streams: 16, takesMs: 10 })
    const one = peerOf(uploads, clock, { takesMs: 10 })
    await clock.pass(1_000)
    const before = { many: many.bytes, one: one.bytes }
    await clock.pass(10_000)
    const ratio = (many.bytes - before.many) / (one.bytes - before.one)
    expect(ratio).toBeGreaterThan(0.9)
    expect(ratio).toBeLessThan(1.1)
    many.leave()
    one.leave()
  })

  test('peers that do not take what they are given keep nobody waiting', async () => {
    const { clock, uploads } = uploadsAt(undefined)
    const stuck = Array.from({ length: 60 }, () => peerOf(uploads, clock, { takesMs: 60_000 }))
    await clock.pass(5_000)
    const good = peerOf(uploads, clock, { takesMs: 10 })
    await clock.pass(10_000)
    expect(good.bytes / PIECE_BYTES).toBeGreaterThan(900)
    for (const { leave } of [...stuck, good]) leave()
  })

  test('a wait ends with its signal, and leaves its place', async () => {
    const { clock, uploads } = uploadsAt(1)
    const first = await uploads.turn('a', PIECE_BYTES, never)
    const leaving = new AbortController()
    const waiting = uploads.turn('b', PIECE_BYTES, leaving.signal)
    leaving.abort(new Error('left'))
    await expect(waiting).rejects.toThrow('left')
    await expect(uploads.turn('b', 1, leaving.signal)).rejects.toThrow('left')
    first()
    uploads.setRate(undefined)
    await clock.pass(1)
    ;(await uploads.turn('b', PIECE_BYTES, never))()
  })
})

test('a member waits for no stranger, however many there are', async () => {
  const { clock, uploads } = uploadsAt(MIB, (peerId) => peerId === 'member')
  const strangers = Array.from({ length: 130 }, () => peerOf(uploads, clock))
  await clock.pass(1_000)
  expect([uploads.isBusy('stranger'), uploads.isBusy('member')]).toEqual([true, false])
  const member = peerOf(uploads, clock, {}, 'member')
  await clock.pass(10_000)
  expect(member.bytes).toBeGreaterThan(4 * MIB)
  for (const { leave } of [member, ...strangers]) leave()
})

test.each([
  ['a member', 'member', 16],
  ['a stranger in another range', 'other', 1],
])('strangers that stall in every slot leave %s its turns', async (_who, peerId, atOnce) => {
  const { clock, uploads } = uploadsAt(undefined, (one) => one === 'member')
  const stalling = Array.from({ length: 60 }, (_, nth) =>
    peerOf(uploads, clock, { streams: 3, takesMs: 1_000 }, `evil/${nth}`),
  )
  await clock.pass(100)
  expect([uploads.isBusy('evil/new'), uploads.isBusy(peerId)]).toEqual([true, false])
  const good = peerOf(uploads, clock, { streams: 16, takesMs: 10 }, peerId)
  await clock.pass(100)
  expect([good.atOnceMax, good.bytes / PIECE_BYTES]).toEqual([atOnce, 10 * atOnce])
  for (const { leave } of [good, ...stalling]) leave()
})

test('strangers share the rate by address range, and evenly within one', async () => {
  const { clock, uploads } = uploadsAt(MIB)
  const many = Array.from({ length: 40 }, (_, nth) => peerOf(uploads, clock, { streams: 1 + (nth % 2) }, `many/${nth}`))
  await clock.pass(1_000)
  expect([uploads.isBusy('many/new'), uploads.isBusy('one')]).toEqual([true, false])
  const one = peerOf(uploads, clock, {}, 'one')
  await clock.pass(60_000)
  expect(one.bytes / MIB).toBeCloseTo(30, -0.5)
  const sent = many.map(({ bytes }) => bytes)
  expect(Math.max(...sent) - Math.min(...sent)).toBeLessThanOrEqual(PIECE_BYTES)
  for (const { leave } of [one, ...many]) leave()
})

test('an address with many keys gets no more of the rate than its neighbour', async () => {
  const { clock, uploads } = uploadsAt(MIB)
  const many = Array.from({ length: 70 }, (_, nth) => peerOf(uploads, clock, { streams: 2 }, `range/${nth}/1`))
  await clock.pass(1_000)
  expect([uploads.isBusy('range/new/1'), uploads.isBusy('range/new/2')]).toEqual([true, false])
  const neighbour = peerOf(uploads, clock, {}, 'range/new/2')
  await clock.pass(60_000)
  expect(neighbour.bytes / MIB).toBeCloseTo(30, -0.5)
  for (const { leave } of [neighbour, ...many]) leave()
})

test('as many wait as there may be streams, and no more are taken in', () => {
  const { uploads } = uploadsAt(1)
  const leaving = new AbortController()
  for (let nth = 0; nth < 130; nth++) uploads.turn('a', PIECE_BYTES, leaving.signal).catch(() => undefined)
  expect([uploads.isBusy('a'), uploads.isBusy('b')]).toEqual([true, true])
  leaving.abort(new Error('left'))
  expect(uploads.isBusy('a')).toBe(false)
})

describe('over real streams', () => {
  const BLOB = pattern(4 * PIECE_BYTES)
  const { digest: DIGEST } = digestOf(BLOB)
  const NAME = Buffer.from(DIGEST, 'hex')

  async function serving(rateBytes: number | undefined) {
    const known = new Map()
    const store = new Store()
    const node = await Peer.start(known)
    await store.publish(BLOB)
    // On a busy machine, a peer would count as absent between two of its turns.
    const uploads = new Uploads({ rateBytes, ...(rateBytes === undefined && { now: () => 0 }) })
    let servedBytes = 0
    let begins = 0
    const server = await PieceServer.start({
      streams: node.streams,
      holdings: store.blobs,
      lists: store.lists,
      mayFetch: () => true,
      log: store.log,
      uploads,
      onServed: (digest, bytes, isBegin) => {
        expect(digest).toBe(DIGEST)
        servedBytes += bytes
        if (isBegin) begins++
      },
    })
    const requesters: Peer[] = []
    onTestFinished(async () => {
      await server[Symbol.asyncDispose]()
      for (const peer of [node, ...requesters]) await peer[Symbol.asyncDispose]()
      uploads[Symbol.dispose]()
      store[Symbol.dispose]()
    })
    /** A node that takes the blob again and again on so many streams. */
    const asking = async (streams: number) => {
      const peer = await Peer.start(known)
      requesters.push(peer)
      // One connection, whatever the number of streams.
      const first = await peer.streams.openStream(node.peerId, PIECES_PROTOCOL, never)
      first.abort(new Error('only to connect'))
      const counts = { bytes: 0, failures: 0 }
      const leaving = new AbortController()
      const take = async () => {
        const stream = await peer.streams.openStream(node.peerId, PIECES_PROTOCOL, never)
        const requester = new PieceAsker(new Frames(stream))
        const piece = new Uint8Array(PIECE_BYTES)
        await requester.askGet(NAME, 0, 4, never)
        while (!leaving.signal.aborted) {
          await requester.askGet(NAME, 0, 4, never)
          await requester.readGet(never)
          for (let at = 0; at < 4; at++) {
            await requester.readInto(piece, never)
            counts.bytes += PIECE_BYTES
          }
        }
        stream.abort(new Error('done'))
      }
      const all = Array.from({ length: streams }, () =>
        take().catch(() => {
          counts.failures++
        }),
      )
      const stop = async () => {
        leaving.abort()
        await Promise.all(all)
      }
      return { counts, stop }
    }
    return { asking, served: () => ({ servedBytes, begins }) }
  }

  test('the rate holds, and sixteen streams are worth no more than one', async () => {
    const rateBytes = 4 * MIB
    const { asking, served } = await serving(rateBytes)
    const [many, one] = [await asking(16), await asking(1)]
    await until(() => many.counts.bytes > 0 && one.counts.bytes > 0)
    const before = {
      many: many.counts.bytes,
      one: one.counts.bytes,
      served: served().servedBytes,
      at: performance.now(),
    }
    // Long enough that a few turns missed on a busy machine do not decide the ratio.
    await until(() => one.counts.bytes - before.one >= 12 * MIB)
    const seconds = (performance.now() - before.at) / 1_000
    const ratio = (many.counts.bytes - before.many) / (one.counts.bytes - before.one)
    expect(ratio).toBeGreaterThan(0.7)
    // A single stream misses turns when its reader is short of CPU. Shares by stream would make this 16.
    expect(ratio).toBeLessThan(2)
    expect((served().servedBytes - before.served) / seconds).toBeLessThan(rateBytes * 1.15)
    await Promise.all([many.stop(), one.stop()])
    expect(many.counts.failures + one.counts.failures).toBe(0)
    expect(served().begins).toBeGreaterThan(5)
  })

  test('without a rate it is so, too', async () => {
    const { asking } = await serving(undefined)
    const [many, one] = [await asking(16), await asking(1)]
    await until(() => many.counts.bytes > 0 && one.counts.bytes > 0)
    const before = { many: many.counts.bytes, one: one.counts.bytes }
    await until(() => one.counts.bytes - before.one >= 12 * MIB)
    const ratio = (many.counts.bytes - before.many) / (one.counts.bytes - before.one)
    // It would be sixteen; on a busy machine the one that has one stream is late for its turn now and then.
    expect(ratio).toBeGreaterThan(0.3)
    expect(ratio).toBeLessThan(3)
    await Promise.all([many.stop(), one.stop()])
  })

  test('one that cannot be served soon is told that this node is busy', async () => {
    const { asking } = await serving(PIECE_BYTES / 8)
    const first = await asking(1)
    await until(() => first.counts.bytes > 0)
    const second = await asking(1)
    await until(() => second.counts.failures === 1)
    expect(first.counts.failures).toBe(0)
    void first.stop()
  })
})
