/**
 * The components of the libp2p host, which its interface hides. The agent needs them to guard the input of libp2p's own
 * protocols, to announce addresses without AutoNAT, and to decide by itself whom to dial and when.
 */
import type { Connection, Libp2p, StreamMiddleware } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { privateMembers } from '../../../base/private-members.ts'

type Internals = {
  components: {
    registrar: { getMiddleware(protocol: string): StreamMiddleware[] }
    connectionManager: { reconnectQueue: { stop(): void } }
    addressManager: { confirmObservedAddr(address: Multiaddr, options: { type: 'transport' }): void }
    transportManager: {
      getAddrs(): Multiaddr[]
      dial(address: Multiaddr, options: { signal: AbortSignal }): Promise<Connection>
    }
  }
}

export function checkComponents(node: Libp2p): void {
  privateMembers<Internals>('libp2p', node, {
    components: {
      registrar: { getMiddleware: 'function' },
      connectionManager: { reconnectQueue: { stop: 'function' } },
      addressManager: { confirmObservedAddr: 'function' },
      transportManager: { getAddrs: 'function', dial: 'function' },
    },
  })
}

/** Sets the middleware of all protocols. With `node.use`, libp2p would add a handler to the list for every stream. */
export function useMiddleware(node: Libp2p, middlewareOf: (protocol: string) => StreamMiddleware[]): void {
  componentsOf(node).registrar.getMiddleware = middlewareOf
}

/** Stops libp2p from redialling the peers that the DHT has tagged as close. Call it after the start. */
export function stopReconnecting(node: Libp2p): void {
  componentsOf(node).connectionManager.reconnectQueue.stop()
}

/** The addresses of all listeners, announced or not. */
export function listenAddresses(node: Libp2p): Multiaddr[] {
  return componentsOf(node).transportManager.getAddrs()
}

/** Lets libp2p announce a public address of one of the machine's interfaces, without waiting for AutoNAT. */
export function confirmAddress(node: Libp2p, address: Multiaddr): void {
  componentsOf(node).addressManager.confirmObservedAddr(address, { type: 'transport' })
}

/** Dials exactly this address, at once. libp2p's own dial would merge with one that is under way to the same peer. */
export async function dialBeside(node: Libp2p, address: Multiaddr, signal: AbortSignal): Promise<Connection> {
  return await componentsOf(node).transportManager.dial(address, { signal })
}

function componentsOf(node: Libp2p): Internals['components'] {
  return (node as unknown as Internals).components
}
