/** Deleting what an intruder has left. */
import { existsSync, mkdirSync, mkdtempSync, readdirSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { expect, it, vi } from 'vitest'
import { remove } from '../../../../agent/engine/state/entries.ts'

vi.mock('node:fs', { spy: true })

it('lists the top of a deep tree once, since an intruder can make that slow', () => {
  const top = mkdtempSync(`${tmpdir()}/undernet-entries-`)
  mkdirSync(top + '/d'.repeat(100), { recursive: true })
  remove(top)
  expect(existsSync(top)).toBe(false)
  expect(vi.mocked(readdirSync).mock.calls.filter(([path]) => path === top)).toHaveLength(1)
})
