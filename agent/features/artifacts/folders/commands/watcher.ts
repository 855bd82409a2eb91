/** Tells when a folder is worth scanning again. */
import { type FSWatcher, watch } from 'node:fs'
import { setTimeout as delay } from 'node:timers/promises'
import { untilAborted } from '../../../../base/abort.ts'

/** Changes come in bursts, and one burst should make one version. */
const QUIET_MS = 300
const BURST_MS_MAX = 2_000
/** Catches what the kernel does not report: network file systems, and directories beyond the user's limit on watches. */
const RESCAN_MS = 60_000

export class Watcher implements Disposable {
  readonly #watchers: FSWatcher[] = []
  readonly #changed = Promise.withResolvers<void>()
  #events = 0

  readonly add = (directory: string): void => {
    const onEvent = () => {
      this.#events++
      this.#changed.resolve()
    }
    try {
      this.#watchers.push(watch(directory, onEvent).on('error', onEvent))
    } catch {
      // The periodic scan covers this directory.
    }
  }

  /** Waits for the end of the first burst of changes since the directories were added. */
  async settled(signal: AbortSignal, waitMsMax = RESCAN_MS): Promise<void> {
    using _timer = setTimeout(this.#changed.resolve, waitMsMax)
    await untilAborted(this.#changed.promise, signal)
    for (let waitedMs = 0; this.#events > 0 && waitedMs < BURST_MS_MAX; waitedMs += QUIET_MS) {
      this.#events = 0
      await untilAborted(delay(QUIET_MS), signal)
    }
  }

  [Symbol.dispose](): void {
    for (const watcher of this.#watchers) watcher.close()
  }
}
