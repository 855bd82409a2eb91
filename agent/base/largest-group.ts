/** For limits that take from whoever has the most. */

/** The first of the largest groups, or an empty one if there are none. */
export function largestGroup<One>(groups: ReadonlyMap<unknown, One[]>): One[] {
  return groups.values().reduce((most, group) => (group.length > most.length ? group : most), [])
}

/** What to drop so that the rest fits: each time the fullest item of the fullest group, since many small ones would otherwise displace another's large one. */
export function* overflowOf<One>(
  groups: Iterable<One[]>,
  bytesOf: (one: One) => number,
  bytesMax: number,
): Generator<One> {
  const all = Array.from(groups, (group) => {
    const items = group.map((one) => ({ one, bytes: bytesOf(one) })).sort((a, b) => a.bytes - b.bytes)
    return { items, bytes: sumOf(items) }
  })
  for (let bytes = sumOf(all); bytes > bytesMax;) {
    const most = all.reduce((one, other) => (other.bytes > one.bytes ? other : one))
    const item = most.items.pop()
    if (item === undefined) return
    most.bytes -= item.bytes
    bytes -= item.bytes
    yield item.one
  }
}

export function sumOf(all: readonly { bytes: number }[]): number {
  return all.reduce((sum, { bytes }) => sum + bytes, 0)
}
