/** What a revocation or a narrower delegation would do by putting another policy in force, or by letting members back in. */
import { rulesOf, ruleText } from '../../protocols/membership/policy.ts'
import type { Membership } from '../identity/membership.ts'
import type { Preview } from './api.ts'
import { effectsOf, type Listed } from './policy-preview.ts'

/** Empty if the rules stay the same and nobody returns. */
export function policyChange(
  membership: Membership,
  draft: Membership,
  hasReturners: boolean,
  members: () => Listed[],
): Pick<Preview, 'policyEffects' | 'regained'> {
  const [before = [], after = []] = [membership, draft].map(({ policy }) => policy?.statement.grants)
  const changed = new Set(rulesOf(before).map(ruleText)).symmetricDifference(new Set(rulesOf(after).map(ruleText)))
  if (changed.size === 0) return hasReturners ? { regained: effectsOf(before, after, members()) } : {}
  const effects = effectsOf(before, after, members())
  return { policyEffects: effects.length > 0 ? effects : ['No remaining member gains or loses anything.'] }
}
