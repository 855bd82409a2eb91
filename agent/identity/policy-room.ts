/** Which of a network's policies a node stores. */
import { hexOf } from '../../protocols/hex.ts'
import { comparePolicies, type Policy } from '../../protocols/membership/policy.ts'

/**
 * The newest policy from the root and from each delegation is kept as a fallback in case an issuer is revoked. Beyond this limit, an
 * issuer's oldest are dropped. It is per issuer, or one could push out another's.
 */
const POLICIES_KEPT_MAX = 16
/** Of all delegates together, since a network's owner can invent any number. Each takes up to 500 KB of memory. */
const ALL_POLICIES_KEPT_MAX = 16 * POLICIES_KEPT_MAX

/** A policy's storage key. Everything signed under one delegation ends together. */
export function slotOf({ statement, delegation }: Policy): string {
  return hexOf(delegation?.id ?? statement.issuer)
}

/** Those that exceed a limit. The `live` ones, which could apply, stay in preference, the newest of each issuer first. */
export function surplusPolicies(stored: readonly Policy[], live: readonly Policy[]): Policy[] {
  const byIssuer = (policies: Policy[]) => [
    ...Map.groupBy(policies, ({ statement }) => hexOf(statement.issuer)).values(),
  ]
  const newestFirst = stored.filter(({ delegation }) => delegation !== undefined).sort((a, b) => comparePolicies(b, a))
  const oldest = new Set(byIssuer(newestFirst).flatMap((own) => own.slice(POLICIES_KEPT_MAX)))
  const isLive = new Set(live)
  const { could = [], ended = [] } = Object.groupBy(
    newestFirst.filter((one) => !oldest.has(one)),
    (one) => (isLive.has(one) ? 'could' : 'ended'),
  )
  const inTurns = byIssuer(could)
    .flatMap((own) => own.map((policy, nth) => ({ policy, nth })))
    .sort((a, b) => a.nth - b.nth)
  return [...oldest, ...[...inTurns.map(({ policy }) => policy), ...ended].slice(ALL_POLICIES_KEPT_MAX)]
}
