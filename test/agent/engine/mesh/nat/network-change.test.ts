/** A machine that comes elsewhere, or slept, with a clock and surroundings of the test's own. */
import { afterEach, describe, expect, it, vi } from 'vitest'
import { type Change, watchNetwork } from '../../../../../agent/engine/mesh/nat/network-change.ts'
import { quiet } from '../nodes.ts'

const LOOK_MS = 500

afterEach(() => void vi.useRealTimers())

/** Each step is a look, in time after the one before unless it says otherwise. */
async function looks(
  steps: { surroundings?: string; wallMs?: number; monotonicMs?: number }[],
): Promise<[number, Change][]> {
  const told: [number, Change][] = []
  let [step, wall, monotonic, seen] = [-1, 0, 0, 'home']
  vi.useFakeTimers()
  using _watch = watchNetwork({
    onChange: (what) => told.push([step, what]),
    log: quiet,
    surroundings: () => {
      if (seen === 'EMFILE') throw new Error(seen)
      return seen
    },
    now: () => wall,
    monotonic: () => monotonic,
  })
  for (const next of steps) {
    step++
    wall += next.wallMs ?? LOOK_MS
    monotonic += next.monotonicMs ?? LOOK_MS
    seen = next.surroundings ?? seen
    await vi.advanceTimersByTimeAsync(LOOK_MS)
  }
  return told
}

describe('watchNetwork', () => {
  it('tells of another network once its addresses stay, and of one that never rests all the same', async () => {
    expect(await looks([{}, { surroundings: 'none' }, { surroundings: 'cafe' }, {}, {}])).toEqual([[3, 'moved']])
    const restless = Array.from({ length: 7 }, (_, nth) => ({ surroundings: `flapping ${nth}` }))
    expect(await looks(restless)).toEqual([[5, 'moved']])
  })

  it('goes on after it could not list the addresses', async () => {
    expect(await looks([{ surroundings: 'EMFILE' }, {}, { surroundings: 'cafe' }, {}])).toEqual([[3, 'moved']])
  })

  it('tells nothing where an address went and came back', async () => {
    expect(await looks([{ surroundings: 'none' }, { surroundings: 'home' }, {}, {}])).toEqual([])
  })

  it('tells of a sleep, which stops one clock, of a stop, which stops none, and of neither when it is merely late', async () => {
    expect(await looks([{}, { wallMs: 3_600_000 }, {}])).toEqual([[1, 'woke']])
    expect(await looks([{ wallMs: 60_000, monotonicMs: 60_000 }, {}])).toEqual([[0, 'woke']])
    expect(await looks([{ wallMs: 5_000, monotonicMs: 5_000 }, {}])).toEqual([])
  })
})
