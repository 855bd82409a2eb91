/**
 * A stranger's TCP socket, as TLS sees it: input is handed on in small slices, each in a turn of the strangers' time. This has to happen below TLS, where
 * tiny records and key updates cost far more than their size suggests and may never yield any data.
 */

import type { Socket } from 'node:net'
import type { TLSSocket } from 'node:tls'
import { WireError } from '../../../../protocols/error.ts'
import { GatedSocket } from '../../../base/gated-socket.ts'
import { every } from '../../../base/loop.ts'

/** Decrypted in one turn: under two hundred records. */
const SLICE_BYTES = 4 * 1024
/** Accepted before the peer is known, on the handshake's fee. A ClientHello takes a tenth of it. */
export const HELLO_BYTES_MAX = 4 * 1024
/** Charged for each read from the socket, however small. */
const READ_MS = 0.05
const CHECK_MS = 250
/** What TLS may add to a member's requests between two checks, beyond doubling them. A handshake fits several times. */
const OVERHEAD_BYTES_MAX = 8 * 1024

/** Its socket must not read ahead, since that would not be charged. */
export class MeteredSocket extends GatedSocket {
  /** Waits for the peer's turn. Set once the handshake has named the peer. */
  turn: ((costMs: number) => Promise<void> | undefined) | undefined

  protected async *slices(): AsyncGenerator<Buffer, void> {
    let helloBytes = 0
    for await (const chunk of this.chunks(() => this.turn !== undefined)) {
      for (let at = 0; at < chunk.byteLength; at += SLICE_BYTES) {
        const slice = chunk.subarray(at, at + SLICE_BYTES)
        if (this.turn === undefined) helloBytes += slice.byteLength
        else await this.turn(READ_MS)
        if (helloBytes > HELLO_BYTES_MAX) throw new WireError('too-large', 'a TLS handshake that is too long')
        yield slice
      }
    }
  }
}

/** For a member's connection, which is not metered because that slows uploads. Reports input that is mostly overhead, at the latest when it closes. */
export function onOverhead(raw: Socket, tls: TLSSocket, report: () => void): void {
  let allowedBytes = 0
  const check = () => {
    if (raw.bytesRead > allowedBytes + OVERHEAD_BYTES_MAX) report()
    allowedBytes = raw.bytesRead
  }
  const checking = every(CHECK_MS, check)
  tls.on('data', ({ byteLength }: Buffer) => {
    allowedBytes += 2 * byteLength
  })
  tls.once('close', () => {
    checking[Symbol.dispose]()
    check()
  })
}
