/** When a transfer from members gives way to an upstream. */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { MinimumRate } from '../../../../../agent/engine/content/fetch/minimum-rate.ts'

const KIB = 1024
const hasUpstream = async () => true

beforeEach(() => void vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'performance'] }))
afterEach(() => void vi.useRealTimers())

async function receive(watches: { received(bytes: number): void }[], bytesPerSecond: number, seconds: number) {
  for (let second = 0; second < seconds; second++) {
    for (const watch of watches) watch.received(bytesPerSecond)
    await vi.advanceTimersByTimeAsync(1_000)
  }
}

it('ends a trickle within seconds, however fast it began', async () => {
  using watch = new MinimumRate().watch(0, hasUpstream)
  await receive([watch], 100_000 * KIB, 20)
  expect(watch.signal.aborted).toBe(false)
  await receive([watch], 16 * KIB, 12)
  expect(watch.signal.reason).toMatchObject({ code: 'not-found' })
})

it('spares transfers that are slow because they share the link', async () => {
  const rate = new MinimumRate()
  const watches = Array.from({ length: 20 }, () => rate.watch(0, hasUpstream))
  await receive(watches, 16 * KIB, 60)
  expect(watches.filter(({ signal }) => signal.aborted)).toEqual([])
})

it('spares one that is paused, one without an upstream, and a large one at its start', async () => {
  const rate = new MinimumRate()
  const isDown = vi.fn(() => Promise.reject(new Error('down')))
  const watches = [rate.watch(0, hasUpstream, () => true), rate.watch(0, isDown), rate.watch(8 * 2 ** 30, hasUpstream)]
  await receive(watches, 0, 60)
  expect(watches.filter(({ signal }) => signal.aborted)).toEqual([])
  expect(isDown).toHaveBeenCalledOnce()
})
