/**
 * Both ends of the transfer of one snapshot. It flows from `btrfs send` into `btrfs receive` and is never stored in between, so it needs no quota
 * and leaves no private data in a cache. If the connection breaks, the source makes the stream again and skips what has arrived; the checksum of
 * the whole shows that the parts belong together.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { crc32 } from 'node:zlib'
import { type Pull, VOLUME_FRAME_BYTES_MAX } from '../../../protocols/volume/exchange.ts'
import { AgentError } from '../../base/error.ts'
import type { Conversation, Peers } from './peers.ts'
import type { Increment } from './store.ts'

/** btrfs can take minutes to compare two large trees, and a resumed stream is read up to its offset first. */
export const SILENCE_MS_MAX = 10 * 60_000
/** Less than this is simply fetched again, from whichever member is there. */
const RESUME_BYTES_MIN = 16 * 1024 * 1024
/** In a row, without progress. */
const RESUMES_MAX = 10
const RESUME_PAUSE_MS = 2_000

export type Source = { peers: Peers; peerId: string; key: string; signal: AbortSignal }

/** Asks a member for a snapshot, and hands what it offers to `take`. The stream throws at its end unless it was complete. */
export async function pull(
  source: Source,
  request: Pull,
  take: (increment: Increment, stream: AsyncIterable<Uint8Array>) => Promise<void>,
): Promise<void> {
  using _slot = { [Symbol.dispose]: await source.peers.pulls.take(source.peerId, source.signal) }
  const over = new AbortController()
  const silence = setTimeout(() => over.abort(new Error('it sent nothing for too long')), SILENCE_MS_MAX)
  const signal = AbortSignal.any([source.signal, over.signal])
  const { peers, peerId, key } = source
  let conversation: Conversation | undefined
  const begin = async (asked: Pull): Promise<Increment> => {
    conversation?.[Symbol.dispose]()
    conversation = await peers.open(peerId, key, asked, signal)
    const reply = await conversation.reply(signal)
    if (reply.type === 'stream') return { snapshot: reply.snapshot, parent: reply.parent }
    throw new AgentError('failed', `${peers.nameOf(peerId)} sent no snapshot`)
  }
  async function* streamOf({ snapshot, parent }: Increment): AsyncGenerator<Uint8Array> {
    let [offset, failures, checksum] = [0, 0, 0]
    const next = async (): Promise<Uint8Array | undefined> => {
      try {
        if (failures > 0) {
          await delay(RESUME_PAUSE_MS, undefined, { signal })
          await begin({ op: 'pull', want: snapshot.name, have: parent ? [parent] : [], resume: { offset } })
        }
        const piece = await conversation?.piece(signal)
        failures = 0
        return piece
      } catch (error) {
        if (signal.aborted || offset < RESUME_BYTES_MIN || ++failures > RESUMES_MAX) throw error
        return await next()
      }
    }
    for (let piece = await next(); piece?.byteLength; piece = await next()) {
      silence.refresh()
      checksum = crc32(piece, checksum)
      offset += piece.byteLength
      yield piece
    }
    const last = await conversation?.reply(signal)
    if (last?.type !== 'done' || last.outcome.checksum !== checksum)
      throw new AgentError('corrupt', `the snapshot from ${peers.nameOf(peerId)} did not arrive intact`)
  }
  try {
    const increment = await begin(request)
    await take(increment, streamOf(increment))
  } finally {
    clearTimeout(silence)
    over.abort()
    conversation?.[Symbol.dispose]()
  }
}

/** Writes a stream from `offset` on as pieces, and then the empty piece, even if the stream fails. Resolves with the checksum of the whole. */
export async function push(
  stream: AsyncIterable<Uint8Array>,
  offset: number,
  write: (piece: Uint8Array) => Promise<void>,
): Promise<number> {
  let [readBytes, checksum] = [0, 0]
  try {
    for await (const chunk of stream) {
      checksum = crc32(chunk, checksum)
      for (let at = Math.max(0, offset - readBytes); at < chunk.byteLength; at += VOLUME_FRAME_BYTES_MAX)
        await write(chunk.subarray(at, at + VOLUME_FRAME_BYTES_MAX))
      readBytes += chunk.byteLength
    }
  } finally {
    await write(new Uint8Array())
  }
  return checksum
}
