/** Work that records call for is merged and paced. */
import { expect, it, vi } from 'vitest'
import { cpuMs } from '../../../../agent/base/slices.ts'
import { Backlog, PacedWork } from '../../../../agent/engine/catalog/paced-work.ts'

it('runs repeated work once, later, and again if it is asked for while it runs', async () => {
  using backlog = new Backlog(false)
  const done: string[] = []
  for (let nth = 0; nth < 1_000; nth++) backlog.add('a', () => done.push('a'))
  backlog.add('b', () => backlog.add('b', () => done.push('b')))
  expect(done).toEqual([])
  await expect.poll(() => done).toEqual(['a', 'b'])
})

it('splits one share among the busy jobs of the open network', () => {
  using _clock = vi.spyOn(performance, 'now').mockReturnValue(performance.now())
  const burstMs = (paced: PacedWork) => {
    const startedMs = cpuMs()
    while (paced.waitMs === 0) paced.run(() => true)
    return cpuMs() - startedMs
  }
  const [first = 0, , third = 0, closed = 0] = [false, false, false, true].map((one) => burstMs(new PacedWork(one)))
  expect(third).toBeLessThan(first / 2)
  expect(closed).toBeGreaterThan(first * 0.7)
})
