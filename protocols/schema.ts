/**
 * Checks values against zod schemas, at a cost that a wrong value cannot multiply. zod's own `parse` collects and words every fault, at
 * several microseconds each, and one empty map can have a dozen. test/architecture.test.ts keeps other files from calling it.
 *
 * Maps and format checks still visit every value, so count the values first, as `decodeCbor` does.
 */
import { z } from 'zod'

/** Enough for a person to work with. */
const FAULTS_MAX = 8

type Verdict<T> = { success: true; data: T; error?: never } | { success: false; data?: never; error: z.ZodError }

/** Like `safeParse`, but stops at the first value of a wrong type, and words only the first few faults, when `error` is read. */
export function safeParseAs<Schema extends z.ZodType>(schema: Schema, input: unknown): Verdict<z.output<Schema>> {
  // zod has `abortEarly` for its own `validate`.
  const context = { async: false, abortEarly: true }
  const { value, issues } = schema._zod.run({ value: input, issues: [] }, context) as z.core.ParsePayload
  if (issues.length === 0) return { success: true, data: value as z.output<Schema> }
  return {
    success: false,
    get error() {
      const first = issues.slice(0, FAULTS_MAX)
      return new z.ZodRealError(first.map((issue) => z.core.util.finalizeIssue(issue, context, z.config())))
    },
  }
}

/** @throws {z.ZodError} the error of `safeParseAs` */
export function parseAs<Schema extends z.ZodType>(schema: Schema, input: unknown): z.output<Schema> {
  const verdict = safeParseAs(schema, input)
  if (verdict.success) return verdict.data
  throw verdict.error
}
