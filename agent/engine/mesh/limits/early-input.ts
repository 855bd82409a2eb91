/** Keeps a connection's input from yamux until the connection is open, since only then are its frames metered and its buffers counted. */
import type { yamux } from '@chainsafe/libp2p-yamux'
import type { Libp2pEvents, StreamMuxerFactory, TypedEventTarget } from '@libp2p/interface'
import { Prelude } from '../transports/prelude.ts'

type Components = { events: TypedEventTarget<Libp2pEvents> }

/** For libp2p's `streamMuxers`. */
export function heldUntilOpen(make: ReturnType<typeof yamux>): (components: Components) => StreamMuxerFactory {
  return ({ events }) => {
    const held = new WeakMap<object, Prelude>()
    events.addEventListener('connection:open', ({ detail }) => {
      const { muxer } = detail as unknown as { muxer: object }
      // After the other listeners, which set up the limits.
      queueMicrotask(() => {
        held.get(muxer)?.release()
        held.delete(muxer)
      })
    })
    const factory = make()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel) => {
      const prelude = new Prelude(channel)
      const muxer = create(channel)
      held.set(muxer, prelude)
      return muxer
    }
    return factory
  }
}
