/**
 * Checks the patches of connections and streams when the agent starts. The libraries make such objects only when a peer
 * connects, so this builds one of each over a socket that is never connected. The other patches check their targets
 * when they are applied, which is also at the start.
 */
import { Socket } from 'node:net'
import { yamux } from '@chainsafe/libp2p-yamux'
import type { Libp2p } from '@libp2p/interface'
import { multiaddr } from '@multiformats/multiaddr'
// The packages do not export these files.
import { toMessageStream } from '../../../../node_modules/@chainsafe/libp2p-noise/dist/src/utils.js'
import { toMultiaddrConnection } from '../../../../node_modules/@libp2p/tcp/dist/src/socket-to-conn.js'
import { createConnection } from '../../../../node_modules/libp2p/dist/src/connection.js'
import { checkConnection } from './connection.ts'
import { checkMessageStream } from './message-streams.ts'
import { checkNoiseChannel } from './noise.ts'
import { checkTcpConnection } from './tcp.ts'
import { checkYamux } from './yamux.ts'
import { checkYamuxThrottle } from './yamux-throttle.ts'

/** @throws {TypeError} when a library no longer has a member that a patch needs */
export function checkSamples({ peerId, logger }: Pick<Libp2p, 'peerId' | 'logger'>): void {
  const [socket, log] = [new Socket(), logger.forComponent('undernet:patches')]
  try {
    const maConn = toMultiaddrConnection({
      socket,
      remoteAddr: multiaddr('/ip4/127.0.0.1/tcp/0'),
      direction: 'outbound',
      log,
    })
    checkMessageStream(maConn)
    checkTcpConnection(maConn)
    const stream = toMessageStream(maConn, {} as never)
    checkNoiseChannel(stream)
    const muxer = yamux({ enableKeepAlive: false })().createStreamMuxer(stream)
    checkYamux(muxer)
    checkYamuxThrottle(muxer)
    checkConnection(createConnection({} as never, { id: 'sample', maConn, stream, muxer, remotePeer: peerId }))
  } finally {
    socket.destroy()
  }
}
