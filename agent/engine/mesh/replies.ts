/** The answering side of a long request on a stream: one request, any number of replies, then a last reply. */
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../protocols/error.ts'
import { Frames } from '../../../protocols/frame.ts'
import { ERROR_CODES, MESSAGE_LENGTH_MAX, type ReplyOf } from '../../../protocols/run/exchange.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'

/** For the request to arrive, and for the asker to take the last reply. */
const FRAME_MS_MAX = 30_000
export const UPGRADE = 'If that machine has an older agent, upgrade it.'

export class Replies {
  readonly frames: Frames
  /** Fires when the stream closes. */
  readonly gone: AbortSignal
  #sent = Promise.resolve()

  constructor(stream: Stream) {
    const gone = new AbortController()
    stream.addEventListener('close', () => gone.abort(new AgentError('cancelled', 'the asker disconnected')))
    this.gone = gone.signal
    this.frames = new Frames(stream)
  }

  /** Closes the stream and resolves with undefined if the asker sends no request. */
  async readRequest(bytesMax: number, signal = this.gone): Promise<Uint8Array | undefined> {
    const request = await this.frames.read(withTimeout(FRAME_MS_MAX, signal), bytesMax)
    if (request === undefined) await this.frames.close()
    return request
  }

  /** Calls may overlap: each frame is written whole before the next begins. */
  write(frame: Uint8Array): Promise<void> {
    this.#sent = this.#sent.then(() => this.frames.write(frame, this.gone))
    return this.#sent
  }

  /** Writes the last reply, and closes the stream. */
  async end(frame: Uint8Array): Promise<void> {
    const limited = withTimeout(FRAME_MS_MAX)
    await untilAborted(this.write(frame), limited)
    await this.frames.close(limited)
  }
}

export function errorReply(error: unknown): ReplyOf<'error'> {
  const known = error instanceof AgentError ? error : undefined
  const next = error instanceof WireError ? UPGRADE : known?.next
  return {
    type: 'error',
    code: ERROR_CODES.find((code) => code === known?.code) ?? 'failed',
    message: reasonOf(error).slice(0, MESSAGE_LENGTH_MAX),
    ...(next !== undefined && { next }),
  }
}
