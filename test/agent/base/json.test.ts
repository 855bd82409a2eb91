/** JSON of others: as JSON.parse reads it, and no more values than the reader wants. */
import * as fc from 'fast-check'
import { expect, it } from 'vitest'
import { z } from 'zod'
import { jsonIn, textMap } from '../../../agent/base/json.ts'
import { parseJson } from '../../../agent/base/parse-json.ts'

const bytesOf = (text: string) => new TextEncoder().encode(text)

function valuesIn(value: unknown): number {
  if (typeof value !== 'object' || value === null) return 1
  return Object.values(value).reduce((sum: number, inner) => sum + valuesIn(inner), 1)
}

function emptiesIn(value: unknown): number {
  if (typeof value !== 'object' || value === null) return 0
  const inner = Object.values(value)
  return inner.length === 0 ? 1 : inner.reduce((sum: number, one) => sum + emptiesIn(one), 0)
}

it('reads what has as many values as are allowed, and refuses one more', async () => {
  await fc.assert(
    fc.property(fc.array(fc.jsonValue()), fc.constantFrom(undefined, 1), (value, indent) => {
      const bytes = bytesOf(JSON.stringify(value, undefined, indent))
      // It is not looked into a list or map to see that nothing is in it.
      const count = valuesIn(value) + emptiesIn(value)
      expect(JSON.stringify(parseJson(bytes, count))).toBe(JSON.stringify(value))
      expect(() => parseJson(bytes, count - 1)).toThrow(SyntaxError)
    }),
  )
})

it('refuses what is not JSON in UTF-8', () => {
  for (const bytes of [bytesOf(''), bytesOf('{'), bytesOf('"\\'), Uint8Array.of(0x22, 0xff, 0x22)])
    expect(() => parseJson(bytes, 100)).toThrow()
})

it('stops at the first value that does not fit', () => {
  let looks = 0
  const counted = z.custom(() => ++looks < 0)
  const bytesOf = (value: unknown) => Buffer.from(JSON.stringify(value))
  expect(jsonIn(bytesOf(Array.from({ length: 1_000 }, () => 0)), z.array(counted), 2_000)).toBeUndefined()
  expect(looks).toBe(1)
  expect(textMap.safeParse({ a: 1, b: 2 }).error?.issues).toHaveLength(1)
  expect(jsonIn(bytesOf({ a: 'b' }), textMap, 10)).toEqual({ a: 'b' })
})

it.each([
  ['plain', (nth: number) => `${nth}`],
  ['escaped', (nth: number) => `${nth}`.replace(/\d/g, '\\u003$&')],
])('limits the %s numeric keys of each map, but not numeric values', (_, keyOf) => {
  const mapOf = (length: number, value: string) =>
    `{${Array.from({ length }, (_, nth) => `"${keyOf(nth)}" :${value}`).join()}}`
  const parse = (text: string) => () => parseJson(bytesOf(text), 100_000)
  expect(parse(`[${mapOf(256, mapOf(2, '"1"'))},${mapOf(256, '"1"')}]`)).not.toThrow()
  expect(parse(`{${Array.from({ length: 300 }, (_, nth) => `"a${nth}":"${nth}"`).join()}}`)).not.toThrow()
  expect(parse(mapOf(257, '{"a":"}"}'))).toThrow('too many numeric keys')
})

it('refuses deep nesting, but not many lists side by side', () => {
  expect(() => parseJson(Buffer.from('['.repeat(65) + ']'.repeat(65)), 1_000)).toThrow('too many levels')
  expect(parseJson(Buffer.from(JSON.stringify(Array(100).fill([{}]))), 1_000)).toHaveLength(100)
})
