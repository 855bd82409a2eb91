/** Cuts a request's long loops into slices, so that a list whose length a peer decides cannot block the event loop. */
import { setImmediate as nextTurn } from 'node:timers/promises'

/** No step begins after this much time. Short, because another request needs several turns. */
const SLICE_MS = 5

export async function eachInSlices<T>(
  items: Iterable<T>,
  step: (item: T) => void,
  signal?: AbortSignal,
): Promise<void> {
  let endMs = performance.now() + SLICE_MS
  for (const item of items) {
    if (performance.now() >= endMs) {
      await nextTurn()
      signal?.throwIfAborted()
      endMs = performance.now() + SLICE_MS
    }
    step(item)
  }
}
