/**
 * Reads the start of a TLS connection (RFC 8446, 4.1.2), as far as web-pages.ts needs it.
 *
 * Known gap: with Encrypted Client Hello, a page chooses the name that is checked. Safari is untested.
 */

const HEADER_BYTES = 5
/** Browsers continue a hello in a second record only when the first has this size. */
const RECORD_BYTES_MAX = 16 * 1024
/** After the headers of the record and the handshake, the version and the random bytes. */
const SESSION_ID_AT = HEADER_BYTES + 4 + 2 + 32
const SERVER_NAME = 0
/** Only Firefox offers the first, and libraries offer neither by default. */
const [DELEGATED_CREDENTIALS, ENCRYPTED_HELLO] = [34, 0xfe0d]
/** Chromium and Safari offer reserved values (RFC 8701). */
const GREASE = { mask: 0x0f0f, value: 0x0a0a }

export type ClientHello = { serverName: string; browser?: 'firefox' | 'other' }

/** Undefined for another protocol, and for a hello that is malformed or split into small records. */
export function readClientHello(bytes: Buffer): ClientHello | 'incomplete' | 'too-long' | undefined {
  if (bytes[0] !== 0x16 || bytes[1] !== 3 || bytes[HEADER_BYTES] !== 1) return undefined
  const length = bytes.readUInt16BE(3)
  if (length >= RECORD_BYTES_MAX) return 'too-long'
  if (bytes.byteLength < HEADER_BYTES + length) return 'incomplete'
  try {
    return helloIn(bytes.subarray(0, HEADER_BYTES + length))
  } catch (error) {
    if (error instanceof RangeError) return undefined
    throw error
  }
}

function helloIn(record: Buffer): ClientHello {
  const after = (at: number, lengthBytes: number) => at + lengthBytes + record.readUIntBE(at, lengthBytes)
  const ciphersAt = after(SESSION_ID_AT, 1)
  const extensionsAt = after(after(ciphersAt, 2), 1)
  const hello: ClientHello = { serverName: '' }
  for (let at = extensionsAt + 2; at < record.byteLength; at = after(at + 2, 2)) {
    const type = record.readUInt16BE(at)
    if (type === DELEGATED_CREDENTIALS) hello.browser = 'firefox'
    else if (type === ENCRYPTED_HELLO || (type & GREASE.mask) === GREASE.value) hello.browser ??= 'other'
    // The name follows the extension's header, the list's length, and its own type and length.
    if (type === SERVER_NAME) hello.serverName = record.toString('latin1', at + 9, after(at + 2, 2))
  }
  return hello
}
