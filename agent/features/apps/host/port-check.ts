/**
 * Finds out whether anything listens on a container's port.
 *
 * Podman's proxy accepts every connection, and closes it once the container has refused. On a busy machine that can take any time, so no timeout
 * tells the two apart. Instead, each container also has a port on which nothing listens: a connection that outlasts several to that port is open.
 */
import { connect, type Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { App } from '../../../../protocols/run/app.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import type { Place } from './offered-ports.ts'

/** The proxy serves connections concurrently, so one refusal may overtake another. */
const REFUSALS = 3
const PAUSE_MS = 30
const CHECK_MS_MAX = 10_000

/** A TCP port that the app does not use. Undefined if it offers none, and so needs no such port. */
export function closedPortOf({ offers = [], publishes = [] }: App): number | undefined {
  if (!offers.some(({ proto }) => proto === 'tcp')) return undefined
  let port = 1
  while ([...offers, ...publishes].some(({ target }) => target === port)) port++
  return port
}

/** Whether any of `ports` is open. All ports are the proxy's, on loopback. Rejects if the proxy does not answer. */
export async function listens(ports: readonly Place[], closedPort: Place, signal: AbortSignal): Promise<boolean> {
  const limited = withTimeout(CHECK_MS_MAX, signal)
  using sockets = new DisposableStack()
  const open = (place: Place) => {
    const socket = connect(place).on('error', () => undefined)
    return sockets.adopt(socket.resume(), () => socket.destroy())
  }
  const tried = ports.map(open)
  for (let refused = 0; refused < REFUSALS && tried.some(isOpen); refused++) {
    await untilAborted(new Promise((resolve) => open(closedPort).once('close', resolve)), limited)
    await delay(PAUSE_MS, undefined, { signal: limited })
  }
  return tried.some(isOpen)
}

/** A server that greets and hangs up is listening too. */
function isOpen(socket: Socket): boolean {
  return socket.bytesRead > 0 || !(socket.destroyed || socket.readableEnded)
}
