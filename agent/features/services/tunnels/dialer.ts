/** The interface through which forwards, the proxy and name listeners open tunnels to services. Implemented by service-dialer.ts. */
import type { Duplex } from 'node:stream'
import type { Instance } from '../services.ts'

export type Target = {
  readonly network: string
  readonly service: string
  /** Only this member's instance. */
  readonly node?: string
  /** Streams with the same key go to the same instance for as long as it is available. */
  readonly sticky?: string
  /** Only the instances that pass. */
  readonly admits?: (instance: Instance) => boolean
}

/**
 * A byte stream to a service. `end()` half-closes it, and `destroy(error)` resets the application's connection. A remote reset surfaces as an
 * ECONNRESET error.
 */
export type Tunnel = Duplex & { readonly instance: Instance; readonly path: string }

export type DatagramTunnel = {
  readonly instance: Instance
  readonly path: string
  /** Drops the datagram if the queue is full. */
  send(bytes: Uint8Array): void
  onDatagram(listener: (bytes: Uint8Array) => void): void
  /** The listener is called once, when either side closes the tunnel. */
  onClose(listener: () => void): void
  close(): void
}

export interface TunnelDialer {
  /**
   * If the only instances have just gone away, it waits up to AWAY_MS_MAX for one to come back.
   *
   * @throws {AgentError} `not-found` if there is no instance, `not-allowed` with the missing verb, `failed` if no instance responds.
   */
  open(target: Target, signal: AbortSignal): Promise<Tunnel>
  openDatagrams(target: Target, signal: AbortSignal): Promise<DatagramTunnel>
}
