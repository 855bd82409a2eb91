/**
 * Frees the streams that libp2p's DHT has finished with. Its handler never cancels its last deadline, which keeps the stream and
 * all its input for ten seconds. No limit counts a closed stream, so a stranger could fill the heap with them.
 */
import type { Connection, Stream } from '@libp2p/interface'

export type Handler = (stream: Stream, connection: Connection) => Promise<void>

/** The handler gets a view of the stream. Once it has returned, its deadline can still abort a stream that is open, and keeps none that is closed. */
export function releasingStreams(handler: Handler): Handler {
  return async (stream, connection) => {
    const held: Held = { strongly: stream, weakly: new WeakRef(stream) }
    try {
      await handler(viewOf(held), connection)
    } finally {
      held.strongly = undefined
    }
  }
}

type Held = { strongly: Stream | undefined; readonly weakly: WeakRef<Stream> }

const COLLECTED = { abort: () => undefined }

function viewOf(held: Held): Stream {
  return new Proxy({} as Stream, {
    get: (_target, name) => {
      const stream = held.strongly ?? held.weakly.deref() ?? COLLECTED
      const value: unknown = Reflect.get(stream, name)
      // The logger is a function with methods of its own.
      return typeof value === 'function' && name !== 'log' ? value.bind(stream) : value
    },
  })
}
