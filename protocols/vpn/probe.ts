/** Probes: authenticated datagrams that share WireGuard's port, and show that a path works before WireGuard is given it. See spec.md. */
import {
  createHmac,
  createPrivateKey,
  createPublicKey,
  diffieHellman,
  hkdfSync,
  randomBytes,
  timingSafeEqual,
} from 'node:crypto'
import { hexOf } from '../hex.ts'

const NONCE_BYTES = 12
/** How the nonce begins unless the probe goes to a place from the receiver's record. */
const INDIRECT = Buffer.from('indr')
export const PROBE_MAGIC = Buffer.from('unv1')
const ID_BYTES = 8
const MAC_BYTES = 16
export const PROBE_ID_AT = PROBE_MAGIC.byteLength + 1
const NONCE_AT = PROBE_ID_AT + ID_BYTES
const MAC_AT = NONCE_AT + NONCE_BYTES
/** A `call` is a ping that also asks the receiver to keep the path open from its side. */
const TYPES = ['ping', 'call', 'pong'] as const
/** What precedes a raw X25519 key in DER (RFC 8410). */
const PKCS8 = Buffer.from('302e020100300506032b656e04220420', 'hex')
const SPKI = Buffer.from('302a300506032b656e032100', 'hex')

export type Probe = { type: (typeof TYPES)[number]; nonce: Uint8Array }
/** For the probes of one direction between two nodes. */
export type ProbeKey = { id: Uint8Array; secret: Uint8Array }

export function publicKeyOf(privateKey: Uint8Array): Uint8Array {
  const der = createPublicKey(privateObject(privateKey)).export({ format: 'der', type: 'spki' })
  return Uint8Array.from(der.subarray(SPKI.byteLength))
}

/**
 * The node keys go in, so that a member that publishes somebody else's WireGuard key cannot pass on that machine's answers as its own.
 * Undefined if the peer's key is of low order.
 */
export function probeKeys(
  own: { node: Uint8Array; privateKey: Uint8Array },
  peer: { node: Uint8Array; publicKey: Uint8Array },
): { sending: ProbeKey; receiving: ProbeKey } | undefined {
  let shared: Buffer
  try {
    const publicKey = createPublicKey({ key: Buffer.concat([SPKI, peer.publicKey]), format: 'der', type: 'spki' })
    shared = diffieHellman({ privateKey: privateObject(own.privateKey), publicKey })
  } catch {
    return undefined
  }
  const derive = (from: Uint8Array, to: Uint8Array): ProbeKey => {
    const info = Buffer.concat([from, to])
    const bytes = new Uint8Array(hkdfSync('sha256', shared, 'undernet/vpn/probe', info, ID_BYTES + 32))
    return { id: bytes.subarray(0, ID_BYTES), secret: bytes.subarray(ID_BYTES) }
  }
  return { sending: derive(own.node, peer.node), receiving: derive(peer.node, own.node) }
}

export function newNonce({ isToRecord }: { isToRecord: boolean }): Uint8Array {
  const nonce = randomBytes(NONCE_BYTES)
  if (!isToRecord) nonce.set(INDIRECT)
  return nonce
}

/** Whether it was sent to a place from the receiver's record. */
export function isToRecord({ nonce }: Pick<Probe, 'nonce'>): boolean {
  return !INDIRECT.equals(nonce.subarray(0, INDIRECT.byteLength))
}

export function encodeProbe(key: ProbeKey, { type, nonce }: Probe): Uint8Array {
  const signed = Buffer.concat([PROBE_MAGIC, Uint8Array.of(TYPES.indexOf(type)), key.id, nonce])
  return Buffer.concat([signed, macOf(key, signed)])
}

/** The id of the key that a probe claims, in hexadecimal. Undefined for any other datagram. */
export function probeIdOf(bytes: Uint8Array): string | undefined {
  const isProbe =
    bytes.byteLength === MAC_AT + MAC_BYTES && PROBE_MAGIC.equals(bytes.subarray(0, PROBE_MAGIC.byteLength))
  return isProbe ? hexOf(bytes.subarray(PROBE_ID_AT, NONCE_AT)) : undefined
}

/** Undefined unless the probe was made with this key. */
export function decodeProbe(key: ProbeKey, bytes: Uint8Array): Probe | undefined {
  if (probeIdOf(bytes) === undefined) return undefined
  if (!timingSafeEqual(macOf(key, bytes.subarray(0, MAC_AT)), bytes.subarray(MAC_AT))) return undefined
  const type = TYPES[bytes[PROBE_MAGIC.byteLength] ?? -1]
  return type && { type, nonce: bytes.subarray(NONCE_AT, MAC_AT) }
}

/** WireGuard's messages begin with their type, 1 to 4, in four bytes. */
export function isWireGuard([type = 0, a, b, c]: Uint8Array): boolean {
  return type >= 1 && type <= 4 && a === 0 && b === 0 && c === 0
}

/** Whether a WireGuard message is a handshake's initiation or response. */
export function isHandshake([type]: Uint8Array): boolean {
  return type === 1 || type === 2
}

function macOf({ secret }: ProbeKey, signed: Uint8Array): Buffer {
  return createHmac('sha256', secret).update(signed).digest().subarray(0, MAC_BYTES)
}

function privateObject(privateKey: Uint8Array) {
  return createPrivateKey({ key: Buffer.concat([PKCS8, privateKey]), format: 'der', type: 'pkcs8' })
}
