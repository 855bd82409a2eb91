/** The agent's patched yamux, for tests that build a bare libp2p node. */
import { STREAMS_MAX } from '../../../../agent/engine/mesh/limits/stream-counts.ts'
import { muxerOf } from '../../../../agent/engine/mesh/patches/connection.ts'
import { patchedYamux, WINDOW_BYTES_MAX } from '../../../../agent/engine/mesh/patches/yamux.ts'

/** Pings each new connection once, as liveness.ts does in an agent. Windows grow only once a round trip is known. */
export const agentsYamux: ReturnType<typeof patchedYamux> = (components) => {
  components.events.addEventListener('connection:open', ({ detail }) => {
    muxerOf(detail)
      .ping()
      .catch(() => undefined)
  })
  return patchedYamux({ streamsMax: STREAMS_MAX, windowBytesMax: WINDOW_BYTES_MAX })(components)
}
