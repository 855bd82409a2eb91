/**
 * A rate that all sites (/24, /48) share. The more a site has asked of late, the more of the budget it must leave for others, up to half. So a flood
 * leaves room for a newcomer, unless it comes from more sites than are remembered. Local users have that many, so they have a budget of their own.
 * Only the first few requests of an address (IPv6: a /56) count against its neighbours in the site.
 */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'

import { type Rate, TokenBucket } from '../../../base/token-bucket.ts'
import { isLocalRange, rangeOf, siteOf, tenantOf } from '../addresses.ts'

/** A site's earlier requests count half as much after this long. */
const HALF_LIFE_MS = 60_000
/** Sites that are remembered, and as many addresses: about 2 MB each. When there are more, the one that asked longest ago is forgotten. */
const SITES_MAX = 16_384
/** Weights are ignored until this part of the budget is spent, so that an ordinary burst is not taken for a flood. */
const UNWEIGHTED_SHARE = 1 / 8
/** An address's recent requests beyond this many count only against itself. */
const FOR_SITE_MAX = 8

/** Returns a function that counts a request from an IP address, and tells whether to serve it. In a flood, it counts `floodWeight` times. */
export function siteBudget(rate: Rate, now = () => performance.now()): (host: string, floodWeight?: number) => boolean {
  const [countSite, countHost] = [fadingCount(), fadingCount()]
  const bucket = new TokenBucket(rate, now)
  return (host, floodWeight = 1) => {
    const [range, nowMs] = [rangeOf(host), now()]
    const ofHost = countHost(tenantOf(host), 1, nowMs)
    const count = Math.max(ofHost, countSite(siteOf(range), Number(ofHost < FOR_SITE_MAX), nowMs))
    const payer = isLocalRange(range) ? 'local' : 'remote'
    const left = bucket.tokens(payer)
    const weight = left > rate.burst * (1 - UNWEIGHTED_SHARE) ? 1 : floodWeight
    // A site that has asked before must leave its margin whatever the weight.
    const margin = Math.min(count, rate.burst / 2) + Math.min(count, 1) * (weight - 1)
    if (left < 1 + margin) return false
    bucket.take(weight, payer)
    return true
  }
}

/** Returns a function that adds to a key's count, and tells what it was before. */
function fadingCount(): (key: string, more: number, nowMs: number) => number {
  const asked = new BoundedMap<string, { count: number; atMs: number }>(SITES_MAX)
  return (key, more, nowMs) => {
    const last = asked.get(key)
    const count = last === undefined ? 0 : last.count / 2 ** ((nowMs - last.atMs) / HALF_LIFE_MS)
    asked.set(key, { count: count + more, atMs: nowMs })
    return count
  }
}
