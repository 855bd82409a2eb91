/** Which old snapshots are worth their space: fewer the older they are. Periods are counted, not measured, so a clock that jumps deletes little. */
import type { Snapshot } from '../../../protocols/volume/volume.ts'

const MINUTE_MS = 60_000
const RECENT = 4
/** The last snapshot of each of the latest periods that have one. */
const PERIODS = [
  { lengthMs: MINUTE_MS, count: 10 },
  { lengthMs: 60 * MINUTE_MS, count: 24 },
  { lengthMs: 24 * 60 * MINUTE_MS, count: 7 },
]

/** `held` and the result are the latest first. */
export function worthKeeping(held: readonly Snapshot[]): Snapshot[] {
  const kept = new Set(held.slice(0, RECENT))
  for (const { lengthMs, count } of PERIODS) {
    const periods = Map.groupBy(held, ({ takenMs }) => Math.floor(takenMs / lengthMs))
    for (const [last] of periods.values().take(count)) if (last !== undefined) kept.add(last)
  }
  return held.filter((one) => kept.has(one))
}
