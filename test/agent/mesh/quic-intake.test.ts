/** A flood of QUIC connections. */
import { expect, it, vi } from 'vitest'
import { QuicIntake } from '../../../agent/mesh/transports/quic-intake.ts'

it('serves a burst at once, frees it, and makes the next connection wait', async () => {
  const heap = { collect: vi.fn() }
  const accept = vi.fn(async () => ({}))
  const server = { inboundConnection: accept }
  new QuicIntake(heap).limit(server)
  await Promise.all(Array.from({ length: 1_024 }, () => server.inboundConnection()))
  expect(heap.collect).toHaveBeenCalledTimes(4)
  void server.inboundConnection()
  expect(accept).toHaveBeenCalledTimes(1_024)
})
