/**
 * `/undernet/reflect/1` is an authenticated, STUN-like exchange in which a member reports another's public address and port. The client
 * obtains a key over a network stream, then uses it for a request and a response datagram. See spec.md. This module opens no sockets.
 */

import { createHmac, timingSafeEqual } from 'node:crypto'
import { isIPv4, isIPv6 } from 'node:net'
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { hexOf } from '../hex.ts'

export const REFLECT_PROTOCOL = '/undernet/reflect/1'
/** Every request and answer on the stream, with room for fields of later versions. */
export const REFLECT_WORD_BYTES_MAX = 256
/** Requests and responses have the same size, so spoofing gives no amplification. */
export const REFLECT_DATAGRAM_BYTES = 64
/** A key is limited in both lifetime and uses. */
export const REFLECT_KEY_MS_MAX = 60_000
export const REFLECT_ANSWERS_MAX = 32
/** A second port shows whether a router gives each destination a port of its own. */
const PORTS_MAX = 2
const PORT_MAX = 65_535

const ID_BYTES = 8
const KEY_BYTES = 32
const NONCE_BYTES = 12
const MAC_BYTES = 16
const SIGNED_BYTES = REFLECT_DATAGRAM_BYTES - MAC_BYTES
const QUESTION_MAGIC = Buffer.from('unq1')
const ANSWER_MAGIC = Buffer.from('una1')
/** Where the fields of a datagram begin. */
export const QUESTION_ID_AT = 4
const NONCE_AT = QUESTION_ID_AT + ID_BYTES
const FAMILY_AT = NONCE_AT + NONCE_BYTES
const PORT_AT = FAMILY_AT + 1
const ADDRESS_AT = PORT_AT + 2
const ADDRESS_BYTES = 16
const PADDING_AT = ADDRESS_AT + ADDRESS_BYTES

const bytesOf = (count: number) =>
  z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength === count, `not ${count} bytes`)

const anyRequest = z.looseObject({ ask: z.string().max(32) })
const offerSchema = z.object({
  id: bytesOf(ID_BYTES),
  key: bytesOf(KEY_BYTES),
  ports: z.array(z.int().min(1).max(PORT_MAX)).min(1).max(PORTS_MAX),
})
const placeSchema = z.object({
  address: z.union([bytesOf(4), bytesOf(ADDRESS_BYTES)]),
  port: z.int().min(1).max(PORT_MAX),
})
const refusedSchema = z.object({ error: z.string().max(32) })
const answerSchema = z.union([offerSchema, refusedSchema])
const seenSchema = z.union([placeSchema, refusedSchema])
const REFUSALS = ['off', 'busy', 'unknown', 'absent'] as const

/** Authenticates one client's requests for a minute. */
export type ReflectKey = { readonly id: Uint8Array; readonly key: Uint8Array }
export type ReflectOffer = z.infer<typeof offerSchema>
type ReflectRefusal = (typeof REFUSALS)[number]
export type Place = { readonly address: string; readonly port: number }

/** `key` requests a datagram key. `quic` requests the source address of the client's latest QUIC connection. */
export type ReflectRequest = 'key' | 'quic'

export const encodeReflectRequest = (ask: ReflectRequest): Uint8Array => encodeCbor({ ask })

/** @throws {WireError} `malformed` */
export function decodeReflectRequest(bytes: Uint8Array): ReflectRequest | 'unknown' {
  const { ask } = decodeCbor(bytes, anyRequest)
  return ask === 'key' || ask === 'quic' ? ask : 'unknown'
}

/** The reply to `quic`; undefined for an invalid address. */
export function encodeReflectSeen({ address, port }: Place): Uint8Array | undefined {
  const bytes = bytesOfAddress(address)
  return bytes && encodeCbor({ address: bytes, port })
}

/** @throws {WireError} `malformed` */
export function decodeReflectSeen(bytes: Uint8Array): Place | 'absent' {
  const answer = decodeCbor(bytes, seenSchema)
  return 'error' in answer ? 'absent' : { address: addressOf(answer.address), port: answer.port }
}

export const encodeReflectAnswer = (answer: ReflectOffer | ReflectRefusal): Uint8Array =>
  encodeCbor(typeof answer === 'string' ? { error: answer } : answer)

/** A refusal of a later version is `off`. @throws {WireError} `malformed` */
export function decodeReflectAnswer(bytes: Uint8Array): ReflectOffer | ReflectRefusal {
  const answer = decodeCbor(bytes, answerSchema)
  return 'error' in answer ? (REFUSALS.find((one) => one === answer.error) ?? 'off') : answer
}

/** @param nonce 12 random bytes, by which the answer is known */
export function encodeQuestion(key: ReflectKey, nonce: Uint8Array): Uint8Array {
  const bytes = Buffer.alloc(REFLECT_DATAGRAM_BYTES)
  QUESTION_MAGIC.copy(bytes)
  bytes.set(key.id, QUESTION_ID_AT)
  bytes.set(nonce.subarray(0, NONCE_BYTES), NONCE_AT)
  bytes.set(macOf(key, 'ask', bytes), SIGNED_BYTES)
  return bytes
}

/** A request's key id in hexadecimal, not yet authenticated; undefined for other datagrams. */
export function questionId(bytes: Uint8Array): string | undefined {
  if (bytes.byteLength !== REFLECT_DATAGRAM_BYTES || !startsWith(bytes, QUESTION_MAGIC)) return undefined
  return hexOf(bytes.subarray(QUESTION_ID_AT, NONCE_AT))
}

/** The response to a request from `from`; undefined unless it was authenticated with this key. */
export function answerQuestion(key: ReflectKey, question: Uint8Array, from: Place): Uint8Array | undefined {
  if (questionId(question) !== hexOf(key.id) || !isSound(key, 'ask', question)) return undefined
  const address = bytesOfAddress(from.address)
  if (address === undefined) return undefined
  const bytes = Buffer.from(question)
  ANSWER_MAGIC.copy(bytes)
  bytes.fill(0, FAMILY_AT, SIGNED_BYTES)
  bytes[FAMILY_AT] = address.byteLength
  bytes.writeUInt16BE(from.port, PORT_AT)
  bytes.set(address, ADDRESS_AT)
  hide(bytes, question)
  bytes.set(macOf(key, 'answer', bytes), SIGNED_BYTES)
  return bytes
}

/** The address in a response to this request; undefined for other datagrams. */
export function readReflection(key: ReflectKey, question: Uint8Array, bytes: Uint8Array): Place | undefined {
  if (bytes.byteLength !== REFLECT_DATAGRAM_BYTES || !startsWith(bytes, ANSWER_MAGIC)) return undefined
  if (Buffer.compare(bytes.subarray(QUESTION_ID_AT, FAMILY_AT), question.subarray(QUESTION_ID_AT, FAMILY_AT)) !== 0)
    return undefined
  if (!isSound(key, 'answer', bytes)) return undefined
  const plain = Buffer.from(bytes)
  hide(plain, question)
  const length = plain[FAMILY_AT] ?? 0
  const port = plain.readUInt16BE(PORT_AT)
  const rest = plain.subarray(ADDRESS_AT + length, SIGNED_BYTES)
  if ((length !== 4 && length !== ADDRESS_BYTES) || port === 0 || rest.some((byte) => byte !== 0)) return undefined
  return { address: addressOf(plain.subarray(ADDRESS_AT, ADDRESS_AT + length)), port }
}

/** Masks the address with the request's proof, because some routers rewrite addresses in payloads. */
function hide(bytes: Buffer, question: Uint8Array): void {
  for (let at = PORT_AT; at < PADDING_AT; at++) {
    const pad = question[SIGNED_BYTES + ((at - PORT_AT) % MAC_BYTES)] ?? 0
    const isUsed = at < ADDRESS_AT + (bytes[FAMILY_AT] ?? 0)
    if (isUsed) bytes[at] = (bytes[at] ?? 0) ^ pad
  }
}

function macOf({ key }: ReflectKey, what: 'ask' | 'answer', bytes: Uint8Array): Uint8Array {
  const mac = createHmac('sha256', key).update(`undernet/reflect/1/${what}\0`).update(bytes.subarray(0, SIGNED_BYTES))
  return mac.digest().subarray(0, MAC_BYTES)
}

function isSound(key: ReflectKey, what: 'ask' | 'answer', bytes: Uint8Array): boolean {
  return timingSafeEqual(macOf(key, what, bytes), bytes.subarray(SIGNED_BYTES))
}

function startsWith(bytes: Uint8Array, magic: Uint8Array): boolean {
  return Buffer.compare(bytes.subarray(0, magic.byteLength), magic) === 0
}

/** 4 or 16 bytes; undefined for an invalid address. IPv4-mapped addresses count as IPv4. */
function bytesOfAddress(address: string): Uint8Array | undefined {
  const plain = address.replace(/^::ffff:(?=\d+\.)/i, '').replace(/%.*$/, '')
  if (isIPv4(plain)) return Uint8Array.from(plain.split('.').map(Number))
  if (!isIPv6(plain)) return undefined
  const [head = '', tail] = plain.split('::')
  const wordsOf = (text: string) => (text === '' ? [] : text.split(':').flatMap(wordOf))
  const [before, after] = [wordsOf(head), wordsOf(tail ?? '')]
  const words = Array.from({ length: 8 }, (_, at) => before[at] ?? after[at - 8 + after.length] ?? 0)
  return Uint8Array.from(words.flatMap((word) => [word >> 8, word & 0xff]))
}

/** A trailing IPv4 address yields two words. */
function wordOf(text: string): number[] {
  if (!text.includes('.')) return [Number.parseInt(text, 16)]
  const [a = 0, b = 0, c = 0, d = 0] = text.split('.').map(Number)
  return [a * 256 + b, c * 256 + d]
}

/** IPv6 in its full length, without leading zeros of a word. */
function addressOf(bytes: Uint8Array): string {
  if (bytes.byteLength === 4) return bytes.join('.')
  const view = Buffer.from(bytes)
  return Array.from({ length: 8 }, (_, at) => view.readUInt16BE(at * 2).toString(16)).join(':')
}
