/** What to say about a missing right or grant. It is separate so that commands can refuse before they show a preview. */
import { type Delegation, excessIn, type Right } from '../../protocols/membership/certificate.ts'
import { AgentError } from '../error.ts'

const WORDS = { issue: 'invite or label members', revoke: 'revoke members', policy: 'set the policy' }

export function missingRight(
  right: Right,
  network: string,
  member: string,
  has: (right: Right) => boolean,
): AgentError {
  // A new delegation replaces the old one, so it has to repeat the rights that this node has.
  const rights = (['issue', 'revoke', 'policy'] as const).filter((one) => one === right || has(one))
  return new AgentError('not-allowed', `this machine is not allowed to ${WORDS[right]} in "${network}"`, {
    next: `Run this on the machine that has the root key, usually the one that created the network. Or allow it from there: \`agent network delegate ${network} ${member} --may ${rights.join(',')}\``,
  })
}

export function mayOnlyAddLabels(network: string, self: string): AgentError {
  return new AgentError('not-allowed', `this node is not allowed to change or remove labels in "${network}"`, {
    next: `Do it on a machine that has the root key, or run this there: agent network delegate ${network} ${self} --may issue,revoke`,
  })
}

/** The limit of the delegation that the wanted name or labels exceed. */
export function assignable(name: string, delegation: Delegation): string {
  const { names = [], labels = {} } = delegation
  if (excessIn({ name, labels: {} }, delegation) !== undefined) return `the names ${names.join(', ')}`
  const pairs = Object.entries(labels).flatMap(([key, values]) => values.map((value) => `${key}=${value}`))
  return pairs.join(', ') || 'names, not labels'
}

/** Advice for a member that the policy refuses. `what` is a service or a verb. */
export function allowHint(member: string, what: string, network: string): string {
  return `To allow it, run \`agent allow ${member} ${what} --network ${network}\` on the machine that manages ${network}.`
}
