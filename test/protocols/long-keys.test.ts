/** Keys of maps from outside. */
import { expect, it } from 'vitest'
import { z } from 'zod'
import { parseJson } from '../../agent/base/parse-json.ts'
import { CostlyValueError, decodeCbor, encodeCbor } from '../../protocols/cbor.ts'
import { KEY_BYTES_MAX } from '../../protocols/numeric-keys.ts'

const longest = 'k'.repeat(KEY_BYTES_MAX)

it.each([
  ['CBOR', (value: object) => decodeCbor(encodeCbor(value), z.unknown()), CostlyValueError],
  ['JSON', (value: object) => parseJson(Buffer.from(JSON.stringify(value)), 16), SyntaxError],
])('%s refuses a long key, but not a long value', (_format, read, error) => {
  const fitting = { a: longest.repeat(3), [longest]: 1 }
  expect(read(fitting)).toEqual(fitting)
  expect(() => read([{ [`${longest}k`]: 1 }])).toThrow(error)
})

it('an unknown key cannot add a line to an error', () => {
  expect(() => decodeCbor(encodeCbor({ 'a\nb': 1 }), z.strictObject({}))).toThrow('unknown field ?')
})
