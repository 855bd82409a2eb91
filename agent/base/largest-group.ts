/** For limits that take from whoever has the most. */

/** The first of the largest groups, or an empty one if there are none. */
export function largestGroup<One>(groups: ReadonlyMap<unknown, One[]>): One[] {
  return groups.values().reduce((most, group) => (group.length > most.length ? group : most), [])
}

/** The items to drop, fullest first, so that the rest fits into `bytesMax`. */
export function overflowOf<One>(items: Iterable<One>, bytesOf: (one: One) => number, bytesMax: number): One[] {
  const sized = Array.from(items, (one) => ({ one, bytes: bytesOf(one) })).sort((a, b) => a.bytes - b.bytes)
  let totalBytes = 0
  const dropped = sized.filter(({ bytes }) => {
    totalBytes += bytes
    return totalBytes > bytesMax
  })
  return dropped.map(({ one }) => one).reverse()
}
