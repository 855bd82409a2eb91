/**
 * A NAT-PMP client (RFC 6886), which exchanges small datagrams with the router only. Routers with its successor PCP answer too. Nothing is
 * authenticated, so port-mapping.ts limits how far replies are trusted.
 */

import type { Socket } from 'node:dgram'
import { WireError } from '../../../../protocols/error.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { connectUdp } from '../../../base/udp.ts'
import { limitDatagrams } from '../limits/datagram-limit.ts'

const PORT = 5351
/** RFC 6886, section 3.1, begins with 250 ms and doubles nine times; a router of today answers the first. */
const TRIES_MS = [250, 500, 1_000]
const ANSWER_BYTES_MAX = 1_100

const OP_ADDRESS = 0
const OP = { udp: 1, tcp: 2 } as const
/** Added to the operation in an answer. */
const ANSWERED = 128
const RESULTS: Readonly<Record<number, string>> = {
  1: 'unsupported version',
  2: 'not authorised',
  3: 'no upstream connection',
  4: 'out of resources',
  5: 'unsupported operation',
}

export type Transport = keyof typeof OP
type Wish = { transport: Transport; port: number; externalPort: number; leaseSeconds: number }
type Granted = { externalPort: number; leaseSeconds: number }

export class NatPmp implements Disposable {
  readonly #socket: Socket
  #waiting: ((bytes: Buffer) => void) | undefined

  private constructor(socket: Socket) {
    this.#socket = socket
    limitDatagrams(socket)
    socket.on('message', (bytes) => this.#waiting?.(bytes))
    // For example a refused port: the request then times out.
    socket.on('error', () => undefined)
  }

  /** Sends nothing yet. The socket is connected, so the kernel drops datagrams from other sources. */
  static async to(gateway: string, port = PORT): Promise<NatPmp> {
    return new NatPmp(await connectUdp(gateway, port))
  }

  /** The router's external address. @throws {WireError} `timeout`, `refused`, `malformed` */
  async externalAddress(signal: AbortSignal): Promise<string> {
    return readExternalAddress(await this.#ask(Buffer.from([0, OP_ADDRESS]), OP_ADDRESS, signal))
  }

  /** A lease of 0 releases the port. @throws {WireError} `timeout`, `refused`, `malformed` */
  async map({ transport, port, externalPort, leaseSeconds }: Wish, signal: AbortSignal): Promise<Granted> {
    const request = Buffer.alloc(12)
    request[1] = OP[transport]
    request.writeUInt16BE(port, 4)
    request.writeUInt16BE(externalPort, 6)
    request.writeUInt32BE(leaseSeconds, 8)
    return readMapping(await this.#ask(request, OP[transport], signal), port)
  }

  [Symbol.dispose](): void {
    this.#socket.close()
  }

  /** One request at a time. */
  async #ask(request: Buffer, op: number, signal: AbortSignal): Promise<Buffer> {
    const heard = Promise.withResolvers<Buffer>()
    this.#waiting = (bytes) => isAnswerTo(op, bytes) && heard.resolve(bytes)
    try {
      for (const ms of TRIES_MS) {
        signal.throwIfAborted()
        this.#socket.send(request, () => undefined)
        const answer = await untilAborted(heard.promise, withTimeout(ms, signal)).catch(() => undefined)
        if (answer !== undefined) return answer
      }
      throw new WireError('timeout', 'the router does not respond to NAT-PMP')
    } finally {
      this.#waiting = undefined
    }
  }
}

/** @throws {WireError} `malformed`, `refused` */
export function readExternalAddress(bytes: Uint8Array): string {
  const answer = checked(bytes, 12)
  return [...answer.subarray(8, 12)].join('.')
}

/** @throws {WireError} `malformed`, `refused` */
export function readMapping(bytes: Uint8Array, port: number): Granted {
  const answer = checked(bytes, 16)
  if (answer.readUInt16BE(8) !== port) throw new WireError('malformed', 'the router replied for a different port')
  return { externalPort: answer.readUInt16BE(10), leaseSeconds: answer.readUInt32BE(12) }
}

function isAnswerTo(op: number, bytes: Uint8Array): boolean {
  return bytes.byteLength <= ANSWER_BYTES_MAX && bytes[1] === op + ANSWERED
}

function checked(bytes: Uint8Array, least: number): Buffer {
  const answer = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  if (answer.byteLength < 4) throw new WireError('malformed', 'the reply from the router is too short')
  const result = answer.readUInt16BE(2)
  if (result !== 0) throw new WireError('refused', `the router refused: ${RESULTS[result] ?? `error ${result}`}`)
  if (answer[0] !== 0 || answer.byteLength < least)
    throw new WireError('malformed', 'the reply from the router is too short or has an unsupported version')
  return answer
}
