/**
 * Makes a muxer safe to abort after its channel has closed. Yamux notifies the peer first and throws if it cannot write, so aborting a dead connection
 * would crash the agent. The channel also ends with its muxer.
 */
import type { yamux } from '@chainsafe/libp2p-yamux'

export function endable(make: ReturnType<typeof yamux>): ReturnType<typeof yamux> {
  return () => {
    const factory = make()
    const create = factory.createStreamMuxer.bind(factory)
    factory.createStreamMuxer = (channel) => {
      const muxer = create(channel)
      const abort = muxer.abort.bind(muxer)
      muxer.abort = (error) => {
        try {
          abort(error)
        } catch (cause) {
          // Its streams are aborted by now.
          if ((cause as Error).name !== 'StreamStateError') throw cause
        }
        // After a peer's GoAway, nothing else would end the connection.
        setImmediate(() => channel.status === 'open' && channel.abort(error))
      }
      return muxer
    }
    return factory
  }
}
