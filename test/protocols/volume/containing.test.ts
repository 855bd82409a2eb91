/** `containing` is a faster `contains`, also where records disagree or claim a cycle. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { History } from '../../../protocols/volume/history.ts'
import { emptyEntry } from '../../../protocols/volume/volume.ts'

const id = fc.integer({ min: 1, max: 6 }).map((nth) => String(nth).padStart(16, '0'))
const snapshot = fc.tuple(id, fc.integer({ min: 1, max: 3 })).map((parts) => parts.join('-'))
const writer = fc.record({
  id,
  node: fc.constant('a'),
  epoch: fc.integer({ min: 1, max: 5 }),
  from: fc.option(snapshot, { nil: undefined }),
})

it('agrees with contains', async () => {
  await fc.assert(
    fc.property(fc.array(writer, { maxLength: 12 }), snapshot, snapshot, (writers, a, b) => {
      const history = new History([{ ...emptyEntry({ sizeBytes: 1, copies: 1 }), writers }])
      expect(history.containing(b)(a)).toBe(history.contains(a, b))
    }),
    { numRuns: 5_000 },
  )
})
