/**
 * The cryptography of Noise (Noise_XX_25519_ChaChaPoly_SHA256) on node:crypto. Keys are imported once per connection instead of once per message, which
 * removes most of the overhead of a bulk transfer. The bytes on the wire are unchanged.
 *
 * For `noise({ crypto: noiseCrypto })`. No plaintext is returned before its tag is verified.
 */
import {
  createCipheriv,
  createDecipheriv,
  createHash,
  createPrivateKey,
  createPublicKey,
  createSecretKey,
  diffieHellman,
  generateKeyPairSync,
  hkdfSync,
  type KeyObject,
} from 'node:crypto'
import type { ICryptoInterface } from '@chainsafe/libp2p-noise'
import { type EvpCipher, loadEvpCipher } from '../patches/evp-cipher.ts'

/** A Uint8Array, or Noise's own version of Uint8ArrayList. */
type Bytes = Parameters<ICryptoInterface['hashSHA256']>[0]

const CIPHER = 'chacha20-poly1305'
const TAG_BYTES = 16
const OPTIONS = { authTagLength: TAG_BYTES }
const KEY_BYTES = 32
/** Covers yamux's window updates and most gossip messages. */
const JOINED_BYTES_MAX = 4 * 1024
/** RFC 8410: the prefixes of a 32-byte X25519 key in PKCS #8 and in SubjectPublicKeyInfo. */
const PKCS8_PREFIX = Buffer.from('302e020100300506032b656e04220420', 'hex')
const SPKI_PREFIX = Buffer.from('302a300506032b656e032100', 'hex')

/** Traffic after which the FFI cipher is worth loading. */
const BULK_BYTES_MIN = 1024 * 1024

let loaded: EvpCipher | undefined
let passedBytes = 0

/** By identity: Noise keeps one array for each direction of a connection, and never writes to it. */
const readyKeys = new WeakMap<Uint8Array, KeyObject>()

export const noiseCrypto: ICryptoInterface = {
  hashSHA256(data) {
    const hash = createHash('sha256')
    for (const part of parts(data)) hash.update(part)
    return hash.digest()
  },

  getHKDF(chainingKey, inputKey) {
    const keys = new Uint8Array(hkdfSync('sha256', inputKey, chainingKey, '', 3 * KEY_BYTES))
    return [keys.slice(0, 32), keys.slice(32, 64), keys.slice(64, 96)]
  },

  generateX25519KeyPair() {
    const { publicKey, privateKey } = generateKeyPairSync('x25519')
    return {
      publicKey: publicKey.export({ type: 'spki', format: 'der' }).subarray(SPKI_PREFIX.byteLength),
      privateKey: privateKey.export({ type: 'pkcs8', format: 'der' }).subarray(PKCS8_PREFIX.byteLength),
    }
  },

  generateX25519KeyPairFromSeed(seed) {
    const spki = createPublicKey(privateKeyOf(seed)).export({ type: 'spki', format: 'der' })
    return { publicKey: spki.subarray(SPKI_PREFIX.byteLength), privateKey: seed }
  },

  /** Throws on a public key of small order, whose secret would be all zeros. */
  generateX25519SharedKey(privateKey, publicKey) {
    const key = Buffer.concat([SPKI_PREFIX, ...parts(publicKey)])
    return diffieHellman({
      privateKey: privateKeyOf(privateKey),
      publicKey: createPublicKey({ key, type: 'spki', format: 'der' }),
    })
  },

  chaCha20Poly1305Encrypt(plaintext, nonce, ad, key) {
    const evp = ad.byteLength === 0 ? evpFor(plaintext.byteLength) : undefined
    if (evp !== undefined) return evp.seal(key, nonce, parts(plaintext), plaintext.byteLength)
    const cipher = createCipheriv(CIPHER, ready(key), nonce, OPTIONS)
    if (ad.byteLength > 0) cipher.setAAD(ad, { plaintextLength: plaintext.byteLength })
    const sealed: Uint8Array[] = []
    for (const part of parts(plaintext)) sealed.push(cipher.update(part))
    cipher.final()
    sealed.push(cipher.getAuthTag())
    // Each part becomes a write to the socket: that is worth a copy when it is short, not when it is long.
    return plaintext.byteLength < JOINED_BYTES_MAX ? Buffer.concat(sealed) : listed(sealed, plaintext)
  },

  chaCha20Poly1305Decrypt(sealed, nonce, ad, key) {
    const length = sealed.byteLength - TAG_BYTES
    if (length < 0) throw new RangeError('a message shorter than its tag')
    const body = sealed instanceof Uint8Array ? sealed.subarray(0, length) : sealed.sublist(0, length)
    const evp = ad.byteLength === 0 ? evpFor(length) : undefined
    if (evp !== undefined) return evp.open(key, nonce, parts(body), length, sealed.subarray(length))
    const decipher = createDecipheriv(CIPHER, ready(key), nonce, OPTIONS)
    if (ad.byteLength > 0) decipher.setAAD(ad, { plaintextLength: length })
    decipher.setAuthTag(sealed.subarray(length))
    const plaintext: Uint8Array[] = []
    for (const part of parts(body)) plaintext.push(decipher.update(part))
    // Throws if the tag is wrong, before any plaintext is returned.
    decipher.final()
    return listed(plaintext, sealed)
  },
}

/** The FFI cipher, once it has loaded. */
function evpFor(byteLength: number): EvpCipher | undefined {
  if (passedBytes >= BULK_BYTES_MIN) return loaded
  passedBytes += byteLength
  if (passedBytes >= BULK_BYTES_MIN) loaded = loadEvpCipher()
  return undefined
}

/** The parts as a list of the same class as `like`, uncopied; joined when that is no list. */
function listed(bytes: Uint8Array[], like: Bytes): Bytes {
  if (like instanceof Uint8Array) return bytes.length === 1 && bytes[0] ? bytes[0] : Buffer.concat(bytes)
  const list = like.sublist(0, 0)
  for (const part of bytes) list.append(part)
  return list
}

function ready(key: Uint8Array): KeyObject {
  const known = readyKeys.get(key)
  if (known) return known
  const made = createSecretKey(key)
  readyKeys.set(key, made)
  return made
}

function privateKeyOf(bytes: Bytes): KeyObject {
  return createPrivateKey({ key: Buffer.concat([PKCS8_PREFIX, ...parts(bytes)]), type: 'pkcs8', format: 'der' })
}

function parts(bytes: Bytes): Iterable<Uint8Array> {
  return bytes instanceof Uint8Array ? [bytes] : bytes
}
