/** The names that an issuer lists, against the vectors and hostile bodies. */
import { readFileSync } from 'node:fs'
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { z } from 'zod'
import { decodeCbor } from '../../../protocols/cbor.ts'
import { fromHex, hexOf } from '../../../protocols/hex.ts'
import { encodeRecord, parseRecord } from '../../../protocols/records/record.ts'
import { USED_NAMES, USED_NAMES_MAX, usedNamesIn } from '../../../protocols/records/used-names.ts'
import { makeKey } from '../membership/people.ts'

const vectors = JSON.parse(readFileSync('protocols/records/vectors.json', 'utf8')) as {
  usedNames: { what: string; body: string; expect: [string, string][] }[]
}

it.each(vectors.usedNames)('are read as the vectors say: $what', ({ body, expect: expected }) => {
  const found = usedNamesIn(decodeCbor(fromHex(body), z.unknown()))
  expect(found.map(([name, key]) => [name, hexOf(key)])).toEqual(expected)
})

it('fit into a record, however long they are', () => {
  const signer = makeKey()
  const names = Array.from({ length: USED_NAMES_MAX }, () => ['x-'.repeat(31).concat('x'), signer.publicKey])
  const fields = { network: signer.publicKey, ...USED_NAMES, seq: 1, issued: 1, expires: 2, body: { v: 1, names } }
  expect(usedNamesIn(parseRecord(encodeRecord(fields, signer).bytes).body)).toHaveLength(USED_NAMES_MAX)
  expect(usedNamesIn({ v: 1, names: [...names, names[0]] })).toEqual([])
})

it('are none in any other body', async () => {
  const body = fc.oneof(fc.anything(), fc.record({ v: fc.constant(1), names: fc.anything() }))
  await fc.assert(fc.property(body, (one) => usedNamesIn(one).length === 0))
})
