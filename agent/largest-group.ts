/** For limits that take from whoever has the most. */

/** The first of the largest groups, or an empty one if there are none. */
export function largestGroup<One>(groups: ReadonlyMap<unknown, One[]>): One[] {
  return groups.values().reduce((most, group) => (group.length > most.length ? group : most), [])
}
