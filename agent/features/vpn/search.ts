/** Chooses the relays of a circuit. The source picks the whole route, so no loop can form. */
import { RELAYS_MAX } from '../../../protocols/vpn/exchange.ts'
import type { Neighbour } from './site.ts'

/** What a relay costs beyond its round-trip times, so that a shorter route wins a near tie. */
const HOP_MS = 50

export type Search = {
  source: string
  target: string
  /** What each member claims. One end's claim is enough, since a busy relay cannot list all its neighbours. */
  links: ReadonlyMap<string, readonly Neighbour[]>
  /** What the source knows of its own links. */
  neighbours: readonly Neighbour[]
  /** Added to the cost of a relay; undefined if the member cannot be one. */
  penaltyMs: (peerId: string) => number | undefined
}

/** The cheapest route with one to RELAYS_MAX relays, ends included: Bellman-Ford, with one round per relay. */
export function findRoute({ source, target, links, neighbours, penaltyMs }: Search): string[] | undefined {
  const edges = Map.groupBy(
    [...links].flatMap(([from, all]) =>
      all.flatMap((to) => [
        { ...to, from },
        { ...to, peerId: from, from: to.peerId },
      ]),
    ),
    ({ from }) => from,
  )
  type Reached = { route: string[]; costMs: number }
  const best = new Map<string, Reached>()
  let frontier = new Map<string, Reached>([[source, { route: [source], costMs: 0 }]])
  for (let relays = 0; relays <= RELAYS_MAX; relays++) {
    const next = new Map<string, Reached>()
    for (const [from, reached] of frontier)
      for (const { peerId, rttMs } of from === source ? neighbours : (edges.get(from) ?? [])) {
        if (reached.route.includes(peerId) || (peerId === target && from === source)) continue
        const costMs = reached.costMs + rttMs + HOP_MS + (peerId === target ? 0 : (penaltyMs(peerId) ?? Infinity))
        if (costMs >= (best.get(peerId)?.costMs ?? Infinity)) continue
        const further = { route: [...reached.route, peerId], costMs }
        best.set(peerId, further)
        if (peerId !== target) next.set(peerId, further)
      }
    frontier = next
  }
  return best.get(target)?.route
}
