/** Who keeps how much in a full store. */
import { expect, it, vi } from 'vitest'
import { Shares } from '../../../../agent/engine/catalog/shares.ts'

const MIB = 2 ** 20

it('keeps shares small for an hour, even if shrinking them has emptied the store', () => {
  const shares = new Shares({
    isMember: () => false,
    wasOfUse: () => false,
    rangeOf: () => undefined,
    connected: () => [],
  })
  shares.shrink([{ publisher: new Uint8Array(32), cost: 2e6 }], 1e6)
  shares.reset()
  expect(shares.areUnlimited).toBe(false)
  const laterMs = performance.now() + 3_600_000
  using _clock = vi.spyOn(performance, 'now').mockReturnValue(laterMs)
  shares.reset()
  expect(shares.areUnlimited).toBe(true)
})

it('lets neither strangers nor one address range shrink the shares of the others', () => {
  const holdings = (who: string, count: number, cost: number) =>
    Array.from({ length: count }, (_, nth) => ({ publisher: Buffer.from(`${who} ${nth}`), cost }))
  const whose = (publisher: Uint8Array) => String(publisher).split(' ')[0] as string
  const honest = ['member', 'used', 'newcomer'].flatMap((who) => holdings(who, 1, 5 * MIB))
  const all = [...honest, ...holdings('flood', 100, 2 * MIB), ...holdings('stranger', 9_000, 30_000)]
  const isConnected = (publisher: Uint8Array) => ['newcomer', 'flood'].includes(whose(publisher))
  const shares = new Shares({
    isMember: (publisher) => whose(publisher) === 'member',
    wasOfUse: (publisher) => whose(publisher) === 'used',
    rangeOf: (publisher) => (isConnected(publisher) ? whose(publisher) : undefined),
    connected: () => all.map(({ publisher }) => publisher).filter(isConnected),
  })
  expect(new Set(shares.shrink(all, 256 * MIB).map(whose))).toEqual(new Set(['flood', 'stranger']))
  const kept = all.reduce((sum, { publisher, cost }) => sum + Math.min(cost, shares.of(publisher)), 0)
  expect(kept).toBeLessThan(240 * MIB)
})
