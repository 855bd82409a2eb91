/** Changes one permission in the text of a policy, for `agent allow`, `agent deny` and the dashboard. */
import { WireError } from '../../../protocols/error.ts'
import {
  type Access,
  type Grant,
  grantsOf,
  isPartOf,
  overlaps,
  type Rule,
  rulesOf,
  selectorFault,
  VERB_WORDS,
  verbFault,
} from '../../../protocols/membership/policy.ts'
import { formatPolicy, parsePolicy } from '../../../protocols/membership/policy-text.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { intended } from '../../tools/config/nearest.ts'
import { canonicalRegistry } from '../oci/names.ts'

export type Effect = 'allow' | 'deny'

/**
 * The policy with one verb allowed or denied, replacing the opposite entries that it includes. `remaining` are the opposite entries that still
 * win over a part of it.
 *
 * @throws {AgentError} `usage`
 */
export function edited(
  text: string,
  effect: Effect,
  from: string,
  verb: string,
): { text: string; remaining: Access[] } {
  const fault = selectorFault(from) ?? verbMistake(verb)
  if (fault !== undefined) throw new AgentError('usage', fault)
  const { grants, mistakes } = grantsIn(text)
  // A denial must restrict every grant that it overlaps, which takes understanding them all.
  if (mistakes.length > 0)
    throw new AgentError('usage', `the current policy has a rule that this agent does not know: ${mistakes[0]}`, {
      next: 'If a newer agent wrote it, upgrade this machine. Otherwise run `agent policy show > policy.toml`, remove the rule, and run `agent policy set policy.toml`.',
    })
  const wanted = { from, to: '*', verb }
  const opposite = effect === 'allow' ? 'deny' : 'allow'
  // Allowing everyone does not lift the denial of one member.
  const isReplaced = (one: Access) => isPartOf(one, wanted) && (effect === 'deny' || one.from === from)
  const rules: Rule[] = rulesOf(grants)
    .map((rule) => ({ ...rule, [opposite]: rule[opposite].filter((one) => !isReplaced({ ...rule, verb: one })) }))
    .filter(({ allow, deny }) => allow.length + deny.length > 0)
  const entries = (field: Effect) => rules.flatMap((rule) => rule[field].map((one) => ({ ...rule, verb: one })))
  const rivals = entries(opposite).filter(
    (one) => (from === '*' || ['*', from].includes(one.from)) && overlaps(one.verb, verb),
  )
  // A wider entry says it already, unless an opposite one gets in between. A pattern does not cover the reserved names of services.
  const isCoveredBy = (one: Access) => one.verb === verb || !/^service:offer [^*]+$/.test(verb)
  const isSaid = entries(effect).some(
    (one) =>
      isPartOf(wanted, one) &&
      (isPartOf(one, wanted) || (effect === 'allow' && rivals.length === 0 && isCoveredBy(one))),
  )
  if (!isSaid) rules.push({ from, to: '*', allow: [], deny: [], [effect]: [verb] })
  const remaining = effect === 'allow' ? rivals.filter((one) => !isPartOf(wanted, one)) : []
  return { text: formatPolicy(grantsOf(rules)), remaining }
}

/** Parses a policy into its grants, or into errors with their locations. */
export function grantsIn(text: string): { grants: Grant[]; mistakes: string[] } {
  try {
    return { grants: parsePolicy(text, verbMistake), mistakes: [] }
  } catch (error) {
    if (!(error instanceof WireError)) throw error
    return { grants: [], mistakes: reasonOf(error).split('\n') }
  }
}

function verbMistake(verb: string): string | undefined {
  const fault = verbFault(verb)
  const [word = ''] = verb.split(' ')
  const near = fault && intended(word, VERB_WORDS)
  if (fault === undefined) return word.startsWith('image:') ? spellingMistake(verb) : undefined
  return near === undefined || near === word ? fault : `"${word}" is not a verb; did you mean "${near}"?`
}

/** Grants are checked under one name of each registry, so a denial under another would do nothing. */
function spellingMistake(verb: string): string | undefined {
  const [word, name = ''] = verb.split(' ')
  if (!name.includes('/')) return undefined
  const usual = canonicalRegistry(name).replace(/^docker\.io\/(?=[^/*]+$)/, 'docker.io/library/')
  return usual === name ? undefined : `"${name}" would match no image; write "${word} ${usual}"`
}
