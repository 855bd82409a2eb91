/** A flood of QUIC connections. */
import { expect, it, vi } from 'vitest'
import { processHeap } from '../../../agent/memory.ts'
import { StrangersTime } from '../../../agent/mesh/limits/strangers-time.ts'
import { ABANDONED_BYTES_MAX, QuicIntake } from '../../../agent/mesh/transports/quic-intake.ts'
import { join, startHost } from './nodes.ts'

it('serves a burst at once, frees it, and makes the next connection wait', async () => {
  const heap = { collect: vi.fn() }
  const accept = vi.fn(async () => ({}))
  const server = { inboundConnection: accept }
  new QuicIntake(async () => undefined, heap).limit(server)
  await Promise.all(Array.from({ length: 1_024 }, () => server.inboundConnection()))
  expect(heap.collect).toHaveBeenCalledTimes(4)
  void server.inboundConnection()
  expect(accept).toHaveBeenCalledTimes(1_024)
})

it("takes every connection of the package's listener in a turn that is charged to strangers", async () => {
  using turn = vi.spyOn(StrangersTime.prototype, 'urgentTurn')
  const host = await startHost({ listen: ['/ip4/127.0.0.1/udp/0/quic-v1'] })
  // The package starts its first accept before the hook is in place.
  for (let nth = 0; nth < 3; nth++) await join(await startHost(), host)
  expect(turn.mock.calls.length).toBeGreaterThanOrEqual(2)
})

it('frees what closed connections have left, once that is much', () => {
  const heap = { collect: vi.fn() }
  const intake = new QuicIntake(async () => undefined, heap)
  for (let nth = 0; nth < 5; nth++) intake.abandon(ABANDONED_BYTES_MAX / 2)
  expect(heap.collect).toHaveBeenCalledTimes(2)
})

it('keeps no connection in memory while it waits for the next', async () => {
  const accepted: WeakRef<object>[] = []
  using _watch = vi.spyOn(QuicIntake.prototype, 'limit').mockImplementation((server) => {
    const accept = server.inboundConnection.bind(server)
    server.inboundConnection = async () => {
      const connection = await accept()
      accepted.push(new WeakRef(connection as object))
      return connection
    }
  })
  const host = await startHost({ listen: ['/ip4/127.0.0.1/udp/0/quic-v1'] })
  for (let nth = 0; nth < 3; nth++) {
    const peer = await startHost()
    await join(peer, host)
    await peer[Symbol.asyncDispose]()
  }
  const isOneFreed = () => {
    processHeap().collect()
    return accepted.some((connection) => connection.deref() === undefined)
  }
  // `until` would take minutes to give up, since each collection blocks the event loop.
  await expect.poll(isOneFreed, { timeout: 20_000 }).toBe(true)
})
