/**
 * A rate that all sites (/24, /48) share. The more a site has asked of late, the more of the budget it must leave for others, up to half. So a flood
 * leaves room for a newcomer, unless it comes from more sites than are remembered.
 */
import { setLatest } from '../../../protocols/latest.ts'
import { siteOf } from '../addresses.ts'

/** A site's earlier requests count half as much after this long. */
const HALF_LIFE_MS = 60_000
/** Sites that are remembered: about 2 MB. When there are more, the one that asked longest ago is forgotten. */
const SITES_MAX = 16_384

/** Returns a function that counts a request from an address range, and tells whether to serve it. One of a greater `weight` uses up more. */
export function siteBudget(
  rate: { readonly burst: number; readonly everyMs: number },
  now = () => performance.now(),
): (range: string, weight?: number) => boolean {
  const asked = new Map<string, { count: number; atMs: number }>()
  /** When the requests so far will have been paid for. */
  let paidMs = 0
  return (range, weight = 1) => {
    const [site, nowMs] = [siteOf(range), now()]
    const last = asked.get(site)
    const count = last === undefined ? 0 : last.count / 2 ** ((nowMs - last.atMs) / HALF_LIFE_MS)
    setLatest(asked, site, { count: count + 1, atMs: nowMs }, SITES_MAX)
    const left = rate.burst - Math.max(0, paidMs - nowMs) / rate.everyMs
    // A site that has asked before must leave its margin whatever the weight.
    const margin = Math.min(count, rate.burst / 2) + Math.min(count, 1) * (weight - 1)
    if (left < 1 + margin) return false
    paidMs = Math.max(paidMs, nowMs) + weight * rate.everyMs
    return true
  }
}
