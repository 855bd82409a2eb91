/** Converts between raw 32-byte keys (wire format, database) and peer ids (12D3Koo..., for users and libp2p). */

import { publicKeyFromRaw } from '@libp2p/crypto/keys'
import { peerIdFromPublicKey, peerIdFromString } from '@libp2p/peer-id'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'

/** Decoding takes far longer than the lookups that need it. This is as many as a network can have members. */
const DECODED_MAX = 10_000
const decoded = new BoundedMap<string, Uint8Array>(DECODED_MAX)

export function peerIdOf(publisher: Uint8Array): string {
  const key = publicKeyFromRaw(publisher)
  if (key.type !== 'Ed25519') throw new TypeError('a raw key of 32 bytes is Ed25519')
  return peerIdFromPublicKey(key).toString()
}

/** Of an Ed25519 key, in base58. */
const PEER_ID_LENGTH = 52

/**
 * Extracts the key from a peer id in the form that `peerIdOf` produces; otherwise undefined. Other encodings (`k51...`, a CID) are valid
 * member names, and a name must never be read as a key.
 */
export function publisherOf(peerId: string): Uint8Array | undefined {
  const known = decoded.get(peerId)
  if (known) return known.slice()
  // Base58 takes quadratic time.
  if (peerId.length !== PEER_ID_LENGTH) return undefined
  try {
    const id = peerIdFromString(peerId)
    if (id.type !== 'Ed25519' || id.toString() !== peerId) return undefined
    // Both are copies: the argument may be a slice of a large text.
    decoded.set(id.toString(), Uint8Array.from(id.publicKey.raw))
    return id.publicKey.raw
  } catch {
    return undefined
  }
}
