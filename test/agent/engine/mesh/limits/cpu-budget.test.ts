/** The budget for decoding strangers' input. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { cpuMs } from '../../../../../agent/base/slices.ts'
import { CpuBudget } from '../../../../../agent/engine/mesh/limits/cpu-budget.ts'

it('allows a burst, then only its share, and charges for failures too', () => {
  let [nowMs, usedMs] = [0, 0]
  vi.spyOn(performance, 'now').mockImplementation(() => nowMs)
  vi.spyOn(process, 'threadCpuUsage').mockImplementation(() => ({ user: usedMs * 1_000, system: 0 }))
  onTestFinished(() => void vi.restoreAllMocks())
  const budget = new CpuBudget(0.1)
  const decode = () => {
    usedMs += 50
    throw new Error('malformed')
  }
  for (; nowMs < 10_000; nowMs += 50) if (budget.waitMs === 0) expect(() => budget.spend(decode)).toThrow()
  expect(usedMs).toBe(1_300)
})

it('measures bursts that are shorter than a tick of the kernel', async () => {
  const measured: number[] = []
  for (let burst = 0; burst < 41; burst++) {
    await new Promise((resolve) => setImmediate(resolve))
    const [startedMs, endMs] = [cpuMs(), performance.now() + 0.2]
    while (performance.now() < endMs);
    measured.push(cpuMs() - startedMs)
  }
  expect(measured.toSorted((a, b) => a - b)[20]).toBeGreaterThan(0.1)
})
