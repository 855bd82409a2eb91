/** The framing of a tunnel that has its own flow control. See spec.md, "Bytes with credit". */
import { WireError } from '../error.ts'

/** What each side may send before its first grant. */
export const FIRST_CREDIT_BYTES = 256 * 1024
const HEADER_BYTES = 4
/** The top bit of a header. */
const GRANT = 2 ** 31

/** Empty data marks the end. */
export function encodeData(data: Uint8Array): Uint8Array {
  return Buffer.concat([headerOf(data.byteLength), data])
}

export function encodeGrant(bytes: number): Uint8Array {
  return headerOf(GRANT + bytes)
}

export class CreditDecoder {
  /** Whether the peer has marked the end of its data. */
  isEnded = false
  readonly #header: number[] = []
  #leftBytes = 0

  /** Decodes the next chunk of the stream. The data is a copy, so a few bytes cannot pin a large chunk. @throws {WireError} `malformed` */
  decode(chunk: Uint8Array): { data: Buffer; grantedBytes: number } {
    const parts: Uint8Array[] = []
    let grantedBytes = 0
    for (let at = 0; at < chunk.byteLength;) {
      if (this.#leftBytes > 0) {
        const part = chunk.subarray(at, at + this.#leftBytes)
        parts.push(part)
        at += part.byteLength
        this.#leftBytes -= part.byteLength
      } else if (this.#header.push(chunk[at++] ?? 0) === HEADER_BYTES) {
        const value = this.#header.splice(0).reduce((sum, byte) => sum * 256 + byte)
        if (value >= GRANT) grantedBytes += value - GRANT
        else if (this.isEnded) throw new WireError('malformed', 'data after the end')
        else if (value === 0) this.isEnded = true
        else this.#leftBytes = value
      }
    }
    return { data: Buffer.concat(parts), grantedBytes }
  }
}

function headerOf(value: number): Uint8Array {
  const header = Buffer.alloc(HEADER_BYTES)
  header.writeUInt32BE(value)
  return header
}
