/** Who keeps how much in the open network's store when it is full. */
import { expect, it, vi } from 'vitest'
import { PublisherLimits } from '../../../../agent/engine/catalog/publisher-limits.ts'

const MIB = 2 ** 20
const whose = (publisher: Uint8Array) => String(publisher).split(' ')[0]
const holdings = (who: string, count: number, cost: number) =>
  Array.from({ length: count }, (_, nth) => ({ publisher: Buffer.from(`${who} ${nth}`), cost }))

it('keeps the limits low for an hour, even if lowering them has emptied the store', () => {
  const limits = new PublisherLimits(() => false)
  const publisher = new Uint8Array(32)
  limits.shrink([{ publisher, cost: 2e6 }], 1e6)
  limits.reset()
  expect(limits.of(publisher)).toBeLessThan(1e6)
  const laterMs = performance.now() + 3_600_000
  using _clock = vi.spyOn(performance, 'now').mockReturnValue(laterMs)
  limits.reset()
  expect(limits.of(publisher)).toBe(Number.POSITIVE_INFINITY)
})

it.each([
  { knownCount: 20, cut: ['stranger'] },
  { knownCount: 100, cut: ['known', 'stranger'] },
])('cuts $cut to fit the store, with $knownCount large known publishers', ({ knownCount, cut }) => {
  const all = [...holdings('known', knownCount, 5 * MIB), ...holdings('stranger', 9_000, 30_000)]
  const limits = new PublisherLimits((publisher) => whose(publisher) === 'known')
  expect(new Set(limits.shrink(all, 256 * MIB).map(whose))).toEqual(new Set(cut))
  const kept = all.reduce((sum, { publisher, cost }) => sum + Math.min(cost, limits.of(publisher)), 0)
  expect(kept).toBeLessThan(240 * MIB)
})
