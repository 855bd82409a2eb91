/**
 * Replaces the handler of @libp2p/ping (https://github.com/libp2p/specs/blob/master/ping/ping.md). The library's
 * handler never cancels its deadline, which keeps each closed stream and its input for ten seconds, outside every
 * limit.
 */
import type { Stream } from '@libp2p/interface'
import { type Ping, type PingComponents, type PingInit, ping } from '@libp2p/ping'
import { privateMembers } from '../../../base/private-members.ts'

/** For the whole stream, as in the library. */
const PING_MS_MAX = 10_000

/** For libp2p's `services`. */
export function patchedPing(init: PingInit): (components: PingComponents) => Ping {
  return (components) => {
    const service = ping(init)(components)
    const internals = privateMembers<{ handlePing: typeof answerPings }>('@libp2p/ping', service, {
      handlePing: 'function',
    })
    internals.handlePing = answerPings
    return service
  }
}

export async function answerPings(stream: Stream): Promise<void> {
  const late = new AbortController()
  const timer = setTimeout(() => {
    late.abort(new Error('the ping timed out'))
    stream.abort(late.signal.reason as Error)
  }, PING_MS_MAX).unref()
  stream.addEventListener('close', () => clearTimeout(timer), { once: true })
  for await (const chunk of stream) {
    if (stream.status !== 'open') break
    // This need not wait for the peer to read, since limits/stream-input.ts limits the bytes.
    stream.send(chunk)
  }
  await stream.close({ signal: late.signal })
}
