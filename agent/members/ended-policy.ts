/** What a revocation or a narrower delegation would do by putting another policy in force. */
import { rulesOf, ruleText } from '../../protocols/membership/policy.ts'
import type { Membership } from '../identity/membership.ts'
import type { MemberView } from './api.ts'
import { effectsOf } from './policy-preview.ts'

/** Empty if the rules stay the same. */
export function policyChange(
  membership: Membership,
  draft: Membership,
  staying: () => MemberView[],
): { policyEffects?: string[] } {
  const [before = [], after = []] = [membership, draft].map(({ policy }) => policy?.statement.grants)
  const changed = new Set(rulesOf(before).map(ruleText)).symmetricDifference(new Set(rulesOf(after).map(ruleText)))
  if (changed.size === 0) return {}
  const effects = effectsOf(before, after, staying())
  return { policyEffects: effects.length > 0 ? effects : ['No remaining member gains or loses anything.'] }
}
