/**
 * How tests wait and take times on a machine that other tests keep busy.
 *
 * - Where time is not what a test is about, it names no limit and gets SOON_MS_MAX.
 * - Where a limit is the promise, it holds on a `stopwatch`. For work that fills every core, see `fairClock` in agents.ts.
 */
import { readFileSync } from 'node:fs'

/** What takes longer does not happen. Shorter than a test's timeout, so that the failure says what was waited for. */
export const SOON_MS_MAX = 120_000

export type Process = { pid: number | undefined }

/** For a call that has to succeed, however slowly. */
export function soon(): AbortSignal {
  return AbortSignal.timeout(SOON_MS_MAX)
}

/**
 * Milliseconds from now on, less the time that this thread or one of `others` waited for a free core, whichever waited longest. Timers and
 * their own work count in full. On an idle machine, and outside Linux, it is the clock on the wall.
 */
export function stopwatch(...others: Process[]): () => number {
  const threads = ['thread-self', ...others.map(({ pid }) => pid)]
  const before = threads.map(queuedMs)
  const startMs = performance.now()
  let lostMs = 0
  return () => {
    lostMs = Math.max(lostMs, ...threads.map((thread, nth) => queuedMs(thread) - (before[nth] ?? 0)))
    return performance.now() - startMs - lostMs
  }
}

/** Time in the kernel's run queue so far; 0 for a process that is gone. https://docs.kernel.org/scheduler/sched-stats.html */
function queuedMs(thread: string | number | undefined): number {
  try {
    return Number(readFileSync(`/proc/${thread}/schedstat`, 'utf8').split(' ')[1]) / 1e6
  } catch {
    return 0
  }
}
