/** One exchange of frames on a stream. The stream is closed when the exchange succeeds, and reset when it fails. */
import type { Stream } from '@libp2p/interface'
import { Frames } from '../../../protocols/frame.ts'
import type { Streams } from './streams.ts'

/** One signal for the whole exchange, or a function that gives a signal for each step: see `stepTimeouts`. */
type Deadline = AbortSignal | (() => AbortSignal)

/** Opens a stream to a peer, and speaks on it. */
export async function askPeer<Result>(
  streams: Pick<Streams, 'openStream'>,
  { peerId, protocol, signal }: { peerId: string; protocol: string; signal: Deadline },
  speak: (frames: Frames) => Promise<Result>,
): Promise<Result> {
  return await exchange(await streams.openStream(peerId, protocol, signalOf(signal)), signal, speak)
}

/** Speaks on an open stream, such as one that a handler was given. */
export async function exchange<Result>(
  stream: Stream,
  signal: Deadline,
  speak: (frames: Frames) => Promise<Result>,
): Promise<Result> {
  const frames = new Frames(stream)
  try {
    const result = await speak(frames)
    await frames.close(signalOf(signal))
    return result
  } catch (error) {
    frames.abort(error as Error)
    throw error
  }
}

function signalOf(deadline: Deadline): AbortSignal {
  return typeof deadline === 'function' ? deadline() : deadline
}
