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

test('checking stops at the first value of a wrong type', () => {
  expect(safeParseAs(z.array(z.object({ a: z.int(), b: z.int() })), [{}, {}]).error?.issues).toHaveLength(1)
})

test('of other faults, only the first few are worded', () => {
  const error = vi.fn(() => 'too short')
  expect(() => parseAs(z.array(z.string().min(1, { error })), Array(100).fill(''))).toThrow('too short')
  expect(error).toHaveBeenCalledTimes(8)
})
