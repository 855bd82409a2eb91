/** When memory that was freed is given back to the machine. */
import { execFileSync } from 'node:child_process'
import { expect, it, onTestFinished, vi } from 'vitest'
import { FreedMemory, giveBack, IdleCollector } from '../../../agent/linux/memory.ts'
import { SOON_MS_MAX } from '../../support/waiting.ts'
import { memoryLog } from '../features/nix/peers.ts'

const MIB = 2 ** 20

function grown(by: number, freed: number) {
  let rss = 100 * MIB
  let trims = 0
  const memory = new FreedMemory({
    log: memoryLog(),
    rssBytes: () => rss,
    loadTrim: async () => async () => {
      trims++
      rss -= freed
    },
    lookMs: 1,
  })
  rss += by
  return { memory, trims: () => trims, rss: () => rss }
}

it('is searched for when the process has grown, and not any more when it has shrunk', async () => {
  const { memory, trims, rss } = grown(60 * MIB, 50 * MIB)
  using _memory = memory
  await vi.waitFor(() => expect(rss()).toBe(110 * MIB), SOON_MS_MAX)
  await new Promise((resolve) => setTimeout(resolve, 20))
  expect(trims()).toBe(1)
})

it('is not searched for while the process has not grown', async () => {
  const { memory, trims } = grown(10 * MIB, 10 * MIB)
  using _memory = memory
  await new Promise((resolve) => setTimeout(resolve, 20))
  expect(trims()).toBe(0)
})

it('is searched for ever less often when there is none', async () => {
  const { memory, trims } = grown(60 * MIB, 0)
  using _memory = memory
  let looks = 0
  const counter = setInterval(() => looks++, 1)
  await vi.waitFor(() => expect(trims()).toBeGreaterThanOrEqual(4), SOON_MS_MAX)
  clearInterval(counter)
  expect(looks).toBeGreaterThan(10)
})

it('is left alone where the C library cannot say', async () => {
  let rss = 0
  let loads = 0
  using _memory = new FreedMemory({
    log: memoryLog(),
    rssBytes: () => rss,
    loadTrim: async () => {
      loads++
      return undefined
    },
    lookMs: 1,
  })
  rss = 200 * MIB
  await vi.waitFor(() => expect(loads).toBe(1), SOON_MS_MAX)
  await new Promise((resolve) => setTimeout(resolve, 20))
  expect(loads).toBe(1)
})

it('keeps the young generation small without a launcher', () => {
  const script = `
    import { getHeapSpaceStatistics } from 'node:v8'
    import { tuneHeap } from '${new URL('../../../agent/linux/memory.ts', import.meta.url).href}'
    const youngBytes = () => getHeapSpaceStatistics().find((space) => space.space_name === 'new_space').space_size
    tuneHeap()
    const alive = []
    const sizes = []
    for (let nth = 0; nth < 2e6; nth++) {
      alive[nth % 3e5] = { nth }
      if (nth % 2e4 === 0) sizes.push(youngBytes())
    }
    process.stdout.write(String(sizes.sort((a, b) => a - b)[sizes.length / 2]))`
  // The median, because V8 exceeds the size for moments on a busy machine. It is 4 MiB, and 64 without tuning.
  expect(Number(execFileSync(process.execPath, ['--input-type=module', '-e', script]))).toBeLessThanOrEqual(8 * MIB)
})

it('lets no small buffer keep a large block alive', () => {
  const script = `
    import { tuneHeap } from '${new URL('../../../agent/linux/memory.ts', import.meta.url).href}'
    tuneHeap()
    const made = [Buffer.allocUnsafe(100), Buffer.from('a'.repeat(100)), Buffer.concat([new Uint8Array(100)])]
    process.stdout.write(made.map(({ buffer }) => buffer.byteLength).join())`
  expect(String(execFileSync(process.execPath, ['--input-type=module', '-e', script]))).toBe('100,100,100')
})

it('frees a whole buffer at once, but never a view of part of one', () => {
  const whole = Buffer.allocUnsafeSlow(MIB)
  const pooled = Buffer.from('pooled')
  giveBack(whole.subarray(1))
  giveBack(pooled)
  expect([whole.byteLength, pooled.toString()]).toEqual([MIB, 'pooled'])
  giveBack(whole)
  expect(whole.byteLength).toBe(0)
})

it('collects twice after a burst, and never during one', () => {
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  let [sizeBytes, isIdle] = [30 * MIB, false]
  const collect = vi.fn()
  using _collector = new IdleCollector({ sizeBytes: () => sizeBytes, wasIdle: () => isIdle, collect })
  sizeBytes = 150 * MIB
  vi.advanceTimersByTime(600_000)
  expect(collect).not.toHaveBeenCalled()
  isIdle = true
  vi.advanceTimersByTime(600_000)
  expect(collect).toHaveBeenCalledTimes(2)
})

it('shrinks the real heap', () => {
  const script = `
    import { processHeap } from '${new URL('../../../agent/linux/memory.ts', import.meta.url).href}'
    const heap = processHeap()
    const burst = Array.from({ length: 1e5 }, () => Array(100).fill(0))
    const before = heap.sizeBytes()
    burst.length = 0
    heap.collect()
    process.stdout.write(String(before - heap.sizeBytes()))`
  expect(Number(execFileSync(process.execPath, ['--input-type=module', '-e', script]))).toBeGreaterThan(40 * MIB)
})
