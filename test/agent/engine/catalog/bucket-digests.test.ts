/** A bucket's digest is patched change by change, and must equal the one that any node computes from scratch. */
import { hash } from 'node:crypto'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { Positions } from '../../../../agent/engine/catalog/positions.ts'
import { DIGEST_BYTES } from '../../../../protocols/records/exchange.ts'

const keyOf = (nth: number) => Buffer.alloc(32).fill(nth, 1)
const digestOf = (bytes: Uint8Array) => hash('sha256', bytes, 'buffer').subarray(0, DIGEST_BYTES)

it('does not depend on the order in which publishers come, change and go', async () => {
  const changes = fc.array(fc.tuple(fc.nat(12), fc.subarray(['aa', 'bb'])), { maxLength: 60, size: 'max' })
  await fc.assert(
    fc.property(changes, (all) => {
      const ids: string[][] = []
      const positions = new Positions((key) => ids[key[1] ?? 0] ?? [])
      for (const [nth, live] of all) {
        ids[nth] = live
        positions.changed(keyOf(nth))
        Array.from(positions.recount())
      }
      const rows = ids.flatMap((live, nth) =>
        live.length > 0 ? [keyOf(nth), digestOf(Buffer.from(live.join(''), 'hex'))] : [],
      )
      const expected = rows.length > 0 ? digestOf(Buffer.concat(rows)) : Buffer.alloc(DIGEST_BYTES)
      expect(positions.bucketDigests().subarray(0, DIGEST_BYTES)).toEqual(expected)
      expect(positions.publishers([0])).toHaveLength(rows.length / 2)
    }),
  )
})
