/**
 * Errors that others can cause at a moment of their choice. libp2p throws when a closed stream is used, and inside an event listener nothing can catch
 * that. A socket's error is thrown if it has no listener just then, as between two owners.
 */
import { subscribe } from 'node:diagnostics_channel'
import type { EventEmitter } from 'node:events'
import type { Log } from '../../base/log.ts'

/** Keeps those errors from ending the process; a failed socket still closes. Any other uncaught error is a bug, and still ends it. */
export function surviveStreamErrors(log: Pick<Log, 'error'>): void {
  for (const channel of ['net.client.socket', 'net.server.socket'])
    subscribe(channel, (message) => void (message as { socket: EventEmitter }).socket.on('error', ignore))
  process.on('uncaughtException', function onUncaught(error: unknown) {
    if (error instanceof Error && error.name === 'StreamStateError')
      return log.error({ err: error }, 'stream.use_failed')
    process.off('uncaughtException', onUncaught)
    process.nextTick(() => {
      throw error
    })
  })
}

function ignore(): void {}
