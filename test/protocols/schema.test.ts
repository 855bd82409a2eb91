/** What a wrong value may cost. These also notice if zod's internals change. */
import { expect, test, vi } from 'vitest'
import { z } from 'zod'
import { parseAs, safeParseAs } from '../../protocols/schema.ts'

test('results and errors are those of zod', () => {
  const schema = z.object({ a: z.int().default(1) })
  expect(parseAs(schema, { b: 2 })).toEqual({ a: 1 })
  expect(() => parseAs(schema, { a: '' })).toThrow(z.ZodError)
  expect(safeParseAs(schema, { a: '' }).error?.issues).toEqual(schema.safeParse({ a: '' }).error?.issues)
})

const UNPRINTABLE = { toString: 1, valueOf: 1 }

test.each<[string, z.ZodType, unknown]>([
  ['a length', z.object({ a: z.string().max(9) }), { a: { length: UNPRINTABLE } }],
  ['the length of a list', z.array(z.int()).min(1), { length: UNPRINTABLE }],
  ['a refinement', z.unknown().refine((value) => String(value) === ''), UNPRINTABLE],
  ['a message', z.string({ error: ({ input }) => String(input) }), UNPRINTABLE],
])('a map that makes %s throw is just a wrong value', (_, schema, input) => {
  expect(safeParseAs(schema, input).error?.issues).toHaveLength(1)
})

test.each<[string, z.ZodType]>([
  ['a string', z.string().min(1).max(9)],
  ['a string with a format', z.base64().length(4)],
  ['a list', z.array(z.int()).min(1).max(9)],
  ['a nested list', z.union([z.int(), z.array(z.int()).max(9).optional()])],
  ['a set', z.set(z.int()).max(9)],
])('the length of a map in place of %s is never converted', (_, schema) => {
  const converted = vi.fn(() => '1')
  const length = { valueOf: converted, toString: converted }
  expect(safeParseAs(z.object({ a: schema }), { a: { length, size: length } }).error?.issues).toHaveLength(1)
  expect(converted).not.toHaveBeenCalled()
})

test('a list that is too long is reported as such, and may still fit another variant', () => {
  const short = z.array(z.int()).max(1)
  expect(safeParseAs(short, [1, 2]).error?.issues).toMatchObject([{ code: 'too_big', maximum: 1 }])
  expect(parseAs(z.union([short, z.array(z.int())]), [1, 2])).toEqual([1, 2])
})

test('checking stops at the first value of a wrong type', () => {
  expect(safeParseAs(z.array(z.object({ a: z.int(), b: z.int() })), [{}, {}]).error?.issues).toHaveLength(1)
})

test('of other faults, only the first few are worded', () => {
  const error = vi.fn(() => 'too short')
  expect(() => parseAs(z.array(z.string().min(1, { error })), Array(100).fill(''))).toThrow('too short')
  expect(error).toHaveBeenCalledTimes(8)
})

test.each<[string, (map: z.ZodObject) => z.ZodType, (bytes: Uint8Array) => unknown]>([
  ['alone', (map) => map, (bytes) => bytes],
  ['in a map', (map) => z.object({ a: map.partial().optional() }), (a) => ({ a })],
  ['in a list', (map) => z.array(map.refine(() => true)).default([]), (bytes) => [bytes]],
  ['in a tuple', (map) => z.tuple([z.int(), map.loose()]), (bytes) => [1, bytes]],
  ['in a union', (map) => z.union([z.int(), map.transform(String)]), (bytes) => bytes],
  [
    'in a record',
    (map) =>
      z.record(
        z.string(),
        z.lazy(() => map.extend({})),
      ),
    (a) => ({ a }),
  ],
  [
    'in a variant',
    (a) => z.discriminatedUnion('type', [z.strictObject({ type: z.literal('x'), a })]),
    (a) => ({ type: 'x', a }),
  ],
])('a byte string in place of a map %s is refused without a look at its bytes', (_where, schemaOf, inputOf) => {
  const look = vi.fn()
  const bytes = Object.defineProperty(new Uint8Array(3), 'b', { get: look })
  const schema = schemaOf(z.strictObject({ b: z.int().optional() }))
  expect(safeParseAs(schema, inputOf(bytes)).success).toBe(false)
  expect(look).not.toHaveBeenCalled()
  expect(safeParseAs(schema, inputOf({ b: 1 } as never)).success).toBe(true)
})
