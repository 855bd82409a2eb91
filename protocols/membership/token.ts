/**
 * An invitation encoded as one line of text: the inviting node's addresses, and a secret that authenticates the invitee. See spec.md.
 *
 * The secret is never transmitted. Anyone with the token can redeem it, but only at its issuer and while the issuer honours it.
 */
import { createHash, createHmac, hkdfSync } from 'node:crypto'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { base32 } from 'multiformats/bases/base32'
import { z } from 'zod'
import { decodeCbor, encodeCbor } from '../cbor.ts'
import { WireError } from '../error.ts'
import { deriveKey, type NetworkSecret } from './network.ts'
import { PASS_BYTES_MAX } from './pass.ts'
import { bytes32, bytesOf, sameBytes, timeMs } from './statement.ts'

const TOKEN_PREFIX = 'un1'
export const TOKEN_ID_BYTES = 8
export const TOKEN_SECRET_BYTES = 16
const TOKEN_ADDRESSES_MAX = 8
/** A DNS name of full length, and a port. */
export const TOKEN_ADDRESS_BYTES_MAX = 272
/** Eight of the longest addresses; it still fits a terminal and a QR code is out of the question then. */
export const TOKEN_LENGTH_MAX = 4_096

const CHECKSUM_BYTES = 4
const COMMITMENT_BYTES = 16
/** Begins a `/certhash` address with an identity multihash. The commitment travels as one, since older agents reject unknown fields but skip such an address. */
const COMMITMENT_PREFIX = Uint8Array.of(0xd2, 0x03, 2 + COMMITMENT_BYTES, 0x00, COMMITMENT_BYTES)

const tokenFields = z.strictObject({
  v: z.literal(1),
  network: bytes32,
  issuer: bytes32,
  addresses: z
    .array(z.instanceof(Uint8Array).refine((one) => one.byteLength <= TOKEN_ADDRESS_BYTES_MAX, 'too long'))
    .max(TOKEN_ADDRESSES_MAX),
  secret: bytesOf(TOKEN_SECRET_BYTES),
  expires: timeMs,
  pass: z
    .custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength <= PASS_BYTES_MAX, 'not a pass')
    .optional(),
})

export type Token = {
  readonly network: Uint8Array
  /** Raw key of the issuing node, the only one that can redeem it. */
  readonly issuer: Uint8Array
  /** The issuer's addresses without a peer id, or relay addresses with the relay's peer id and `/p2p-circuit`. */
  readonly addresses: readonly Multiaddr[]
  readonly secret: Uint8Array
  /** See `secretCommitment`. It takes the place of one of the eight addresses. Tokens of release 0.1.0 have none. */
  readonly commit?: Uint8Array | undefined
  /** Milliseconds since 1970. */
  readonly expires: number
  /** Admits the holder to relays; see pass.ts. */
  readonly pass?: Uint8Array | undefined
}

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function encodeToken({ network, issuer, addresses, secret, commit, expires, pass }: Token): string {
  const listed = [
    ...addresses.map(({ bytes }) => bytes),
    ...(commit ? [Buffer.concat([COMMITMENT_PREFIX, commit])] : []),
  ]
  const fields = { v: 1, network, issuer, addresses: listed, secret, expires }
  const payload = encodeCbor({ ...fields, ...(pass && { pass }) })
  const text = TOKEN_PREFIX + base32.baseEncode(Buffer.concat([payload, checksum(payload)]))
  try {
    decodeToken(text)
  } catch (cause) {
    throw new RangeError(`not a valid token: ${(cause as Error).message}`, { cause })
  }
  return text
}

/**
 * Parses a pasted token, ignoring whitespace and case.
 *
 * @throws {WireError} `too-large`, `malformed`
 */
export function decodeToken(text: string): Token {
  if (text.length > TOKEN_LENGTH_MAX) throw new WireError('too-large', 'too long for a token')
  const letters = text.replaceAll(/\s/g, '').toLowerCase()
  if (!letters.startsWith(TOKEN_PREFIX)) throw new WireError('malformed', `a token begins with ${TOKEN_PREFIX}`)
  const { v: _v, addresses, ...fields } = decodeCbor(payloadOf(letters.slice(TOKEN_PREFIX.length)), tokenFields)
  const commit = commitmentIn(addresses.at(-1))
  if (commit === undefined) return { ...fields, addresses: addresses.map(addressOf) }
  return { ...fields, commit, addresses: addresses.slice(0, -1).map(addressOf) }
}

/** Identifies a token in the hello without revealing its secret. */
export function tokenId(secret: Uint8Array): Uint8Array {
  return createHash('sha256').update('undernet/token/1/id\0').update(secret).digest().subarray(0, TOKEN_ID_BYTES)
}

/** The key that proves knowledge of the secret. */
export function tokenKey({ network, secret }: Pick<Token, 'network' | 'secret'>): Uint8Array {
  return new Uint8Array(hkdfSync('sha256', secret, network, 'undernet/token/1/proof', 32))
}

/** Binds a token to the network's secret, so that an issuer that is stolen later cannot isolate the newcomer with a false one. */
export function secretCommitment(network: NetworkSecret, tokenSecret: Uint8Array): Uint8Array {
  const mac = createHmac('sha256', deriveKey(network, 'token')).update(tokenSecret).digest()
  return Uint8Array.from(mac.subarray(0, COMMITMENT_BYTES))
}

function commitmentIn(address: Uint8Array | undefined): Uint8Array | undefined {
  if (address === undefined || !sameBytes(address.subarray(0, -COMMITMENT_BYTES), COMMITMENT_PREFIX)) return undefined
  return Uint8Array.from(address.subarray(-COMMITMENT_BYTES))
}

function payloadOf(letters: string): Uint8Array {
  let bytes: Uint8Array
  try {
    bytes = base32.baseDecode(letters)
  } catch (cause) {
    const fault = /^[a-z2-7]*$/.test(letters) ? 'is incomplete' : 'contains an invalid character'
    throw new WireError('malformed', `the token ${fault}`, { cause })
  }
  const payload = bytes.subarray(0, -CHECKSUM_BYTES)
  const isWhole = bytes.byteLength > CHECKSUM_BYTES && base32.baseEncode(bytes) === letters
  if (!isWhole || Buffer.compare(bytes.subarray(-CHECKSUM_BYTES), checksum(payload)) !== 0)
    throw new WireError('malformed', 'the token is damaged: a character was lost or changed')
  return payload
}

function addressOf(bytes: Uint8Array): Multiaddr {
  try {
    const address = multiaddr(bytes)
    // The text form that users see must round-trip to the binary form.
    if (Buffer.compare(multiaddr(address.toString()).bytes, bytes) === 0) return address
  } catch (cause) {
    throw new WireError('malformed', 'the token has an address that cannot be read', { cause })
  }
  throw new WireError('malformed', 'the token contains a non-canonical address')
}

function checksum(payload: Uint8Array): Uint8Array {
  return createHash('sha256').update('undernet/token/1/checksum\0').update(payload).digest().subarray(0, CHECKSUM_BYTES)
}
