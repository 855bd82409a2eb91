/**
 * Leaves a port to the server that had it on all addresses while that restarts. A name's listener would keep it from coming back, and any web page
 * can look a name up many times a second.
 */

import type { Protocol } from '../../../linux/sockets/kernel-sockets.ts'
import { hasListener } from '../../../linux/sockets/socket-owner.ts'

export const RESTART_MS_MAX = 30_000

export class ServerPorts {
  /** By protocol and port. */
  readonly #seen = new Map<
    string,
    { protocol: Protocol; port: number; error: unknown; freeSinceMs?: number | undefined }
  >()
  readonly #now: () => number

  constructor(now: () => number) {
    this.#now = now
  }

  /** Call with the error of a bind that found the port in use. */
  note(protocol: Protocol, port: number, error: unknown): void {
    if (isServed(protocol, port)) this.#seen.set(`${protocol} ${port}`, { protocol, port, error })
  }

  /** That error, until the port has stayed free for long enough. */
  errorAt(protocol: Protocol, port: number): unknown {
    const seen = this.#seen.get(`${protocol} ${port}`)
    if (seen === undefined) return undefined
    seen.freeSinceMs = isServed(protocol, port) ? undefined : (seen.freeSinceMs ?? this.#now())
    if (seen.freeSinceMs === undefined || this.#now() - seen.freeSinceMs < RESTART_MS_MAX) return seen.error
    this.#seen.delete(`${protocol} ${port}`)
    return undefined
  }

  /** Notices servers that have gone, so that the first lookup after that need not fail. */
  sweep(): void {
    for (const { protocol, port } of this.#seen.values()) this.errorAt(protocol, port)
  }
}

/** Does not list the port's sockets: any user can put thousands there, and then look the name up. */
function isServed(protocol: Protocol, port: number): boolean {
  return hasListener({ host: '0.0.0.0', port }, protocol)
}
