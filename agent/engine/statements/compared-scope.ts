/**
 * A network scope in which a member appears only after statements have been compared with it, so that revocations are known before any
 * other protocol runs. This also applies to streams that were waiting for a connection.
 */
import { AgentError } from '../../base/error.ts'
import type { NetworkScope } from '../mesh/network-streams.ts'
import type { Statements } from './statements.ts'

export type ComparedScope = Pick<
  NetworkScope,
  'onPeer' | 'onPeerGone' | 'connected' | 'openStream' | 'handle' | 'unhandle'
>

export function comparedScope(
  scope: ComparedScope,
  statements: Pick<Statements, 'onCompared' | 'isCompared'>,
): ComparedScope {
  const expectCompared = (peerId: string) => {
    if (!statements.isCompared(peerId))
      throw new AgentError('not-found', `statements have not been compared with ${peerId} yet`)
  }
  return {
    onPeer: (listener) => statements.onCompared(listener),
    onPeerGone: (listener) => scope.onPeerGone(listener),
    connected: () => scope.connected().filter((peerId) => statements.isCompared(peerId)),
    openStream: async (peerId, protocol, signal) => {
      expectCompared(peerId)
      const stream = await scope.openStream(peerId, protocol, signal)
      try {
        // The peer may have reconnected during the wait, which requires a new comparison.
        expectCompared(peerId)
        return stream
      } catch (error) {
        stream.abort(error as Error)
        throw error
      }
    },
    handle: (protocol, handler, options) => scope.handle(protocol, handler, options),
    unhandle: (protocol) => scope.unhandle(protocol),
  }
}
