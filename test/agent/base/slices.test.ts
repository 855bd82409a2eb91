/** Sharing a turn of the event loop among parties. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, it, vi } from 'vitest'
import { TimeSlice } from '../../../agent/base/slices.ts'

it('a party works at once within its slice, then in order and a slice per turn, and holds up no other', async () => {
  let nowMs = 0
  using _clock = vi.spyOn(performance, 'now').mockImplementation(() => nowMs)
  const [busy, other] = [new TimeSlice(), new TimeSlice()]
  expect(busy.turn()).toBeUndefined()
  nowMs += 5
  const done: number[] = []
  for (const nth of [1, 2, 3, 4])
    void busy.turn()?.then(() => {
      nowMs += 3
      done.push(nth)
    })
  expect(other.turn()).toBeUndefined()
  await nextTurn()
  expect(done).toEqual([1, 2])
  await nextTurn()
  expect(done).toEqual([1, 2, 3, 4])
  expect(busy.turn()).toBeUndefined()
})
