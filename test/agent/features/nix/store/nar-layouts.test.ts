/** Large layouts that evict each other. */
import { mkdirSync, mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { CpuBudget } from '../../../../../agent/engine/mesh/limits/cpu-budget.ts'
import { NarLayouts } from '../../../../../agent/features/nix/store/nar-layouts.ts'

it('are shared while a reader holds them, and made again for strangers only within a budget', async () => {
  using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-layouts-'))
  const path = join(directory.path, 'tree')
  mkdirSync(path)
  for (let nth = 0; nth < 300; nth++) writeFileSync(join(path, String(nth).padEnd(200, 'x')), 'x')
  const layouts = new NarLayouts(1)
  const forStranger = (digest: string) => layouts.of(digest, path, OPEN_NETWORK_ID)
  using charge = vi.spyOn(CpuBudget.prototype, 'charge')
  const [first, same] = await Promise.all([forStranger('a'), forStranger('a')])
  await forStranger('b')
  expect([same, await forStranger('a')].map((one) => one === first)).toEqual([true, true])

  using _collected = vi.spyOn(WeakRef.prototype, 'deref').mockReturnValue(undefined)
  const members = await layouts.of('b', path)
  await forStranger('c')
  expect(await layouts.of('b', path)).toBe(members)
  expect(charge).not.toHaveBeenCalled()
  expect(await forStranger('a')).not.toBe(first)
  expect(charge).toHaveBeenCalledOnce()
})
