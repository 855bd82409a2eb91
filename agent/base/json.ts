/** Checks the form of untrusted JSON. */
import { z } from 'zod'
import { safeParseAs } from '../../protocols/schema.ts'
import { parseJson } from './parse-json.ts'

/** In place of `z.record`, which builds an error for every wrong value, at 5 µs each. */
export const textMap = z.custom<Record<string, string>>(
  (value) => isMap(value) && Object.values(value).every((one) => typeof one === 'string'),
)

/** Undefined unless `parseJson` accepts the bytes, and they fit the schema. */
export function jsonIn<T>(bytes: Uint8Array, schema: z.ZodType<T>, valuesMax: number): T | undefined {
  try {
    return safeParseAs(schema, parseJson(bytes, valuesMax)).data
  } catch {
    return undefined
  }
}

export function isMap(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}
