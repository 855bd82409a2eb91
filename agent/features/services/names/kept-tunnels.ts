/**
 * Keeps the tunnel of a proxy client's last plain request for its next one. Tunnels are never shared between client connections: these may belong to
 * different users, and some applications authenticate a connection rather than a request.
 */
import type { Socket } from 'node:net'
import type { Tunnel } from '../tunnels/dialer.ts'

/** Below the keep-alive timeouts of common servers (gunicorn's is 2 s), so that a request rarely meets a closing connection. */
const IDLE_MS_MAX = 1_000
/** Any of these makes an idle tunnel unusable. */
const EVENTS = ['data', 'end', 'error', 'close']

type Kept = { host: string; tunnel: Tunnel; release: () => void }

export class KeptTunnels {
  readonly #kept = new WeakMap<Socket, Kept>()

  /** Takes over a tunnel whose request and response are complete. */
  keep(client: Socket, host: string, tunnel: Tunnel): void {
    const release = () => {
      clearTimeout(timer)
      for (const event of EVENTS) tunnel.off(event, drop)
      client.off('close', drop)
      if (this.#kept.get(client)?.tunnel === tunnel) this.#kept.delete(client)
    }
    const drop = () => {
      release()
      close(tunnel)
    }
    const timer = setTimeout(drop, IDLE_MS_MAX).unref()
    for (const event of EVENTS) tunnel.on(event, drop)
    client.on('close', drop)
    this.#kept.set(client, { host, tunnel, release })
  }

  /** The client's tunnel, if it leads to this host and `isWanted`. Any other is closed. */
  take(client: Socket, host: string, isWanted: (tunnel: Tunnel) => boolean): Tunnel | undefined {
    const kept = this.#kept.get(client)
    if (kept === undefined) return undefined
    const { tunnel, release } = kept
    release()
    if (kept.host === host && tunnel.readable && tunnel.writable && isWanted(tunnel)) return tunnel
    close(tunnel)
    return undefined
  }
}

/** Closes in order, since applications log a reset as an error, and resets only if the application does not follow. */
function close(tunnel: Tunnel): void {
  tunnel.on('error', () => undefined)
  tunnel.resume().end()
  setTimeout(() => tunnel.destroy(), IDLE_MS_MAX).unref()
}
