/** Which snapshot a copy needs before failover may use it. */
import { describe, expect, it } from 'vitest'
import { Progress } from '../../../../agent/features/volumes/progress.ts'

const next = () => 'next'

describe('the required snapshot', () => {
  it('is the first that has all writes older than 45 s', () => {
    const progress = new Progress(0)
    for (let round = 1; round <= 20; round++) progress.saved(`s${round}`, round * 3_000)
    expect([44_000, 46_000, 60_000].map((nowMs) => progress.required(nowMs, next))).toEqual([undefined, 's1', 's5'])
  })

  it('is one that nobody has while snapshots fail, and no longer once one succeeds', () => {
    const progress = new Progress(0)
    progress.saved('s1', 3_000)
    expect([48_000, 49_000].map((nowMs) => progress.required(nowMs, next))).toEqual(['s1', 'next'])
    progress.saved('s1', 50_000)
    expect(progress.required(51_000, next)).toBe('s1')
  })
})
