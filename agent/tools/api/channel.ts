/**
 * One end of a WebSocket of the API, for both the agent and the command line. A text message is JSON; a binary message is raw bytes.
 *
 * Both directions have backpressure: `send` waits for the other end, and the socket is not read while received messages wait. The agent
 * closes with 1000 when its work is done. If the work fails, it first sends `{ type: 'error', error }`, and closes with 1011.
 */

import { on } from 'node:events'
import type { WebSocket } from 'ws'
import { AgentError } from '../../base/error.ts'
import { every } from '../../base/loop.ts'
import { parseJson } from '../../base/parse-json.ts'

/** Longer bytes are sent as several messages. */
const MESSAGE_BYTES_MAX = 1024 * 1024
/** In a text message. They take about 10 ms to build. */
const MESSAGE_VALUES_MAX = 50_000
/** Received messages that may wait before the socket is paused. */
const WAITING_MAX = 4
/** A paused socket only learns that the other end has gone when it writes. Pings also keep NATs and proxies from dropping a quiet one. */
const PING_EVERY_MS = 15_000
/** RFC 6455, section 7.4.1. */
export const CLOSE = { done: 1000, failed: 1011 } as const

/** Options of `ws` for both ends. Its own pongs would pile up for a peer that pings without reading. */
export const CHANNEL_OPTIONS = { maxPayload: MESSAGE_BYTES_MAX, perMessageDeflate: false, autoPong: false } as const

export class Channel<Received, Sent> implements AsyncIterable<Received | Uint8Array> {
  readonly #socket: WebSocket
  readonly #messages: AsyncIterable<unknown[]>
  readonly #parse: (json: unknown) => Received
  /** Resolves to the close code. */
  readonly closed: Promise<number>

  /** `parse` validates a text message, and may throw. */
  constructor(socket: WebSocket, parse: (json: unknown) => Received) {
    this.#socket = socket
    this.#parse = parse
    this.#messages = on(socket, 'message', { close: ['close'], highWaterMark: WAITING_MAX })
    const pinging = every(PING_EVERY_MS, () => socket.bufferedAmount === 0 && socket.ping())
    this.closed = new Promise((resolve) => socket.once('close', resolve))
    socket.once('close', () => pinging[Symbol.dispose]())
    socket.on('ping', (data) => socket.bufferedAmount < MESSAGE_BYTES_MAX && socket.pong(data))
    // An error also closes the socket, which is how a sender learns of it.
    socket.on('error', () => {})
  }

  /** Ends when the socket closes. Iterate only once. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Received | Uint8Array, void, void> {
    try {
      for await (const [data, isBinary] of this.#messages)
        yield isBinary ? (data as Buffer) : this.#parse(parseJson(data as Buffer, MESSAGE_VALUES_MAX))
    } catch (cause) {
      // From parseJson, or from `ws` for an invalid or oversized frame.
      if (!(cause instanceof SyntaxError || cause instanceof RangeError)) throw cause
      throw new AgentError('usage', `invalid WebSocket message: ${cause.message}`, { cause })
    }
  }

  /**
   * Resolves once the message has been handed to the connection. Await it before sending more.
   *
   * @throws {AgentError} `cancelled` if the socket has closed.
   */
  readonly send = async (message: Sent | Uint8Array): Promise<void> => {
    if (!(message instanceof Uint8Array)) return await this.#write(JSON.stringify(message))
    for (let at = 0; at < message.byteLength; at += MESSAGE_BYTES_MAX)
      await this.#write(message.subarray(at, at + MESSAGE_BYTES_MAX))
  }

  /** Closes after what was sent. Messages that still arrive are dropped. */
  close(code: number): void {
    this.#socket.removeAllListeners('message')
    this.#socket.resume()
    this.#socket.close(code)
  }

  #write(data: string | Uint8Array): Promise<void> {
    return new Promise((resolve, reject) =>
      this.#socket.send(data, (cause) =>
        cause ? reject(new AgentError('cancelled', 'the connection has closed', { cause })) : resolve(),
      ),
    )
  }
}
