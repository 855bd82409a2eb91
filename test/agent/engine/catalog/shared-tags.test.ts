/** A publisher can give several keys one tag, which must not keep two nodes syncing forever. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { compare } from '../../../../agent/engine/catalog/sync.ts'

/** The seq of each of three keys; 0 if the node lacks it. */
const store = fc.array(fc.nat(3), { minLength: 3, maxLength: 3 })
const positionsOf = (seqs: number[]) =>
  seqs.flatMap((seq, key) => (seq === 0 ? [] : { tag: new Uint8Array(8), seq, id: Uint8Array.of(key, seq) }))
const taking = (seqs: number[], ids: Uint8Array[]) =>
  seqs.map((seq, key) => Math.max(seq, ids.find((id) => id[0] === key)?.[1] ?? 0))

it('agrees on all records within two syncs, and then sends none', async () => {
  await fc.assert(
    fc.property(store, store, (ours, theirs) => {
      let [a, b] = [ours, theirs]
      for (let round = 0; round < 2; round++) {
        const { newer, older } = compare(positionsOf(a), positionsOf(b))
        ;[a, b] = [taking(a, newer), taking(b, older)]
      }
      expect(a).toEqual(b)
      expect(compare(positionsOf(a), positionsOf(b))).toEqual({ newer: [], older: [] })
    }),
    { numRuns: 1_000 },
  )
})
