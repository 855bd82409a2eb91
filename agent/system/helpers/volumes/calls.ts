/**
 * What the agent and the helper say to each other: HTTP on a Unix socket, one connection for each call. The path is a `Call` as percent-encoded
 * JSON. The reply is JSON, or bytes for `read` and `send`; any status but 200 comes with a `Failure`. A `send` that fails later breaks the connection.
 */
import { AgentError, type AgentErrorCode } from '../../../base/error.ts'
import { IMAGE_BYTES_MIN } from './disks.ts'
import { isFileName } from './send-stream.ts'

export const READ_BYTES_MAX = 1024 * 1024
/** Fits `prune` of all snapshots, and the longest path. */
export const CALL_BYTES_MAX = 64 * 1024

export type Failure = { code: AgentErrorCode; message: string; next: string | undefined }

type Check<T> = (value: unknown) => value is T

const id = text(/^[0-9a-f]{32}$/)
const name = text(/^[0-9a-f]{16}-[1-9][0-9]{0,14}$/)
const bytes = text(/^[^\u0100-\uffff]{0,255}$/)
const place = { id, snapshot: name, path: list((value): value is string => bytes(value) && isFileName(value)) }

const VERBS = {
  room: {},
  mount: { id, sizeBytes: optional(integer(IMAGE_BYTES_MIN, Number.MAX_SAFE_INTEGER)) },
  // `null` empties the volume, which a missing field must not do.
  checkOut: { id, from: nullable(name) },
  expose: { id, uid: integer(0, 2 ** 32 - 2) },
  hide: { id },
  seal: { id },
  discard: { id },
  snapshot: { id, name, unlessSameAs: optional(name) },
  send: { id, name, parent: optional(name) },
  receive: { id, name, parent: optional(name) },
  prune: { id, names: list(name) },
  destroy: { id },
  stat: place,
  list: { ...place, after: optional(bytes) },
  read: { ...place, offset: integer(0, Number.MAX_SAFE_INTEGER), length: integer(0, READ_BYTES_MAX) },
}

type Verbs = typeof VERBS
type Checked<Checks> = { [Key in keyof Checks]: Checks[Key] extends Check<infer T> ? T : never }
export type Call = { [Verb in keyof Verbs]: { verb: Verb } & Checked<Verbs[Verb]> }[keyof Verbs]

export function formatCall(call: Call): string {
  return `/${encodeURIComponent(JSON.stringify(call))}`
}

/** @throws {AgentError} `usage` */
export function parseCall(path: string): Call {
  const { verb, ...fields } = objectIn(path)
  if (typeof verb !== 'string' || !Object.hasOwn(VERBS, verb)) throw invalid('verb')
  const checks: Record<string, Check<unknown>> = VERBS[verb as keyof Verbs]
  if (!Object.keys(fields).every((key) => Object.hasOwn(checks, key))) throw invalid('field')
  for (const [key, check] of Object.entries(checks)) if (!check(fields[key])) throw invalid(key)
  return { verb, ...fields } as Call
}

function objectIn(path: string): Record<string, unknown> {
  try {
    return { ...JSON.parse(decodeURIComponent(path.slice(1))) }
  } catch {
    throw invalid('encoding')
  }
}

function invalid(what: string): AgentError {
  return new AgentError('usage', `the helper for volumes refused a call with an invalid ${what}`)
}

function text(pattern: RegExp): Check<string> {
  return (value): value is string => typeof value === 'string' && pattern.test(value)
}

function integer(min: number, max: number): Check<number> {
  return (value): value is number =>
    typeof value === 'number' && Number.isInteger(value) && value >= min && value <= max
}

function optional<T>(check: Check<T>): Check<T | undefined> {
  return (value): value is T | undefined => value === undefined || check(value)
}

function nullable<T>(check: Check<T>): Check<T | null> {
  return (value): value is T | null => value === null || check(value)
}

function list<T>(check: Check<T>): Check<readonly T[]> {
  return (value): value is T[] => Array.isArray(value) && value.every(check)
}
