/** What a revocation or a narrower delegation would do by putting another policy in force, or by letting members back in. */
import type { Membership } from '../../engine/credentials/membership.ts'
import { changedRules, effectsOf, type Listed } from './policy-preview.ts'
import type { Preview } from './revocation/schemas.ts'

/** Empty if the rules stay the same and nobody returns. */
export function policyChange(
  membership: Membership,
  draft: Membership,
  hasReturners: boolean,
  members: () => Listed[],
): Pick<Preview, 'policyEffects' | 'regained'> {
  const [before = [], after = []] = [membership, draft].map(({ policy }) => policy?.statement.grants)
  const { added, removed } = changedRules(before, after)
  if (added.length + removed.length === 0) return hasReturners ? { regained: effectsOf(before, after, members()) } : {}
  const effects = effectsOf(before, after, members())
  return { policyEffects: effects.length > 0 ? effects : ['No remaining member gains or loses anything.'] }
}
