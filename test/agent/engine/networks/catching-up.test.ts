/** How long clients wait after a start. */
import { afterEach, expect, it, vi } from 'vitest'
import { CatchingUp, waitWhile } from '../../../../agent/engine/networks/catching-up.ts'

afterEach(() => void vi.useRealTimers())

it.each([
  { hasSynced: true, isConnected: true, seconds: 0 },
  { hasSynced: false, isConnected: false, seconds: 4 },
  { hasSynced: false, isConnected: true, seconds: 10 },
])('ends in time: %j', ({ hasSynced, isConnected, seconds }) => {
  vi.useFakeTimers({ toFake: ['performance'] })
  const catchingUp = new CatchingUp({ hasSynced: () => hasSynced, isConnected: () => isConnected })
  for (let second = 0; second < 12; second++) {
    expect([catchingUp.isUnderWay, catchingUp.expectsOffers]).toEqual([second < seconds, second < Math.max(seconds, 3)])
    vi.advanceTimersByTime(1_000)
  }
})

it('ends for a client that has left', async () => {
  await expect(waitWhile(() => true, AbortSignal.abort(new Error('gone')))).rejects.toThrow('gone')
})

it('gives any number of waiters a twentieth of the time, in turns', async () => {
  let [nowMs, isOver] = [0, false]
  using _now = vi.spyOn(performance, 'now').mockImplementation(() => nowMs)
  const asked: number[] = []
  const waits = Array.from({ length: 100 }, (_, nth) =>
    waitWhile(() => {
      if (isOver) return false
      nowMs++
      if (asked.push(nth) === 106) queueMicrotask(() => (isOver = true))
      return true
    }),
  )
  await Promise.all(waits)
  expect(asked.slice(100)).toEqual([0, 1, 2, 3, 4, 5, 6, 7, 8, 9])
})
