/**
 * Checks values against zod schemas, at a cost that a wrong value cannot multiply. zod's own `parse` collects and words every fault, at
 * several microseconds each, and one empty map can have a dozen. test/architecture.test.ts keeps other files from calling it.
 *
 * This patches zod's private `_zod.run` and `check.when`. The check below fails at once if they have changed.
 *
 * Maps and format checks still visit every value, so count the values first, as `decodeCbor` does.
 */
import { z } from 'zod'

/** Enough for a person to work with. */
const FAULTS_MAX = 8

type Verdict<T> = { success: true; data: T; error?: never } | { success: false; data?: never; error: z.ZodError }

/** Like `safeParse`, but stops at the first value of a wrong type, and words only the first few faults, when `error` is read. It never throws. */
export function safeParseAs<Schema extends z.ZodType>(schema: Schema, input: unknown): Verdict<z.output<Schema>> {
  guard(schema)
  // zod has `abortEarly` for its own `validate`.
  const context = { async: false, abortEarly: true }
  const { value, issues } = orElse(
    () => schema._zod.run({ value: input, issues: [] }, context) as z.core.ParsePayload,
    (issue): z.core.ParsePayload => ({ value: undefined, issues: [{ ...issue, input }] }),
  )
  if (issues.length === 0) return { success: true, data: value as z.output<Schema> }
  return {
    success: false,
    get error() {
      const worded = (issue: z.core.$ZodRawIssue) =>
        orElse(
          () => z.core.util.finalizeIssue(issue, context, z.config()),
          (instead) => instead,
        )
      return new z.ZodRealError(issues.slice(0, FAULTS_MAX).map(worded))
    },
  }
}

/** A check can throw: a map with the keys `toString` and `valueOf` cannot be converted to text. */
function orElse<T>(work: () => T, instead: (issue: { code: 'custom'; path: []; message: string }) => T): T {
  try {
    return work()
  } catch (error) {
    return instead({ code: 'custom', path: [], message: `cannot be checked: ${(error as Error).message}` })
  }
}

const MEASURING = /length|size/
const guarded = new WeakSet<z.core.$ZodType>()

/** Keeps zod from working on a value of the wrong type, in the schema and all that it contains. Each is changed once. */
function guard(schema: z.core.$ZodType): void {
  if (guarded.has(schema)) return
  guarded.add(schema)
  const { _zod: internals } = schema
  const { def } = internals
  // A check of length runs even after the type has failed, and would convert whatever a map has under that key to text.
  for (const { def: check } of (def.checks ?? []).map(({ _zod }) => _zod)) {
    const { when } = check
    if (when && MEASURING.test(check.check)) check.when = (payload) => !z.core.util.aborted(payload) && when(payload)
  }
  // zod takes a byte string for an object, and lists each of its bytes as an unknown key.
  if (def.type === 'object') {
    // zod replaces `parse` with a faster one at its first use.
    const run: typeof internals.run =
      internals.run === internals.parse
        ? (payload, context) => internals.parse(payload, context)
        : internals.run.bind(internals)
    internals.run = (payload, context) => {
      if (!ArrayBuffer.isView(payload.value)) return run(payload, context)
      payload.issues.push({ code: 'invalid_type', expected: 'object', input: payload.value })
      return payload
    }
  }
  const { shape = {}, getter } = def as { shape?: object; getter?: unknown }
  const lazy = getter && (internals as z.core.$ZodLazyInternals).innerType
  for (const part of [...Object.values(shape), ...definitionParts(def), lazy])
    if (part instanceof z.core.$ZodType) guard(part)
}

/** Leaves out getters, which would compute default values. */
function definitionParts(def: object): unknown[] {
  return Object.values(Object.getOwnPropertyDescriptors(def)).flatMap(({ value }) => value)
}

const probe = safeParseAs(z.array(z.object({})), [Uint8Array.of(1), 2])
if (probe.error?.issues.length !== 1 || probe.error.issues[0]?.path[0] !== 0)
  throw new TypeError("this version of zod does not fit the agent's patches: see protocols/schema.ts")

/** @throws {z.ZodError} the error of `safeParseAs` */
export function parseAs<Schema extends z.ZodType>(schema: Schema, input: unknown): z.output<Schema> {
  const verdict = safeParseAs(schema, input)
  if (verdict.success) return verdict.data
  throw verdict.error
}
