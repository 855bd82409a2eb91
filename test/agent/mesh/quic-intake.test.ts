/** A flood of QUIC connections. */
import { expect, it, vi } from 'vitest'
import { StrangersTime } from '../../../agent/mesh/limits/strangers-time.ts'
import { QuicIntake } from '../../../agent/mesh/transports/quic-intake.ts'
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
