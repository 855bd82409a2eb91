/**
 * ChaCha20-Poly1305 through the OpenSSL inside the Node executable, by FFI. node:crypto allocates an object and extra buffers per message, which costs
 * as much as the cipher itself (64 KiB: 37 us against 20; 100 bytes: 4 against 1). Without it, a busy tunnel takes at least a sixth more CPU time.
 * No plaintext is returned before its tag is verified.
 *
 * It is loaded once there is bulk traffic. If it cannot be loaded or fails its self-test, node:crypto is used. bench/tricks.ts measures the gain.
 */

import { createCipheriv } from 'node:crypto'
import { requireLibc } from '../../../linux/libc.ts'

const TAG_BYTES = 16
const KEY_BYTES = 32
const NONCE_BYTES = 12
/** EVP_CTRL_AEAD_GET_TAG and EVP_CTRL_AEAD_SET_TAG of openssl/evp.h. */
const GET_TAG = 0x10
const SET_TAG = 0x11
const OK = 1
/** For the self-test: too long for OpenSSL's short-message path, and not a multiple of the block size. */
const TRIAL_BYTES = 1_000

/** The consecutive parts of a message. */
type Parts = Iterable<Uint8Array>

/** Both without associated data; the result is in a buffer of its own. */
export type EvpCipher = {
  /** Encrypts `length` bytes and appends the tag. */
  seal(key: Uint8Array, nonce: Uint8Array, plaintext: Parts, length: number): Buffer
  /** Decrypts `length` bytes. @throws if the tag is wrong */
  open(key: Uint8Array, nonce: Uint8Array, sealed: Parts, length: number, tag: Uint8Array): Buffer
}

type Pointer = unknown
type Init = (context: Pointer, type: Pointer, engine: null, key: Uint8Array, nonce: Uint8Array) => number
type Update = (context: Pointer, into: Uint8Array, written: Int32Array, from: Uint8Array, length: number) => number
type Final = (context: Pointer, into: Uint8Array, written: Int32Array) => number
type Control = (context: Pointer, what: number, length: number, bytes: Uint8Array) => number

type Functions = {
  context: Pointer
  type: Pointer
  init: Record<'seal' | 'open', Init>
  update: Record<'seal' | 'open', Update>
  final: Record<'seal' | 'open', Final>
  control: Control
}

/** Undefined if it is unavailable. */
export function loadEvpCipher(): EvpCipher | undefined {
  try {
    const cipher = cipherOf(load())
    return isRight(cipher) ? cipher : undefined
  } catch {
    return undefined
  }
}

function load(): Functions {
  const { declare } = requireLibc()
  const both = <F>(name: (word: string) => string): Record<'seal' | 'open', F> => ({
    seal: declare(name('Encrypt')) as F,
    open: declare(name('Decrypt')) as F,
  })
  const makeContext = declare('void *EVP_CIPHER_CTX_new()') as () => Pointer
  const chacha = declare('void *EVP_chacha20_poly1305()') as () => Pointer
  return {
    // One shared context, reinitialised with the key and nonce of each message.
    context: makeContext(),
    type: chacha(),
    init: both((word) => `int EVP_${word}Init_ex(void *, void *, void *, const uint8_t *key, const uint8_t *nonce)`),
    update: both(
      (word) => `int EVP_${word}Update(void *, uint8_t *into, int *written, const uint8_t *from, int length)`,
    ),
    final: both((word) => `int EVP_${word}Final_ex(void *, uint8_t *into, int *written)`),
    control: declare('int EVP_CIPHER_CTX_ctrl(void *, int what, int length, uint8_t *bytes)') as Control,
  }
}

function cipherOf({ context, type, init, update, final, control }: Functions): EvpCipher {
  const written = new Int32Array(1)
  const nothing = Buffer.alloc(TAG_BYTES)
  const begin = (way: 'seal' | 'open', key: Uint8Array, nonce: Uint8Array) => {
    // OpenSSL reads these lengths regardless of the buffers' sizes.
    if (key.byteLength !== KEY_BYTES || nonce.byteLength !== NONCE_BYTES)
      throw new RangeError('invalid key or nonce length')
    expectOk(init[way](context, type, null, key, nonce))
  }
  const run = (way: 'seal' | 'open', into: Buffer, parts: Parts, length: number) => {
    let at = 0
    for (const part of parts) {
      if (part.byteLength > length - at) throw new RangeError('more bytes than declared')
      if (part.byteLength === 0) continue
      expectOk(update[way](context, into.subarray(at), written, part, part.byteLength))
      if (written[0] !== part.byteLength) throw new Error('the cipher returned incomplete output')
      at += part.byteLength
    }
    if (at !== length) throw new RangeError('fewer bytes than declared')
  }
  return {
    seal(key, nonce, plaintext, length) {
      const sealed = Buffer.allocUnsafeSlow(length + TAG_BYTES)
      begin('seal', key, nonce)
      run('seal', sealed, plaintext, length)
      expectOk(final.seal(context, nothing, written))
      expectOk(control(context, GET_TAG, TAG_BYTES, sealed.subarray(length)))
      return sealed
    },
    open(key, nonce, sealed, length, tag) {
      if (tag.byteLength !== TAG_BYTES) throw new RangeError('a message without its tag')
      const plaintext = Buffer.allocUnsafeSlow(length)
      begin('open', key, nonce)
      expectOk(control(context, SET_TAG, TAG_BYTES, tag))
      run('open', plaintext, sealed, length)
      if (final.open(context, nothing, written) !== OK) throw new Error('message authentication failed')
      return plaintext
    },
  }
}

function expectOk(result: number): void {
  if (result !== OK) throw new Error('OpenSSL failed')
}

/** Self-test: the output matches node:crypto, and tampering is detected. */
function isRight(made: EvpCipher): boolean {
  const [key, nonce, text] = [Buffer.alloc(KEY_BYTES, 7), Buffer.alloc(NONCE_BYTES, 9), Buffer.alloc(TRIAL_BYTES, 11)]
  const cipher = createCipheriv('chacha20-poly1305', key, nonce, { authTagLength: TAG_BYTES })
  const expected = Buffer.concat([cipher.update(text), cipher.final(), cipher.getAuthTag()])
  const halves = (bytes: Buffer) => [bytes.subarray(0, 1), bytes.subarray(1, TRIAL_BYTES)]
  const sealed = made.seal(key, nonce, halves(text), TRIAL_BYTES)
  const opened = () => made.open(key, nonce, halves(sealed), TRIAL_BYTES, sealed.subarray(TRIAL_BYTES))
  if (!sealed.equals(expected) || !opened().equals(text)) return false
  sealed[0] = (sealed[0] ?? 0) ^ 1
  try {
    opened()
    return false
  } catch {
    return true
  }
}
