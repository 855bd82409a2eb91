/** Input that would be expensive to decode or buffer is refused before libp2p sees it. */
import { yamux } from '@chainsafe/libp2p-yamux'
import { type Stream, StreamMessageEvent } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { multiaddr } from '@multiformats/multiaddr'
import * as fc from 'fast-check'
import { expect, onTestFinished, test, vi } from 'vitest'
import { Topic } from '../../../../../agent/engine/mesh/gossip.ts'
import { checkRpc } from '../../../../../agent/engine/mesh/limits/gossip-fields.ts'
import { StrangersTime } from '../../../../../agent/engine/mesh/limits/strangers-time.ts'
import { inputGuards, KAD_PROTOCOL as KAD, peersIn } from '../../../../../agent/engine/mesh/limits/stream-input.ts'
import { patchOutput } from '../../../../../agent/engine/mesh/patches/gossipsub-output.ts'
import { patchMuxer } from '../../../../../agent/engine/mesh/patches/yamux.ts'
import { encodeFrame } from '../../../../../protocols/frame.ts'
import { soon } from '../../../../support/waiting.ts'
import { addressesOf, join, pubsubOf, quiet, startHost, until } from '../nodes.ts'

const IDENTIFY = '/ipfs/id/1.0.0'
const PUSH = '/ipfs/id/push/1.0.0'

/** A field nested along this path of field numbers. */
const field = (path: number[], bytes: number) =>
  path.reduceRight((body, number) => Buffer.concat([Buffer.of(number * 8 + 2), encodeFrame(body)]), Buffer.alloc(bytes))
const times = (count: number, bytes: Uint8Array) => Buffer.alloc(count * bytes.byteLength, bytes)

const wrapped = (number: number, ...parts: Uint8Array[]) =>
  Buffer.concat([Buffer.of(number * 8 + 2), encodeFrame(Buffer.concat(parts))])

/** What reaches the reader when the input arrives in small chunks; undefined if the stream is reset. */
function readFrom(protocol: string, direction: string, input: Uint8Array): Buffer | undefined {
  const abort = vi.fn()
  const stream = Object.assign(new EventTarget(), { direction, close: vi.fn(), abort }) as unknown as Stream
  void inputGuards(protocol, { turn: vi.fn() })[0]?.(stream, {} as never, vi.fn())
  const delivered: Uint8Array[] = []
  stream.addEventListener('message', ({ data }) => void delivered.push(data.subarray()))
  for (let at = 0; at < input.byteLength; at += 7)
    stream.dispatchEvent(new StreamMessageEvent(input.subarray(at, at + 7)))
  if (abort.mock.calls.length === 0) return Buffer.concat(delivered)
  expect(Buffer.concat(delivered).byteLength).toBeLessThan(input.byteLength)
  return undefined
}

test('identify is answered only in the turn of the peer that asks', async () => {
  const stream = Object.assign(new EventTarget(), { direction: 'inbound', status: 'open' }) as unknown as Stream
  const [turn, answer] = [Promise.withResolvers<void>(), vi.fn()]
  const passed = inputGuards(IDENTIFY, { turn: () => turn.promise }).at(-1)?.(stream, {} as never, answer)
  expect(answer).not.toHaveBeenCalled()
  turn.resolve()
  await passed
  expect(answer).toHaveBeenCalled()
})

test('a peer that refuses gossip streams cannot prompt more than a few', async () => {
  const create = vi.fn(async (_peer: string, _connection: object) => undefined)
  const pubsub = Object.assign(Object.create(pubsubOf(await startHost())), {
    createOutboundStream: create,
    addEventListener: vi.fn(),
  })
  patchOutput(pubsub, { rpcBytesMax: 0, connectionsOf: () => [], mayRelay: () => true })
  const connection = {}
  for (let nth = 0; nth < 100; nth++) await pubsub.createOutboundStream('peer', connection)
  expect(create).toHaveBeenCalledTimes(4)
  await pubsub.createOutboundStream('peer', {})
  expect(create).toHaveBeenCalledTimes(5)
})

const passes = (...input: Parameters<typeof readFrom>) => Boolean(readFrom(...input)?.byteLength)

test.each([
  ['a DHT key', KAD, 'inbound', [2]],
  ["a provider's address", KAD, 'inbound', [9, 2]],
  ["a closer peer's id", KAD, 'outbound', [8, 1]],
  ["a closer peer's address", KAD, 'outbound', [8, 2]],
  ['a listen address', PUSH, 'inbound', [2]],
  ['an observed address', IDENTIFY, 'outbound', [4]],
  ['a signed address', IDENTIFY, 'outbound', [8, 3, 3, 1]],
])('the length of %s is limited', (_what, protocol, direction, path) => {
  expect(passes(protocol, direction, encodeFrame(field(path, 100)))).toBe(true)
  expect(passes(protocol, direction, encodeFrame(field(path, 1_000)))).toBe(false)
})

test.each([
  [IDENTIFY, 'outbound'],
  [PUSH, 'inbound'],
])(
  '%s reaches the library without observed, signed or slow addresses, or repeated protocols',
  (protocol, direction) => {
    const protocolOf = (name: string) => wrapped(3, Buffer.from(name))
    const used = Buffer.concat([field([1], 36), field([5], 9), field([6], 9), protocolOf('/a'), protocolOf('/b')])
    const address = wrapped(2, multiaddr('/ip4/192.0.2.1/tcp/7477').bytes)
    const unused = Buffer.concat([field([4], 20), field([2], 380), field([8, 3, 3, 1], 380)])
    const sent = encodeFrame(Buffer.concat([address, unused, used, protocolOf('/a'), protocolOf('\ufeff/a')]))
    expect(readFrom(protocol, direction, times(2, sent))).toEqual(times(2, encodeFrame(Buffer.concat([used, address]))))
  },
)

test('an observed address that is valid only as bytes does not break the host', async () => {
  const [liar, victim] = [await startHost(), await startHost()]
  // /ip4/192.0.3.1/udp/1/dns/a/b/c
  const observed = wrapped(4, Buffer.from('04c00003019102000135', 'hex'), encodeFrame(Buffer.from('a/b/c')))
  const key = wrapped(1, peerIdFromString(liar.peerId).toMultihash().digest)
  await liar.unhandle(IDENTIFY)
  await liar.handle(
    IDENTIFY,
    async (stream) => {
      stream.send(encodeFrame(Buffer.concat([key, observed, wrapped(3, Buffer.from('/liar'))])))
      await stream.close()
    },
    { maxStreams: 1, maxInboundStreams: 1 },
  )
  const identified = vi.fn()
  victim.onPeer(identified)
  await join(liar, victim)
  await until('it is identified', () => identified.mock.calls.length > 0)
  expect(() => addressesOf(victim)).not.toThrow()
})

test('an identify push that is refused its turn is not processed', async () => {
  const [sender, receiver] = [await startHost(), await startHost()]
  await join(sender, receiver)
  const push = async (address: string) => {
    const stream = await sender.openStream(receiver.peerId, PUSH, soon())
    stream.send(encodeFrame(wrapped(2, multiaddr(address).bytes)))
    await stream.close()
    await until('it is read', () => stream.status !== 'open' && stream.status !== 'closing')
  }
  const stored = async () => (await receiver.addressesOf(sender.peerId)).join()
  const turn = vi.spyOn(StrangersTime.prototype, 'turn').mockRejectedValue(new Error('too much work'))
  onTestFinished(() => turn.mockRestore())
  // The reset may arrive before the message is written.
  await push('/ip4/192.0.2.1/tcp/1').catch(() => undefined)
  await receiver.ping(sender.peerId, soon())
  expect(await stored()).not.toContain('192.0.2.1')
  turn.mockRestore()
  await push('/ip4/192.0.2.2/tcp/1')
  await until('the next one is stored', async () => (await stored()).includes('192.0.2.2'))
})

test('a padded length is refused', () => {
  expect(passes(KAD, 'inbound', Buffer.from('808080808080808000', 'hex'))).toBe(false)
})

test('providers, addresses, protocols, unknown fields and messages are counted', () => {
  const provider = field([9, 1], 38)
  expect(passes(KAD, 'outbound', encodeFrame(times(500, provider)))).toBe(true)
  expect(passes(KAD, 'inbound', encodeFrame(times(2, provider)))).toBe(false)
  expect(passes(KAD, 'inbound', encodeFrame(field([8, 1], 38)))).toBe(false)
  expect(passes(KAD, 'inbound', encodeFrame(field([15], 20_000)))).toBe(false)
  expect(passes(KAD, 'inbound', times(20, encodeFrame(provider)))).toBe(false)
  expect(passes(PUSH, 'inbound', encodeFrame(times(300, field([2], 8))))).toBe(false)
  expect(passes(PUSH, 'inbound', encodeFrame(times(100, field([3], 20))))).toBe(true)
  expect(passes(PUSH, 'inbound', encodeFrame(times(3_000, field([3], 2))))).toBe(false)
  expect(passes(KAD, 'inbound', encodeFrame(times(10_000, field([15], 0))))).toBe(false)
})

test('ids, keys and addresses in gossip are limited', () => {
  for (const path of [
    [2, 1],
    [2, 6],
    [3, 4, 2, 1],
    [3, 4, 2, 2, 3, 3, 1],
  ])
    expect(() => checkRpc(field(path, 3_000))).toThrow('too long')
  expect(() => checkRpc(field([3, 5, 1], 64))).not.toThrow()
  expect(() => checkRpc(field([3, 5, 1], 65))).toThrow('too long')
})

test('a flooded ping stream is reset, and later pings work', async () => {
  const [a, b] = [await startHost(), await startHost()]
  await join(a, b)
  const stream = await a.openStream(b.peerId, '/ipfs/ping/1.0.0', soon())
  stream.send(Buffer.alloc(100_000))
  await until('it is reset', () => stream.status === 'reset', 5_000)
  expect((await a.ping(b.peerId, soon())).rttMs).toBeGreaterThan(0)
})

test.each([
  ['data that fits the window', '000000000000000100000400', 0],
  ['data beyond the window', '000000000000000100000401', 1],
  ['gigabytes of data', '0000000000000001f0000000', 1],
  ['a new stream', '000100010000000100000000', 0],
  ['a new stream after go-away', '000300000000000000000000000100010000000100000000', 1],
])('yamux headers for %s (%s) cause %i aborts', (_what, headers, aborts) => {
  const log = Object.assign(vi.fn(), { trace: vi.fn(), error: vi.fn(), newScope: (): unknown => log })
  const channel = Object.assign(new EventTarget(), { log, send: vi.fn(), abort: vi.fn() })
  patchMuxer(yamux({ enableKeepAlive: false })().createStreamMuxer(channel as never), 0x400)
  channel.dispatchEvent(new StreamMessageEvent(Buffer.from(headers, 'hex')))
  expect(channel.abort).toHaveBeenCalledTimes(aborts)
})

test('gossip on other topics is dropped unverified, but subscriptions to them are remembered', async () => {
  const [a, b] = [await startHost(), await startHost()]
  const verify = vi.spyOn(pubsubOf(b) as unknown as { validateReceivedMessage(): unknown }, 'validateReceivedMessage')
  Topic.join(pubsubOf(a), 'late', quiet)
  await join(a, b)
  await until('the subscription arrives', () => pubsubOf(b).getSubscribers('late').length === 1)
  Topic.join(pubsubOf(b), 'late', quiet)
  const sender = pubsubOf(a) as unknown as { sendRpc(to: string, rpc: object): void }
  sender.sendRpc(b.peerId, { messages: [{ topic: 'other' }, { topic: 'late' }] })
  await until('a message is verified', () => verify.mock.calls.length > 0)
  expect(verify.mock.calls).toMatchObject([[{}, { topic: 'late' }]])
})

test('the rest of an RPC is dropped once its sender is graylisted', async () => {
  const [a, b] = [await startHost(), await startHost()]
  const topics = [a, b].map((host) => Topic.join(pubsubOf(host), 't', quiet))
  await join(a, b)
  await until('they gossip', () => topics.every((topic) => topic.subscribers().length === 1))
  const receiver = pubsubOf(b) as unknown as { validateReceivedMessage(): unknown; acceptFrom(): boolean }
  const verify = vi.spyOn(receiver, 'validateReceivedMessage')
  const accept = vi.spyOn(receiver, 'acceptFrom').mockImplementation(() => verify.mock.calls.length < 3)
  const sender = pubsubOf(a) as unknown as { sendRpc(to: string, rpc: object): void }
  sender.sendRpc(b.peerId, { messages: Array(10).fill({ topic: 't' }) })
  await until('it is refused', () => accept.mock.results.some(({ value }) => value === false))
  accept.mockReturnValue(true)
  const last = { topic: 't', data: Uint8Array.of(1) }
  sender.sendRpc(b.peerId, { messages: [last] })
  await until('the next RPC is read', () => verify.mock.calls.length > 3)
  expect(verify.mock.calls.slice(3)).toMatchObject([[{}, last]])
})

test('the peers of a DHT response are read whatever other fields lie between them', async () => {
  const bytes = fc.uint8Array({ minLength: 1, maxLength: 200 }).map((one) => Buffer.from(one))
  const id = fc
    .uint8Array({ minLength: 32, maxLength: 32 })
    .map((key) => Buffer.concat([Buffer.from('002408011220', 'hex'), key]))
  const peers = fc.array(fc.record({ id, multiaddrs: fc.array(bytes, { maxLength: 4 }) }), { maxLength: 4 })
  await fc.assert(
    fc.property(peers, peers, bytes, (closer, providers, junk) => {
      // A type, an unknown field, and a peer without a key.
      const others = Buffer.concat([Buffer.of(8, 4), wrapped(15, junk), wrapped(9, wrapped(1, junk))])
      const listed = (number: number, all: typeof closer) =>
        all.flatMap(({ id, multiaddrs }) => [
          others,
          wrapped(number, wrapped(1, id), Buffer.of(24, 1), ...multiaddrs.map((one) => wrapped(2, one))),
        ])
      expect(peersIn(Buffer.concat([...listed(9, providers), ...listed(8, closer), others]))).toEqual({
        closer,
        providers,
      })
    }),
  )
})

test('keeps no more of a peer’s addresses in a DHT response than will be read', () => {
  const id = Buffer.concat([Buffer.from('002408011220', 'hex'), Buffer.alloc(32)])
  const addresses = Array.from({ length: 256 }, (_, nth) => wrapped(2, Buffer.of(nth)))
  const [peer] = peersIn(wrapped(8, wrapped(1, id), ...addresses)).closer
  expect(peer?.multiaddrs).toHaveLength(32)
})

test('refuses a message that repeats its topic', () => {
  const topic = [0x22, 1, 0x61]
  expect(() => checkRpc(Uint8Array.of(0x12, 3, ...topic))).not.toThrow()
  expect(() => checkRpc(Uint8Array.of(0x12, 6, ...topic, ...topic))).toThrow('too many fields')
})
