/** More UDP clients than a listener has room for. */
import { Duplex } from 'node:stream'
import { expect, it, vi } from 'vitest'
import { Datagrams } from '../../../../../agent/engine/tunnels/datagrams.ts'
import type { TunnelStream } from '../../../../../agent/engine/tunnels/tunnel-stream.ts'
import { DatagramFlows } from '../../../../../agent/features/services/tunnels/datagram-flows.ts'
import { localDatagrams } from '../../../../../agent/features/services/tunnels/local.ts'
import { until } from '../../../../support/agents.ts'
import { instance } from '../fake-services.ts'

it('evicts flows that have their answer, not those that wait for it', async () => {
  using flows = new DatagramFlows(() => undefined)
  const answered = new Set<string>()
  const open = async () => {
    const { near, far } = localDatagrams(instance())
    far.onDatagram((bytes) => far.send(bytes))
    return near
  }
  const ask = (key: string) => flows.send(key, Uint8Array.of(1), open, () => answered.add(key))
  for (let nth = 0; nth < 300; nth++) ask(String(nth))
  await until(() => answered.size === flows.size, { what: 'the burst is answered' })
  expect([answered.has('0'), answered.has('299')]).toEqual([true, false])
  ask('later')
  await until(() => answered.has('later'), { what: 'a later client finds room' })
  expect(flows.size).toBe(256)
})

it.each([
  ['STUN', `000100002112a442${'00'.repeat(12)}`],
  ['QUIC', `c000000001${'00'.repeat(20)}`],
])('lets no page evict or keep out other clients with %s', async (_, hex) => {
  using flows = new DatagramFlows(() => undefined)
  const opened: string[] = []
  const answered: string[] = []
  const send = (key: string, bytes: Uint8Array) => {
    const open = async () => {
      opened.push(key)
      const { near, far } = localDatagrams(instance())
      far.onDatagram((one) => one.byteLength === 1 && far.send(one))
      return near
    }
    flows.send(key, bytes, open, () => answered.push(key))
  }
  send('game', Uint8Array.of(1))
  await until(() => answered.length === 1, { what: 'the game is answered' })
  for (let nth = 0; nth < 300; nth++) send(`page ${nth}`, Buffer.from(hex, 'hex'))
  for (const key of ['game', 'later']) send(key, Uint8Array.of(1))
  expect(opened.filter((key) => !key.startsWith('page'))).toEqual(['game', 'later'])
})

it.each([
  ['statsd', [20, 1]],
  ['return', [20, 1]],
  ['coturn', [28, 28, 20, 1]],
  ['calls-webrtc', [28, 28, 20, 1]],
])('passes STUN with a user name to %s only if it is named for WebRTC', async (service, lengths) => {
  using flows = new DatagramFlows(() => undefined)
  const arrived: number[] = []
  const open = async () => {
    const { near, far } = localDatagrams({ ...instance(), service })
    far.onDatagram(({ byteLength }) => arrived.push(byteLength))
    return near
  }
  const [id, user] = [`2112a442${'00'.repeat(12)}`, '0006000461626364']
  for (const hex of [`00030008${id}${user}`, `00010008${id}${user}`, `00010000${id}`, '01'])
    flows.send('page', Buffer.from(hex, 'hex'), open, () => undefined)
  await until(() => arrived.includes(1), { what: 'the last one has arrived' })
  expect(arrived).toEqual(lengths)
})

it.each([
  [100, 60],
  [60_000, 6],
])('of 60 datagrams of %i bytes that wait for the tunnel, sends %i', async (sizeBytes, count) => {
  using flows = new DatagramFlows(() => undefined)
  const { near } = localDatagrams(instance())
  const send = vi.spyOn(near, 'send').mockReturnValue()
  const open = async () => near
  for (let nth = 0; nth < 60; nth++) flows.send('statsd', new Uint8Array(sizeBytes), open, () => undefined)
  await expect.poll(() => send.mock.calls.length).toBe(count)
})

it('limits what waits in all listeners together, and still queues a query', async () => {
  const sent = async () => {
    using flows = new DatagramFlows(() => undefined)
    const { near, far } = localDatagrams(instance())
    const sizes: number[] = []
    far.onDatagram(({ byteLength }) => sizes.push(byteLength))
    for (const size of [60_000, 100]) flows.send('honest', new Uint8Array(size), async () => near, vi.fn())
    await expect.poll(() => sizes).toContain(100)
    return sizes
  }
  {
    using flood = new DatagramFlows(() => undefined)
    const large = new Uint8Array(60_000)
    for (let nth = 0; nth < 800; nth++) flood.send(String(nth % 200), large, () => new Promise(() => {}), vi.fn())
    expect(await sent()).toEqual([100])
  }
  expect(await sent()).toEqual([60_000, 100])
})

it('queues few empty datagrams for a tunnel that has stalled', () => {
  const stalled = new Duplex({ read() {}, write() {} })
  const datagrams = new Datagrams(stalled as TunnelStream)
  for (let nth = 0; nth < 10_000; nth++) datagrams.send(new Uint8Array(0))
  expect(stalled.writableLength).toBeGreaterThan(1_000)
  expect(stalled.writableLength).toBeLessThan(3_000)
})
