/**
 * Answers libp2p's ping by echoing (https://github.com/libp2p/specs/blob/master/ping/ping.md). The library's handler never cancels its deadline,
 * which keeps each closed stream and its input for ten seconds, outside every limit.
 */
import type { Stream } from '@libp2p/interface'

/** For the whole stream, as in the library. */
const PING_MS_MAX = 10_000

export async function answerPings(stream: Stream): Promise<void> {
  const late = new AbortController()
  const timer = setTimeout(() => {
    late.abort(new Error('the ping timed out'))
    stream.abort(late.signal.reason as Error)
  }, PING_MS_MAX).unref()
  stream.addEventListener('close', () => clearTimeout(timer), { once: true })
  for await (const chunk of stream) {
    if (stream.status !== 'open') break
    // No waiting for the peer to read: its chunks would queue up, and all be sent outside its turns. stream-input.ts limits their bytes.
    stream.send(chunk)
  }
  await stream.close({ signal: late.signal })
}
