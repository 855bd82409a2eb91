/**
 * Lets @libp2p/crypto read no public keys but Ed25519, which every node has. Its parser for RSA keys loops over a
 * length that the sender chooses: 29 bytes took twenty seconds and 3 GiB (5.1.23 and 5.2.1).
 *
 * Keys arrive in Noise, identify, gossip, peer records and peer ids, so this patches the decoder that they all pass.
 */
// The package does not export this file.
import { PublicKey } from '../../../../node_modules/@libp2p/crypto/dist/src/keys/keys.js'
import { privateMembers } from '../../../base/private-members.ts'

/** The key's type, and the tag and length of its 32 bytes. libp2p's specification allows no other encoding. */
const PREFIX = Uint8Array.of(0x08, 0x01, 0x12, 0x20)
const PUBLIC_KEY_BYTES = PREFIX.byteLength + 32

const { decode } = privateMembers<Pick<typeof PublicKey, 'decode'>>('@libp2p/crypto', PublicKey, { decode: 'function' })

export function readOnlyEd25519Keys(): void {
  PublicKey.decode = (bytes) => {
    if (bytes.byteLength !== PUBLIC_KEY_BYTES || Buffer.compare(bytes.subarray(0, PREFIX.byteLength), PREFIX) !== 0)
      throw new RangeError('a key is not an Ed25519 key')
    return decode(bytes)
  }
}
