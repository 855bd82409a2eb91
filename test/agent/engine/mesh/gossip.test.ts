/** Topics over real hosts on loopback: what is passed on, what is not, and what a late comer gets. */
import { randomBytes } from 'node:crypto'
import type { GossipSub } from '@libp2p/gossipsub'
import type { Stream } from '@libp2p/interface'
import { describe, expect, test, vi } from 'vitest'
import { MESSAGE_BYTES_MAX, Topic, type Validate } from '../../../../agent/engine/mesh/gossip.ts'
import type { Host } from '../../../../agent/engine/mesh/host.ts'
import { join, pubsubOf, quiet, startHost, until } from './nodes.ts'

function take(host: Host, validate: Validate = () => 'accept') {
  const topic = Topic.join(pubsubOf(host), '/test/topic', quiet)
  const got: { bytes: Uint8Array; from: string }[] = []
  topic.subscribe((bytes, from) => {
    got.push({ bytes: Uint8Array.from(bytes), from })
    return validate(bytes, from)
  })
  return { topic, got }
}

async function gossiping() {
  const [a, b] = await Promise.all([startHost(), startHost()])
  const [ta, tb] = [take(a), take(b)]
  await join(a, b)
  await until('they gossip', () => [ta, tb].every(({ topic }) => topic.subscribers().length === 1))
  const bothHear = async () => {
    for (const { got } of [ta, tb]) got.length = 0
    await until('both hear', async () => {
      for (const { topic } of [ta, tb]) await topic.publish(randomBytes(8))
      return [ta, tb].every(({ got }) => got.some(({ bytes }) => bytes.length === 8))
    })
  }
  return { a, b, ta, tb, bothHear }
}

type Internals = {
  streamsOutbound: Map<string, { rawStream: Stream }>
  sendRpc(peerId: string, rpc: object): boolean
  gossip: Map<string, unknown>
  score: { peerIPs: Map<string, unknown> }
}
const insidesOf = (host: Host) => pubsubOf(host) as unknown as Internals
const streamOf = (from: Host, to: Host) => insidesOf(from).streamsOutbound.get(to.peerId)?.rawStream

test('gossip keeps no addresses, of which a returning peer would leave one behind each time', async () => {
  const { a } = await gossiping()
  expect(insidesOf(a).score.peerIPs.size).toBe(0)
})

test('the ids that a grafted peer is offered count as relayed traffic', async () => {
  const { a, b, bothHear } = await gossiping()
  await bothHear()
  const mayRelay = vi.fn<() => boolean>().mockReturnValueOnce(false).mockReturnValue(true)
  const pubsub = pubsubOf(a) as GossipSub
  a.useOutputLimit({ appliesTo: () => false, turn: async () => undefined, mayRelay })
  for (const isOffered of [false, true]) {
    insidesOf(a).gossip.clear()
    pubsub.dispatchEvent(new CustomEvent('gossipsub:graft', { detail: { peerId: b.peerId, topic: '/test/topic' } }))
    expect(insidesOf(a).gossip.has(b.peerId)).toBe(isOffered)
  }
})

test('a relayed message goes only to the mesh, and an own one to every subscriber', async () => {
  const hub = await startHost()
  const { topic } = take(hub)
  for (const other of await Promise.all(Array.from({ length: 14 }, () => startHost()))) {
    take(other)
    await join(other, hub)
  }
  await until('all have subscribed', () => topic.subscribers().length === 14)
  await until('the mesh is pruned', async () => (await topic.publish(randomBytes(8), { isRelayed: true })) <= 12)
  expect(await topic.publish(randomBytes(8))).toBe(14)
})

describe('gossip to a connected peer', () => {
  test('drops messages while the peer is behind, and keeps its stream', async () => {
    const { a, b, ta, bothHear } = await gossiping()
    const stream = streamOf(a, b)
    const reached = await Promise.all(Array.from({ length: 160 }, () => ta.topic.publish(randomBytes(70_000))))
    expect([reached[0], reached.at(-1)]).toEqual([1, 0])
    await bothHear()
    expect(stream?.status).toBe('open')
  })

  test('never exceeds the size of an RPC, however many messages the peer asks for', async () => {
    const { a, b } = await gossiping()
    const send = vi.spyOn(streamOf(a, b) as Stream, 'send').mockReturnValue(true)
    const messages = Array(70).fill({ topic: '/test/topic', data: new Uint8Array(70_000) })
    expect(insidesOf(a).sendRpc(b.peerId, { subscriptions: [], messages })).toBe(true)
    expect(send.mock.calls[0]?.[0].byteLength).toBeLessThan(4 * 1024 * 1024)
  })

  test('arrives although a sender without budget sent the same message first', async () => {
    const { a, b, ta, tb } = await gossiping()
    const censor = await startHost()
    const { topic } = take(censor)
    await join(censor, b)
    await until('it gossips', () => topic.subscribers().includes(b.peerId))
    const [validate, maySend] = [vi.fn<Validate>(() => 'accept'), vi.fn((from: string) => from === a.peerId)]
    tb.topic.subscribe(validate, maySend)
    await topic.publish(Uint8Array.of(1))
    await until('its copy is refused', () => maySend.mock.calls.length > 0)
    await ta.topic.publish(Uint8Array.of(1))
    await expect.poll(() => validate.mock.calls.map(([, from]) => from)).toEqual([a.peerId])
  })

  test('resumes after both streams were reset', async () => {
    const { a, b, bothHear } = await gossiping()
    for (const stream of [streamOf(a, b), streamOf(b, a)]) stream?.abort(new Error('lost'))
    await bothHear()
  })

  test('is retried less and less often if the peer refuses it', async () => {
    const { a, b } = await gossiping()
    const timesMs: number[] = []
    const refuse = (stream: Stream) => {
      timesMs.unshift(performance.now())
      stream.abort(new Error('no'))
    }
    await b.unhandle('/meshsub/1.2.0')
    await b.handle('/meshsub/1.2.0', refuse, { maxInboundStreams: 4 })
    streamOf(a, b)?.abort(new Error('lost'))
    await until('a retry skips a heartbeat', () => {
      const [lastMs = 0, beforeMs = lastMs] = timesMs
      return lastMs - beforeMs > 1_900
    })
  })
})

describe('Topic', () => {
  test('a message passes over a node that accepts it, and arrives once', async () => {
    const hosts = await Promise.all([startHost(), startHost(), startHost()])
    const [a, b, c] = hosts as [Host, Host, Host]
    const [ta, tb, tc] = [take(a), take(b), take(c)]
    await Promise.all([join(a, b), join(c, b)])
    await until(
      'all know of the topic',
      () => ta.topic.subscribers().length === 1 && tb.topic.subscribers().length === 2,
    )
    const bytes = randomBytes(MESSAGE_BYTES_MAX)
    expect(await ta.topic.publish(bytes)).toBe(1)
    await until('it arrives', () => tc.got.length === 1)
    expect(Buffer.from(tc.got[0]?.bytes ?? []).equals(bytes)).toBe(true)
    expect(tc.got[0]?.from).toBe(b.peerId)
    expect(tb.got).toHaveLength(1)
    expect(ta.got).toHaveLength(0)
  })

  test('what a node ignores or rejects goes no further; three rejects and the sender is not heard any more', async () => {
    const hosts = await Promise.all([startHost(), startHost(), startHost()])
    const [a, b, c] = hosts as [Host, Host, Host]
    const ta = take(a)
    const tb = take(b, (bytes) => (bytes[0] === 0 ? 'reject' : bytes[0] === 1 ? 'ignore' : 'accept'))
    const tc = take(c)
    await Promise.all([join(a, b), join(c, b)])
    await until(
      'all know of the topic',
      () => ta.topic.subscribers().length === 1 && tb.topic.subscribers().length === 2,
    )
    await ta.topic.publish(Uint8Array.of(1, 1))
    await ta.topic.publish(Uint8Array.of(2, 1))
    await until('what is accepted arrives', () => tc.got.length === 1)
    expect(tc.got[0]?.bytes).toEqual(Uint8Array.of(2, 1))
    for (const number of [1, 2, 3]) await ta.topic.publish(Uint8Array.of(0, number))
    await until('three are rejected', () => tb.got.length === 5)
    await until('the sender is ignored', async () => {
      const before = tb.got.length
      await ta.topic.publish(randomBytes(16).fill(2, 0, 1))
      await new Promise((resolve) => setTimeout(resolve, 300))
      return tb.got.length === before
    })
    expect(await tc.topic.publish(Uint8Array.of(2, 2))).toBe(1)
    await until('others are heard', () => tb.got.some(({ bytes }) => bytes[1] === 2 && bytes.length === 2))
  })

  test('alone, a message reaches nobody, which is no error; one too large is', async () => {
    const { topic } = take(await startHost())
    expect(await topic.publish(Uint8Array.of(1))).toBe(0)
    await expect(topic.publish(new Uint8Array(MESSAGE_BYTES_MAX + 1))).rejects.toThrow(RangeError)
  })

  test('gossip goes on after a connection was replaced by another', async () => {
    for (let round = 0; round < 5; round++) {
      const [a, b] = await Promise.all([startHost(), startHost()])
      const [ta, tb] = [take(a), take(b)]
      await Promise.allSettled([join(a, b), join(b, a)])
      await until(
        'both know of the topic',
        () => ta.topic.subscribers().length === 1 && tb.topic.subscribers().length === 1,
      )
      expect(await ta.topic.publish(Uint8Array.of(round, 1))).toBe(1)
      expect(await tb.topic.publish(Uint8Array.of(round, 2))).toBe(1)
      await until('both hear', () => ta.got.length === 1 && tb.got.length === 1)
    }
  })

  test('who connects a moment after a message passed still gets it', async () => {
    const [a, b, c] = await Promise.all([startHost(), startHost(), startHost()])
    const [ta, tb, tc] = [take(a), take(b), take(c)]
    await join(a, b)
    await until('both know of the topic', () => ta.topic.subscribers().length === 1)
    await ta.topic.publish(Uint8Array.of(1, 2, 3))
    await until('b has it', () => tb.got.length === 1)
    await join(c, b)
    await until('c has it', () => tc.got.length === 1, 4_000)
  })

  test('a topic can be left and joined again', async () => {
    const [a, b] = await Promise.all([startHost(), startHost()])
    const ta = take(a)
    take(b).topic[Symbol.dispose]()
    const again = take(b)
    await join(a, b)
    await until('known', () => ta.topic.subscribers().length === 1)
    await ta.topic.publish(Uint8Array.of(7))
    await until('it arrives', () => again.got.length === 1)
  })
})
