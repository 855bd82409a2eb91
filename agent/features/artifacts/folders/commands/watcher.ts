/** Tells when a folder is worth scanning again, and which of its paths. */
import { type FSWatcher, watch } from 'node:fs'
import { setTimeout as delay } from 'node:timers/promises'
import { untilAborted } from '../../../../base/abort.ts'

/** Changes come in bursts, and one burst should make one version. */
const QUIET_MS = 300
const BURST_MS_MAX = 2_000
/** Catches what the kernel does not report: network file systems, and directories beyond the user's limit on watches. */
const RESCAN_MS = 60_000
/** The kernel drops events beyond its queue, which has 16,384 by default, and Node does not tell. */
const EVENTS_MAX = 4_096

export class Watcher implements Disposable {
  readonly #watchers = new Map<string, FSWatcher>()
  #changed = Promise.withResolvers<void>()
  #paths = new Set<string>()
  #events = 0
  #rescanMs: number | undefined

  /** `name` is how this process can reach the directory now. */
  add(path: string, name: string): void {
    const onEvent = (entry: string | null) => {
      if (this.#events++ < EVENTS_MAX) this.#paths.add(entry === null ? path : path === '' ? entry : `${path}/${entry}`)
      this.#changed.resolve()
    }
    this.remove(path)
    try {
      const watcher = watch(name, { encoding: 'latin1' }, (_, entry) => onEvent(entry))
      watcher.on('error', () => onEvent(null))
      this.#watchers.set(path, watcher)
    } catch {
      // The periodic scan covers this directory.
    }
  }

  remove(path: string): void {
    this.#watchers.get(path)?.close()
    this.#watchers.delete(path)
  }

  /** Waits for the end of the next burst of changes. Returns their paths, or undefined if anything may have changed. */
  async settled(signal: AbortSignal, waitMsMax = RESCAN_MS): Promise<Set<string> | undefined> {
    this.#rescanMs ??= performance.now() + RESCAN_MS
    using _timer = setTimeout(
      this.#changed.resolve,
      Math.max(0, Math.min(waitMsMax, this.#rescanMs - performance.now())),
    )
    await untilAborted(this.#changed.promise, signal)
    for (let waitedMs = 0, seen = 0; this.#events > seen && waitedMs < BURST_MS_MAX; waitedMs += QUIET_MS) {
      seen = this.#events
      await untilAborted(delay(QUIET_MS), signal)
    }
    const paths = this.#paths
    const isKnown = paths.size > 0 && this.#events <= EVENTS_MAX && performance.now() < this.#rescanMs
    this.#changed = Promise.withResolvers()
    this.#paths = new Set()
    this.#events = 0
    if (!isKnown) this.#rescanMs = undefined
    return isKnown ? paths : undefined
  }

  /** Call before the whole folder is listed. */
  reset(): void {
    for (const path of this.#watchers.keys()) this.remove(path)
  }

  [Symbol.dispose](): void {
    this.reset()
  }
}
