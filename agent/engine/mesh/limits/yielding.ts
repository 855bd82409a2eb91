/**
 * Fair eviction. Slots are shared by group (an address range or a peer), so a greedy group evicts only itself: the victim is the longest idle holder in
 * the largest group. IPv6 ranges are compared by site first. Within a range, the address that holds the most goes first, so that a neighbour cannot evict others.
 */
import { siteOf } from '../addresses.ts'

export type Holder = {
  readonly group: string
  /** Its address within the group, where that is known. */
  readonly host?: string | undefined
  /** Time of its last activity; all holders must use the same clock. */
  readonly activeMs: number
}

/** The holder to evict, if there are any. The newcomer already counts towards its group. */
export function yielding<One extends Holder>(holders: Iterable<One>, newcomersGroup: string): One | undefined {
  const all = [...holders]
  const counts = new Map([[newcomersGroup, 1]])
  for (const { group } of all) counts.set(group, (counts.get(group) ?? 0) + 1)
  const sites = [...Map.groupBy(counts, ([group]) => siteOf(group)).values()]
  const fullest = largest(sites, (groups) => groups.reduce((sum, [, count]) => sum + count, 0)).flat()
  const groups = new Set(largest(fullest, ([, count]) => count).map(([group]) => group))
  const hosts = Map.groupBy(
    all.filter(({ group }) => groups.has(group)),
    ({ host }) => host,
  )
  let idlest: One | undefined
  for (const one of largest([...hosts.values()], ({ length }) => length).flat())
    if (idlest === undefined || one.activeMs < idlest.activeMs) idlest = one
  return idlest
}

/**
 * Reorders a list that has the most valuable first, so that groups take turns: cutting off its end takes from those that hold the most. `held` is the
 * size of an item and of those before it in its group.
 */
export function inTurns<One>(
  all: readonly One[],
  groupOf: (one: One) => string,
  sizeOf: (one: One) => number = () => 1,
): { one: One; held: number }[] {
  const totals = new Map<string, number>()
  const ranked = all.map((one) => {
    const group = groupOf(one)
    const held = (totals.get(group) ?? 0) + sizeOf(one)
    totals.set(group, held)
    return { one, held }
  })
  return ranked.sort((a, b) => a.held - b.held)
}

function largest<One>(all: readonly One[], sizeOf: (one: One) => number): One[] {
  const most = Math.max(...all.map(sizeOf))
  return all.filter((one) => sizeOf(one) === most)
}
