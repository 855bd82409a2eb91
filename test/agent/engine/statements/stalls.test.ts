/** When failed exchanges of statements end a connection. */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { Stalls } from '../../../../agent/engine/statements/stalls.ts'

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

it('cuts however often exchanges fail meanwhile, and ever more rarely', () => {
  const seconds: number[] = []
  const startMs = Date.now()
  const stalls = new Stalls(() => seconds.push((Date.now() - startMs) / 1_000) > 0)
  for (let second = 0; second < 2_000; second++) {
    stalls.failed('pear')
    vi.advanceTimersByTime(1_000)
  }
  expect(seconds).toEqual([25, 75, 175, 375, 775, 1_375, 1_975])
})

it('spares only a member whose comparison began after its last failure', () => {
  const cut: string[] = []
  const stalls = new Stalls((peerId) => cut.push(peerId) > 0)
  stalls.failed('apple')
  stalls.comparing('apple')()
  const succeed = stalls.comparing('pear')
  stalls.failed('pear')
  succeed()
  vi.runAllTimers()
  expect(cut).toEqual(['pear'])
})

it('comes back to a connection that was spared', () => {
  const cut = vi.fn(() => true).mockReturnValueOnce(false)
  new Stalls(cut).failed('pear')
  vi.advanceTimersByTime(100_000)
  expect(cut).toHaveBeenCalledTimes(2)
})
