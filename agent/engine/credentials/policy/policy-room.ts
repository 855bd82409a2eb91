/** Which of a network's policies a node stores. */
import { hexOf } from '../../../../protocols/hex.ts'
import { comparePolicies, type Policy } from '../../../../protocols/membership/policy.ts'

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
  const isLive = new Set(live)
  // Anyone can attach an issuer's other delegations to its policy, so among copies the one that lasts longest stays.
  const bestFirst = stored
    .filter(({ delegation }) => delegation !== undefined)
    .sort(
      (a, b) =>
        Number(isLive.has(b)) - Number(isLive.has(a)) ||
        comparePolicies(b, a) ||
        (b.delegation?.notAfter ?? 0) - (a.delegation?.notAfter ?? 0),
    )
  const oldest = new Set(byIssuer(bestFirst).flatMap((own) => own.slice(POLICIES_KEPT_MAX)))
  const { could = [], ended = [] } = Object.groupBy(
    bestFirst.filter((one) => !oldest.has(one)),
    (one) => (isLive.has(one) ? 'could' : 'ended'),
  )
  const inTurns = byIssuer(could)
    .flatMap((own) => own.map((policy, nth) => ({ policy, nth })))
    .sort((a, b) => a.nth - b.nth)
  return [...oldest, ...[...inTurns.map(({ policy }) => policy), ...ended].slice(ALL_POLICIES_KEPT_MAX)]
}
