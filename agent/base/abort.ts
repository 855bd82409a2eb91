/** Deadlines and cancellation. Nothing here leaves a listener behind on a signal that lives longer than the work. */
import { clearTimeout, setTimeout } from 'node:timers'

/** A signal that fires after `ms` milliseconds, or when one of the others does. */
export function withTimeout(ms: number, ...signals: AbortSignal[]): AbortSignal {
  // Node 24 leaked an AbortSignal.timeout() that was combined a second time. Node 26 does not, but this timer depends on neither.
  const late = new AbortController()
  setTimeout(() => late.abort(timeoutError()), ms).unref()
  return AbortSignal.any([...signals, late.signal])
}

/**
 * As `withTimeout`, for consecutive steps whose number a peer chooses. Each call cancels the previous step's timeout, which would otherwise fire
 * later and be charged to nobody.
 */
export function stepTimeouts(ms: number, parent: AbortSignal): (() => AbortSignal) & Disposable {
  let step = new AbortController()
  let timer: NodeJS.Timeout | undefined
  const listening = onAbort(parent, () => step.abort(parent.reason))
  const next = () => {
    clearTimeout(timer)
    if (parent.aborted) return parent
    step = new AbortController()
    timer = setTimeout(() => step.abort(timeoutError()), ms).unref()
    return step.signal
  }
  const dispose = () => {
    clearTimeout(timer)
    listening[Symbol.dispose]()
  }
  return Object.assign(next, { [Symbol.dispose]: dispose })
}

/** Calls the listener when the signal fires, or at once if it has fired already. Dispose the result to stop listening. */
export function onAbort(signal: AbortSignal | undefined, listener: () => void): Disposable {
  if (signal?.aborted) listener()
  else signal?.addEventListener('abort', listener, { once: true })
  return { [Symbol.dispose]: () => signal?.removeEventListener('abort', listener) }
}

/** Stops waiting for a promise when the signal fires, and rejects with `errorOf(signal)`. The work behind the promise goes on. */
export async function untilAborted<T>(
  promise: Promise<T>,
  signal: AbortSignal,
  errorOf: (signal: AbortSignal) => unknown = ({ reason }) => reason,
): Promise<T> {
  const aborted = Promise.withResolvers<never>()
  using _listening = onAbort(signal, () => aborted.reject(errorOf(signal)))
  return await Promise.race([aborted.promise, promise])
}

function timeoutError(): DOMException {
  return new DOMException('The operation was aborted due to timeout', 'TimeoutError')
}
