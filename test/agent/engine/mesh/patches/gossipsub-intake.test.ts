/** A peer that gossips more than we can work on is slowed down, and one that breaks gossipsub's rules is cut off; nobody else notices. */
import { randomBytes } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { type Stream, StreamMessageEvent } from '@libp2p/interface'
import * as fc from 'fast-check'
import { expect, onTestFinished, test, vi } from 'vitest'
import { Topic } from '../../../../../agent/engine/mesh/gossip.ts'
import {
  BACKLOG_BYTES_MAX,
  BACKLOG_MS_MAX,
  BACKLOGS_MAX,
  GossipBacklogs,
} from '../../../../../agent/engine/mesh/limits/gossip-backlogs.ts'
import { checkRpc } from '../../../../../agent/engine/mesh/limits/gossip-fields.ts'
import { StrangersTime } from '../../../../../agent/engine/mesh/limits/strangers-time.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { soon, stopwatch } from '../../../../support/waiting.ts'
import { join, pubsubOf, quiet, startHost, until } from '../nodes.ts'

/** The package does not export its encoders. */
const GOSSIPSUB = `${import.meta.dirname}/../../../../../node_modules/@libp2p/gossipsub/dist/src`
const MESSAGES = 3_000
/** Of work on each message. */
const WORK_MS = 0.5

function work(): void {
  for (const endMs = performance.now() + WORK_MS; performance.now() < endMs;);
}

test('a flood of messages is worked on, and the event loop has its turns', async () => {
  const [a, b] = [await startHost(), await startHost()]
  const [from, to] = [Topic.join(pubsubOf(a), 't', quiet), Topic.join(pubsubOf(b), 't', quiet)]
  let taken = 0
  to.subscribe(() => {
    taken++
    work()
    return 'accept'
  })
  await join(b, a)
  await until('they gossip', () => from.subscribers().length === 1)
  await Promise.all(Array.from({ length: MESSAGES }, () => from.publish(randomBytes(200))))
  while (taken < MESSAGES) {
    const before = taken
    await nextTurn()
    expect(taken - before).toBeLessThan(MESSAGES / 2)
  }
})

const varint = (value: number): number[] => (value < 0x80 ? [value] : [(value & 0x7f) | 0x80, ...varint(value >> 7)])
const sized = (body: number[]) => [...varint(body.length), ...body]
const field = (number: number, body: number[], type = 2) => [number * 8 + type, ...sized(body)]
const times = (count: number, body: number[]) => Array.from({ length: count }, () => body).flat()
const ihave = (ids: number, idBytes: number) => field(1, times(ids, field(2, times(idBytes, [7]))))

test('an RPC may hold a full list of ids, but not many lists, nor hide them behind a wrong wire type', async () => {
  const check = (rpc: number[]) => () => checkRpc(Uint8Array.from(rpc))
  expect(check([...field(3, ihave(5_000, 32)), ...field(15, [1, 2, 3])])).not.toThrow()
  expect(check(field(3, times(9, ihave(5_000, 32))))).toThrow('too many fields')
  expect(check(field(3, ihave(5_000, 0), 0))).toThrow('wrong type')
  const messages = fc.array(fc.uint8Array({ minLength: 100, maxLength: 300 }), { minLength: 1 })
  await fc.assert(
    fc.property(messages, (all) => {
      const rpc = all.flatMap((data) => field(2, field(2, [...data])))
      expect(check(rpc)).not.toThrow()
      expect(check(rpc.slice(0, -1))).toThrow('truncated')
    }),
  )
})

test.each([
  ['claims a message of a gigabyte', [0x80, 0x80, 0x80, 0x80, 0x04, ...times(1_000, [0])]],
  ['sends a thousand grafts', sized(field(3, times(1_000, field(3, field(1, times(64, [97]))))))],
  ['sends thousands of empty ids', sized(field(3, times(4, ihave(4_000, 0))))],
])('a stream that %s is reset, and the rest of the connection stays', async (_what, bytes) => {
  const [a, b] = [await startHost(), await startHost()]
  const topics = [Topic.join(pubsubOf(a), 't', quiet), Topic.join(pubsubOf(b), 't', quiet)]
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  const stream = await a.openStream(b.peerId, '/meshsub/1.2.0', soon())
  stream.send(Uint8Array.from(bytes))
  await until('it is reset', () => stream.status !== 'open')
  expect((await a.ping(b.peerId, soon())).rttMs).toBeGreaterThan(0)
})

test('an unfinished RPC is not kept once its stream is reset', async () => {
  const [a, b] = [await startHost(), await startHost()]
  const { streamsInbound } = pubsubOf(b) as unknown as { streamsInbound: Map<string, { rawStream: Stream }> }
  const topics = [Topic.join(pubsubOf(a), 't', quiet), Topic.join(pubsubOf(b), 't', quiet)]
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  // Otherwise the library would replace the stream with its own.
  Object.assign(pubsubOf(a), { createOutboundStream: async () => undefined })
  const stream = await a.openStream(b.peerId, '/meshsub/1.2.0', soon())
  stream.send(Uint8Array.from(sized(times(1_000, [0])).slice(0, -1)))
  await until('it is read', () => streamsInbound.get(a.peerId)?.rawStream.id === stream.id)
  stream.abort(new Error('enough'))
  await until('it is forgotten', () => streamsInbound.size === 0)
})

test('the numbers of unknown fields do not change what checking them costs', () => {
  const costMs = (numbers: number[]) => {
    const unknown = numbers.flatMap((number) => [...varint(number * 8), 0])
    const rpc = Uint8Array.from([...times(8_000, field(2, unknown)), ...field(15, times(600_000, [0]))])
    const once = () => {
      const elapsedMs = stopwatch()
      checkRpc(rpc)
      return elapsedMs()
    }
    return Math.min(once(), once(), once(), once(), once())
  }
  expect(costMs([1_023, 2_570, 4_890])).toBeLessThan(5 * costMs([7, 8, 9]) + 5)
})

test("even a stranger's first RPC waits for its turn, since a reset delivers it outside any", async () => {
  const [a, b] = [await startHost(), await startHost()]
  const topics = [a, b].map((host) => Topic.join(pubsubOf(host), 't', quiet))
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  const { streamsInbound } = pubsubOf(b) as unknown as { streamsInbound: Map<string, { rawStream: Stream }> }
  const { promise: allowed, resolve: allow } = Promise.withResolvers<void>()
  using _turn = vi.spyOn(StrangersTime.prototype, 'turn').mockReturnValue(allowed)
  const subscription = sized(field(1, [8, 1, ...field(2, [...Buffer.from('new')])]))
  streamsInbound.get(a.peerId)?.rawStream.dispatchEvent(new StreamMessageEvent(Uint8Array.from(subscription)))
  await nextTurn()
  expect(pubsubOf(b).getSubscribers('new')).toEqual([])
  allow()
  await until('it is subscribed', () => pubsubOf(b).getSubscribers('new').length === 1)
})

test("a stranger's backlog of empty RPCs is worked off in its own turns", async () => {
  const [a, b] = [await startHost(), await startHost()]
  const topics = [a, b].map((host) => Topic.join(pubsubOf(host), 't', quiet))
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  const { streamsInbound } = pubsubOf(b) as unknown as { streamsInbound: Map<string, { rawStream: Stream }> }
  let handled = 0
  using _handle = vi
    .spyOn(pubsubOf(b) as unknown as { handleReceivedRpc(): unknown }, 'handleReceivedRpc')
    .mockImplementation(() => {
      handled++
      work()
    })
  using turn = vi.spyOn(StrangersTime.prototype, 'turn')
  streamsInbound.get(a.peerId)?.rawStream.dispatchEvent(new StreamMessageEvent(Buffer.alloc(MESSAGES)))
  await until('all are processed', () => handled >= MESSAGES)
  // A turn lasts 5 ms.
  expect(turn.mock.calls.length).toBeGreaterThan((MESSAGES * WORK_MS) / 5 / 6)
})

test('a sender cannot get far ahead of the RPCs that have been processed', async () => {
  const [a, b] = [await startHost(), await startHost()]
  const topics = [a, b].map((host) => Topic.join(pubsubOf(host), 't', quiet))
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  const { streamsInbound } = pubsubOf(b) as unknown as { streamsInbound: Map<string, { rawStream: Stream }> }
  const stream = streamsInbound.get(a.peerId)?.rawStream as Stream
  const resume = vi.spyOn(stream, 'resume')
  const handle = vi.spyOn(pubsubOf(b) as unknown as { handleReceivedRpc(): unknown }, 'handleReceivedRpc')
  const rpc = Buffer.from(sized(field(15, times(65_536, [0]))))
  stream.dispatchEvent(new StreamMessageEvent(Buffer.alloc(128 * rpc.byteLength, rpc)))
  await until('all are processed', () => handle.mock.calls.length >= 128 && stream.readStatus === 'readable')
  expect(resume).toHaveBeenCalled()
  expect(resume.mock.calls.length).toBeLessThan(80)
})

/** Two hosts in a topic. The receiver's validator waits for a stranger's turn, as in the open network, and then for `isLet`. */
async function gossiping(isLet: () => boolean) {
  const [a, b] = [await startHost(), await startHost()]
  const from = Topic.join(pubsubOf(a), 't', quiet)
  const taken: number[] = []
  Topic.join(pubsubOf(b), 't', quiet, (peerId) => b.chargedTurn(peerId)).subscribe(async ({ byteLength }) => {
    taken.push(byteLength)
    await until('it may go on', isLet)
    return 'accept' as const
  })
  await join(a, b)
  await until('they gossip', () => from.subscribers().length === 1 && pubsubOf(b).getSubscribers('t').length === 1)
  return { a, b, from, taken }
}

test('a stranger that publishes a few records and hangs up at once is heard, and then forgotten', async () => {
  let isLet = false
  const { a, b, from, taken } = await gossiping(() => isLet)
  for (let nth = 0; nth < 5; nth++) await from.publish(randomBytes(2_000))
  Topic.join(pubsubOf(a), 'late', quiet)
  await a.hangUp(b.peerId)
  await until('it has left', () => !b.isConnected(a.peerId))
  isLet = true
  await until('all are taken', () => taken.length === 5)
  await nextTurn()
  expect(pubsubOf(b).getSubscribers('late')).toEqual([])
})

test('of the large RPCs on streams that were reset, only two are kept', async () => {
  let isLet = false
  const { a, b, taken } = await gossiping(() => isLet)
  const { buildRawMessage } = await import(`${GOSSIPSUB}/utils/buildRawMessage.js`)
  const { RPC } = await import(`${GOSSIPSUB}/message/rpc.js`)
  const { publishConfig } = pubsubOf(a) as unknown as { publishConfig: unknown }
  const signed = async (data: Uint8Array) => (await buildRawMessage(publishConfig, 't', data, data)).raw
  const padding = { topic: 'other', data: new Uint8Array(3 * 1024 * 1024) }
  for (let nth = 1; nth <= 4; nth++) {
    const messages = [await signed(randomBytes(100)), await signed(randomBytes(200)), padding]
    const stream = await a.openStream(b.peerId, '/meshsub/1.2.0', soon())
    await new Frames(stream).write(RPC.encode({ subscriptions: [], messages }), soon())
    await until('its first message is being validated', () => taken.length === nth)
    stream.abort(new Error('enough'))
  }
  await a.ping(b.peerId, soon())
  isLet = true
  await until('the kept ones are processed', () => taken.length >= 6)
  await a.ping(b.peerId, soon())
  expect(taken).toEqual([100, 100, 100, 100, 200, 200])
})

test('the rest of an RPC is not decoded while one of its messages waits', async () => {
  let isLet = false
  const { a, b, taken } = await gossiping(() => isLet)
  const { buildRawMessage } = await import(`${GOSSIPSUB}/utils/buildRawMessage.js`)
  const { RPC } = await import(`${GOSSIPSUB}/message/rpc.js`)
  const { publishConfig } = pubsubOf(a) as unknown as { publishConfig: unknown }
  const signed = async (data: Uint8Array) => (await buildRawMessage(publishConfig, 't', data, data)).raw
  const messages = [await signed(randomBytes(100)), await signed(randomBytes(200))]
  const control = { iwant: [{ messageIDs: Array.from({ length: 1_000 }, () => randomBytes(32)) }] }
  type Decoded = { messages: unknown[]; control?: Partial<typeof control> }
  const decode = vi.spyOn(pubsubOf(b) as unknown as { decodeRpc(): Decoded }, 'decodeRpc')
  const decoded = () => decode.mock.results.map(({ value }) => value as Decoded)
  const counts = () => ({
    messages: decoded().flatMap((one) => one.messages).length,
    ids: decoded().flatMap((one) => one.control?.iwant?.[0]?.messageIDs ?? []).length,
  })
  const stream = await a.openStream(b.peerId, '/meshsub/1.2.0', soon())
  await new Frames(stream).write(RPC.encode({ subscriptions: [], messages, control }), soon())
  await until('its first message is being validated', () => taken.length === 1)
  expect(counts()).toEqual({ messages: 1, ids: 0 })
  isLet = true
  await expect.poll(counts).toEqual({ messages: 2, ids: 1_000 })
})

test('what closed streams leave is dropped, the fullest first, and all of it in the end', () => {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  const backlogs = new GossipBacklogs()
  const leave = (sizeBytes: number) => backlogs.watch({ status: 'closed' } as Stream, () => sizeBytes).signal
  const few = leave(1_000)
  expect(leave(BACKLOG_BYTES_MAX).aborted).toBe(true)
  const flood = Array.from({ length: 2 * BACKLOGS_MAX }, () => leave(2_000))
  expect(flood.filter(({ aborted }) => !aborted)).toHaveLength(BACKLOGS_MAX - 1)
  expect(few.aborted).toBe(false)
  vi.advanceTimersByTime(BACKLOG_MS_MAX)
  expect([few, ...flood].every(({ aborted }) => aborted)).toBe(true)
})
