/** Ties work to the life of a stream. */
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'

/** Calls `listener` when the stream closes in any way, or at once if it has. */
export function onClosed(stream: Stream, listener: () => void): void {
  if (stream.status === 'open' || stream.status === 'closing')
    stream.addEventListener('close', listener, { once: true })
  else listener()
}

/** Fires when the stream has closed, so that a request on it can no longer be answered. */
export function closedSignal(stream: Stream): AbortSignal {
  const closed = new AbortController()
  onClosed(stream, () => closed.abort(new WireError('closed', 'the stream has closed')))
  return closed.signal
}

/**
 * Drops a stream's unread input when the stream closes. The input can no longer be answered, and no limit counts it, so
 * a peer could leave any amount behind by resetting its streams.
 */
export function dropInputOnClose(stream: Stream): void {
  // On a closed stream, an abort only empties the buffer.
  onClosed(stream, () => stream.readBufferLength > 0 && stream.abort(new WireError('closed', 'the stream has closed')))
}
