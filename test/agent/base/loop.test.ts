/** Background loops, on a fake clock. */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { every, Loop } from '../../../agent/base/loop.ts'

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms))

/** Notes when each round starts. */
function timed(work: (signal: AbortSignal, nth: number) => unknown = () => {}) {
  const [starts, zero] = [[], performance.now()]
  const round = (signal) => {
    starts.push(performance.now() - zero)
    return work(signal, starts.length)
  }
  return { starts, round }
}

it('pauses between rounds, so that slow rounds do not overlap', async () => {
  const { starts, round } = timed(() => sleep(250))
  using _loop = every(100, round)
  await vi.advanceTimersByTimeAsync(1_000)
  expect(starts).toEqual([100, 450, 800])
})

it('runs one round for many wakes, at the earliest time asked for', () => {
  const { starts, round } = timed()
  using loop = new Loop(round)
  loop.wake(300).wake(100).wake(200)
  vi.advanceTimersByTime(1_000)
  loop.wake(100).cancel().wake(500)
  vi.advanceTimersByTime(1_000)
  expect(starts).toEqual([100, 1_500])
})

it('does not lose a wake that comes during a round', async () => {
  const { starts, round } = timed(() => sleep(100))
  using loop = new Loop(round).wake(10)
  await vi.advanceTimersByTimeAsync(50)
  loop.wake(5)
  await vi.advanceTimersByTimeAsync(1_000)
  expect(starts).toEqual([10, expect.closeTo(110, -1)])
})

it('retries after growing pauses, and starts over after a success', async () => {
  const errors = []
  const { starts, round } = timed(async (_, nth) => {
    if (nth !== 4) throw new Error(`round ${nth}`)
  })
  const retry = { firstMs: 10, longestMs: 30, onError: ({ message }) => errors.push(message) }
  using _loop = new Loop(round, { everyMs: 100, retry })
  await vi.advanceTimersByTimeAsync(275)
  expect(starts).toEqual([100, 110, 130, 160, 260, 270])
  expect(errors).toEqual([1, 2, 3, 5, 6].map((nth) => `round ${nth}`))
})

it('lets an error escape if it has no retry', () => {
  using _loop = every(10, () => {
    throw new Error('a bug')
  })
  expect(() => vi.advanceTimersByTime(10)).toThrow('a bug')
})

it('aborts the running round when disposed, waits for it, and starts no other', async () => {
  let hasEnded = false
  const { starts, round } = timed(async (signal) => {
    await sleep(50)
    hasEnded = true
    signal.throwIfAborted()
  })
  const loop = every(10, round)
  await vi.advanceTimersByTimeAsync(20)
  const disposal = loop[Symbol.asyncDispose]().then(() => hasEnded)
  loop.wake()
  await vi.advanceTimersByTimeAsync(1_000)
  expect([await disposal, starts]).toEqual([true, [10]])
})
