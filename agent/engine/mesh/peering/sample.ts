/** A random choice among peers or their claims, so that neither the first nor the last can crowd out the rest. */

/** Up to `count` of the items, in random order. */
export function sample<Item>(items: readonly Item[], count: number): Item[] {
  return items
    .map((item) => ({ item, rank: Math.random() }))
    .sort((a, b) => a.rank - b.rank)
    .slice(0, count)
    .map(({ item }) => item)
}
