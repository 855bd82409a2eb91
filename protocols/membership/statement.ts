/**
 * The format and field types shared by a network's signed statements: certificates, delegations, revocations and policies. See spec.md.
 *
 * Parsing is strict. Unknown fields and versions are rejected, because they might restrict what the statement grants.
 */
import { createHash, createPublicKey, type KeyObject, verify } from 'node:crypto'
import { type ZodType, z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { hexOf } from '../hex.ts'
import { LABEL_KEY_PATTERN, LABEL_VALUE_PATTERN, LABELS_MAX, NAME_PATTERN } from './words.ts'

/** Fits a certificate, delegation or revocation with 16 labels, and keeps the proofs for 16 networks in one small message. */
export const STATEMENT_BYTES_MAX = 1_024
/** Long-lived statements can be reissued. The limit also catches confusion of seconds and milliseconds. */
export const LIFETIME_MS_MAX = 10 * 366 * 24 * 3_600_000
/** How far a reader's clock may lag behind the writer's. Expiry has no such tolerance. */
export const SKEW_MS_MAX = 10 * 60_000

const SIGNATURE_BYTES = 64
/** Keys are kept parsed, since the same ones come again and again; making one costs a fifth of a verification. */
const KEYS_KEPT_MAX = 1_024
/** The 12 bytes that make a raw Ed25519 key a SubjectPublicKeyInfo (RFC 8410). */
const SPKI_PREFIX = Buffer.from('302a300506032b6570032100', 'hex')

export function bytesOf(count: number): ZodType<Uint8Array> {
  return z.custom<Uint8Array>(
    (value) => value instanceof Uint8Array && value.byteLength === count,
    `not ${count} bytes`,
  )
}

export const bytes32 = bytesOf(32)
export const timeMs = z.int().min(0).max(Number.MAX_SAFE_INTEGER)
export const memberName = z.string().regex(NAME_PATTERN, 'not a name')

/**
 * A map of labels whose values pass. (z.record leaves out a key that is called __proto__, so what was signed would not be what is read.)
 */
export function labelMap<T>(isValue: (value: unknown) => value is T, max = LABELS_MAX): ZodType<Record<string, T>> {
  return z.custom<Record<string, T>>((map) => {
    if (typeof map !== 'object' || map === null || Array.isArray(map) || map instanceof Uint8Array) return false
    const entries = Object.entries(map)
    return entries.length <= max && entries.every(([key, value]) => LABEL_KEY_PATTERN.test(key) && isValue(value))
  }, `not a map of at most ${max} labels`)
}

export function isLabelValue(value: unknown): value is string {
  return typeof value === 'string' && LABEL_VALUE_PATTERN.test(value)
}

export type StatementSigner = { readonly publicKey: Uint8Array; sign(bytes: Uint8Array): Uint8Array }

/** A parsed statement with its encoding. The signature has not been verified yet. */
export type Statement<T> = T & {
  /** SHA-256 of what was signed: the same statement under another signature has the same id. */
  readonly id: Uint8Array
  /** The wire and storage format: the signature, then the canonical encoding. */
  readonly bytes: Uint8Array
}

/** Defines a kind of statement: its signing prefix, its schema and its limits. */
export type Form<T> = {
  readonly domain: string
  readonly schema: ZodType<T>
  readonly bytesMax: number
  readonly valuesMax?: number
}

/** Signs a statement. @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function encodeStatement<T>(form: Form<T>, fields: T, signer: StatementSigner): Statement<T> {
  const payload = encodeCbor(withoutUndefined(fields as object))
  const signed = Buffer.concat([Buffer.from(form.domain), payload])
  try {
    return parseStatement(form, Buffer.concat([signer.sign(signed), payload]))
  } catch (cause) {
    throw new RangeError(`not a valid statement: ${(cause as Error).message}`, { cause })
  }
}

/** The size that a statement has once it is signed. */
export function statementBytes(fields: object): number {
  return SIGNATURE_BYTES + encodeCbor(withoutUndefined(fields)).byteLength
}

/**
 * Reads a statement and checks everything but the signature.
 *
 * @throws {WireError} `too-large`, `malformed`
 */
export function parseStatement<T>(form: Form<T>, bytes: Uint8Array): Statement<T> {
  if (bytes.byteLength > form.bytesMax)
    throw new WireError('too-large', `a statement of ${bytes.byteLength} bytes; the limit is ${form.bytesMax}`)
  if (bytes.byteLength <= SIGNATURE_BYTES) throw new WireError('malformed', 'shorter than a signature')
  const payload = bytes.subarray(SIGNATURE_BYTES)
  const fields = decodeCbor(payload, form.schema, form.valuesMax)
  const id = createHash('sha256').update(form.domain).update(payload).digest()
  return { ...fields, id, bytes }
}

/** Whether the key signed the statement. */
export function isSigned(
  form: Pick<Form<unknown>, 'domain'>,
  { bytes }: { bytes: Uint8Array },
  key: Uint8Array,
): boolean {
  const signed = Buffer.concat([Buffer.from(form.domain), bytes.subarray(SIGNATURE_BYTES)])
  return verifySignature(signed, bytes.subarray(0, SIGNATURE_BYTES), key)
}

/** Ed25519 with a raw key; false also for a key that is no point of the curve. */
export function verifySignature(signed: Uint8Array, signature: Uint8Array, key: Uint8Array): boolean {
  try {
    return verify(null, signed, publicKeyOf(key), signature)
  } catch {
    return false
  }
}

/** Matches a name against a pattern with at most one `*`, which stands for zero or more characters. */
export function fitsName(pattern: string, name: string): boolean {
  const star = pattern.indexOf('*')
  if (star < 0) return pattern === name
  const [before, after] = [pattern.slice(0, star), pattern.slice(star + 1)]
  return name.length >= before.length + after.length && name.startsWith(before) && name.endsWith(after)
}

export function sameBytes(a: Uint8Array, b: Uint8Array): boolean {
  return Buffer.compare(a, b) === 0
}

/** CBOR here has no undefined, so absent fields are omitted. */
function withoutUndefined(fields: object): object {
  return Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== undefined))
}

function publicKeyOf(raw: Uint8Array): KeyObject {
  const name = hexOf(raw)
  let key = keysKept.get(name)
  if (!key) {
    key = createPublicKey({ key: Buffer.concat([SPKI_PREFIX, raw]), format: 'der', type: 'spki' })
    if (keysKept.size >= KEYS_KEPT_MAX) keysKept.clear()
    keysKept.set(name, key)
  }
  return key
}

const keysKept = new Map<string, KeyObject>()
