/** Binary search. */

/** The index of the first item that passes the test, or the length if none does. All later items must pass it too. */
export function firstIndex<Item>(sorted: readonly Item[], passes: (item: Item) => boolean): number {
  let [low, high] = [0, sorted.length]
  while (low < high) {
    const middle = (low + high) >>> 1
    if (passes(sorted[middle] as Item)) high = middle
    else low = middle + 1
  }
  return low
}
