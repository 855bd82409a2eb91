/** libp2p throws when a closed stream is used, and a peer decides when its streams close. Inside an event listener, nothing can catch that. */
import type { Log } from '../log.ts'

/** Logs those errors instead of ending the process. Any other uncaught error is a bug, and still ends it. */
export function surviveStreamErrors(log: Pick<Log, 'error'>): void {
  process.on('uncaughtException', function onUncaught(error: unknown) {
    if (error instanceof Error && error.name === 'StreamStateError')
      return log.error({ err: error }, 'stream.use_failed')
    process.off('uncaughtException', onUncaught)
    process.nextTick(() => {
      throw error
    })
  })
}
