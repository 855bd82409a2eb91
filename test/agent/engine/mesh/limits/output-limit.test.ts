/** With `upload_rate`, what any protocol sends to strangers is limited. */
import { randomBytes } from 'node:crypto'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { ProtocolTraffic } from '../../../../../agent/engine/content/serve/protocol-traffic.ts'
import { Topic } from '../../../../../agent/engine/mesh/gossip.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { soon } from '../../../../support/waiting.ts'
import { join, pubsubOf, quiet, startHost, until } from '../nodes.ts'

const PROTOCOL = '/test/bulk/1'
const BYTES = randomBytes(768 * 1024)

describe.each(['/ip4/127.0.0.1/tcp/0', '/ip4/127.0.0.1/udp/0/quic-v1'])('over %s', (listen) => {
  async function send(opener: 'sender' | 'peer', isMember: boolean) {
    const [sender, peer] = await Promise.all([startHost({ listen: [listen] }), startHost({ listen: [listen] })])
    using limit = new ProtocolTraffic({ rateBytes: undefined, isMember: () => isMember, hostOf: () => '192.0.2.1' })
    const turn = vi.spyOn(limit, 'turn')
    sender.useOutputLimit(limit)
    const [from, to] = opener === 'sender' ? [sender, peer] : [peer, sender]
    const accepted = Promise.withResolvers<Frames>()
    await to.handle(PROTOCOL, (stream) => accepted.resolve(new Frames(stream)), { maxInboundStreams: 1 })
    await join(from, to)
    const opened = new Frames(await from.openStream(to.peerId, PROTOCOL, soon()))
    const [writer, reader] = opener === 'sender' ? [opened, await accepted.promise] : [await accepted.promise, opened]
    const startedMs = performance.now()
    limit.setRate(4 * BYTES.byteLength)
    const [got] = await Promise.all([reader.read(soon()), writer.write(BYTES, soon()).then(() => writer.close())])
    expect(got && BYTES.equals(got)).toBe(true)
    return { tookMs: performance.now() - startedMs, turns: turn.mock.calls.length }
  }

  it.each(['sender', 'peer'] as const)('a stranger gets a quarter of it if the %s opens the stream', async (opener) => {
    expect((await send(opener, false)).tookMs).toBeGreaterThan(900)
  })

  it('a member does not wait', async () => {
    expect((await send('peer', true)).turns).toBe(0)
  })
})

it('others’ gossip is dropped instead of queued, and this node’s own is not', async () => {
  const [sender, peer] = await Promise.all([startHost(), startHost()])
  using limit = new ProtocolTraffic({ rateBytes: 1, isMember: () => false, hostOf: () => '192.0.2.1' })
  sender.useOutputLimit(limit)
  using ours = Topic.join(pubsubOf(sender), 'topic', quiet)
  using theirs = Topic.join(pubsubOf(peer), 'topic', quiet)
  const sizes: number[] = []
  theirs.subscribe(({ byteLength }) => {
    sizes.push(byteLength)
    return 'ignore'
  })
  await join(peer, sender)
  await until('small messages are relayed', async () => (await ours.publish(randomBytes(8), { isRelayed: true })) > 0)
  for (let nth = 0; nth < 40; nth++) await ours.publish(randomBytes(60_000), { isRelayed: true })
  await ours.publish(randomBytes(70_000))
  await until('its own has arrived', () => sizes.includes(70_000))
  expect(sizes.length).toBeLessThan(10)
})

it('a range gets ahead neither by saving up nor by a large response', async () => {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  using limit = new ProtocolTraffic({ rateBytes: 1, isMember: () => false, hostOf: (peerId) => `${peerId}.1` })
  const { signal } = new AbortController()
  void limit.turn('steady', 2 ** 30, signal)
  for (let nth = 0; nth < 400; nth++) {
    void limit.turn('saver', 1, signal)
    await vi.advanceTimersByTimeAsync(50)
  }
  void limit.turn('saver', 2 ** 20, signal)
  const served = vi.fn()
  void limit.turn('newcomer', 100, signal).then(served)
  await vi.advanceTimersByTimeAsync(500)
  expect(served).toHaveBeenCalled()
})
