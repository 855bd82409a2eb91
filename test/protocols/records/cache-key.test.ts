/** The Nix key that a member announces, against the vectors and hostile bodies. */
import { readFileSync } from 'node:fs'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { z } from 'zod'
import { decodeCbor } from '../../../protocols/cbor.ts'
import { fromHex } from '../../../protocols/hex.ts'
import { cacheKeyIn } from '../../../protocols/records/cache-key.ts'

const vectors = JSON.parse(readFileSync('protocols/records/vectors.json', 'utf8')) as {
  cacheKeys: { what: string; body: string; expect: string | null }[]
}

it.each(vectors.cacheKeys)('is read as the vectors say: $what', ({ body, expect: expected }) => {
  expect(cacheKeyIn(decodeCbor(fromHex(body), z.unknown())) ?? null).toBe(expected)
})

it('is missing from any other body', async () => {
  const body = fc.oneof(fc.anything(), fc.record({ v: fc.constant(1), signer: fc.string({ minLength: 257 }) }))
  await fc.assert(fc.property(body, (one) => cacheKeyIn(one) === undefined))
})
