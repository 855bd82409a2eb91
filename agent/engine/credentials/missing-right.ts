/** What to say about a missing right or grant. It is separate so that commands can refuse before they show a preview. */
import { type Delegation, excessIn, type Right } from '../../../protocols/membership/certificate.ts'
import { isMisleading } from '../../../protocols/membership/words.ts'
import { AgentError } from '../../base/error.ts'
import { shellWord } from '../../base/printable.ts'

const WORDS = { issue: 'invite or label members', revoke: 'revoke members', policy: 'set the policy' }

/** What a delegation allows. */
type Rights = { readonly may: readonly string[] } & Pick<Delegation, 'names' | 'labels'>

/** `held` is this node's delegation, if it has one. */
export function missingRight(right: Right, network: string, member: string, held: Rights | undefined): AgentError {
  return new AgentError('not-allowed', `this machine is not allowed to ${WORDS[right]} in "${network}"`, {
    next: `Run this on the machine that has the root key, usually the one that created the network. Or allow it from there: \`${delegateCommand(network, member, held, right)}\``,
  })
}

export function mayOnlyAddLabels(network: string, self: string, held: Rights | undefined): AgentError {
  return new AgentError(
    'not-allowed',
    `this node is not allowed to change or remove labels in "${network}", or to give back a removed one`,
    {
      next: `Do it on a machine that has the root key, or run this there: ${delegateCommand(network, self, held, 'issue', 'revoke')}`,
    },
  )
}

/** A new delegation replaces the old one, so this repeats the rights and limits that are `held`. */
export function delegateCommand(network: string, member: string, held: Rights | undefined, ...added: Right[]): string {
  const { may = [], names = [], labels = {} } = held ?? {}
  const rights = Object.keys(WORDS).filter((one) => [...may, ...added].includes(one))
  return [
    `agent network delegate ${network} ${member} --may ${rights.join(',')}`,
    ...names.map((pattern) => `--names ${shellWord(pattern)}`),
    ...pairsOf(labels).map((pair) => `--labels ${shellWord(pair)}`),
  ].join(' ')
}

function pairsOf(labels: NonNullable<Rights['labels']>): string[] {
  return Object.entries(labels).flatMap(([key, values]) => values.map((value) => `${key}=${value}`))
}

/** The limit of the delegation that the wanted name or labels exceed. */
export function assignable(name: string, delegation: Delegation): string {
  const { names = [], labels = {} } = delegation
  if (isMisleading(name)) return 'names that cannot pass for an id or for all members'
  if (excessIn({ name, labels: {} }, delegation) !== undefined) return `the names ${names.join(', ')}`
  return pairsOf(labels).join(', ') || 'names, not labels'
}

/** Advice for a member that the policy refuses. `what` is a service or a verb. */
export function allowHint(member: string, what: string, network: string): string {
  return `To allow it, run \`agent allow ${member} ${what} --network ${network}\` on the machine that manages ${network}.`
}
