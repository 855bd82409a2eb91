/**
 * Changes a policy for `agent policy set`, `undo`, `allow` and `deny`: shows what the change does, asks, and applies it unless the policy
 * has changed meanwhile. Commands load this file on demand, because it brings the parser.
 */
import { WireError } from '../../../protocols/error.ts'
import {
  type Access,
  type Grant,
  grantsOf,
  isPartOf,
  overlaps,
  type Rule,
  rulesOf,
  ruleText,
  type Subject,
  selectorFault,
  VERB_WORDS,
  verbFault,
} from '../../../protocols/membership/policy.ts'
import { formatPolicy, parsePolicy } from '../../../protocols/membership/policy-text.ts'
import { agreed } from '../../cli/agreement.ts'
import type { Session } from '../../cli/command-line.ts'
import { intended } from '../../config/nearest.ts'
import { AgentError, reasonOf } from '../../error.ts'
import { missingRight } from '../../identity/missing-right.ts'
import { printable } from '../../printable.ts'
import type { ServiceList } from '../../routing/api.ts'
import type { VpnStatus } from '../../vpn/api.ts'
import type { MemberList, PolicyView } from '../api.ts'
import { networkNamed } from './network-named.ts'
import { doubtsAbout, effectsOf, matchesOf } from './policy-preview.ts'

export type Effect = 'allow' | 'deny'

type Change = {
  network: string | undefined
  /** Undefined if this machine has not received a policy. */
  before: PolicyView | undefined
  /** The new policy, which must be valid. */
  text: string
  yes: boolean
  /** An `edit` shows no grants, and asks only if something looks like a typo. */
  kind: 'set' | 'undo' | 'edit'
}

export async function changePolicy(session: Session, { network, before, text, yes, kind }: Change): Promise<void> {
  const { client, terminal, isJson } = session
  const [old, grants] = [grantsIn(before?.text ?? '').grants, validGrants(text, 'the new policy')]
  const [added, removed] = [linesOnlyIn(grants, old), linesOnlyIn(old, grants)]
  // A delegate's policy expires, so signing the same grants with the root key is a change.
  const isAdopted =
    kind === 'set' && before?.issuer.root === false && (await networkNamed(client, network)).rootKey !== 'absent'
  if (before !== undefined && kind !== 'undo' && !isAdopted && added.length + removed.length === 0) {
    if (isJson) return terminal.json({ ...before, added, removed, effects: [], warnings: [] })
    return terminal.print(
      `No changes: version ${before.version} of the policy of ${printable(before.network)} already says that.`,
    )
  }
  const { members, network: name } = await client.get<MemberList>('members', { network })
  const { may, member } = await networkNamed(client, name)
  if (!may.includes('policy')) throw missingRight('policy', name, member.name, (one) => may.includes(one))
  if (kind === 'edit' && before !== undefined && !yes) checkSigner(before, members)
  const { services } = await client.get<ServiceList>('services', { network: name })
  const effects = effectsOf(old, grants, members)
  const serviceNames = services.map((one) => one.name)
  const doubts = (guests: Subject[]) => doubtsAbout(old, grants, [...members, ...guests], serviceNames)
  const warnings = doubts([]).length === 0 ? [] : doubts(await guestsIn(client, name))
  if (grants.length === 0) warnings.push('Without any grants, everything is denied.')
  const named = (line: string) =>
    printable(line.replaceAll(/peer:(\w+)/g, (all, id) => members.find(({ peerId }) => peerId === id)?.name ?? all))
  if (!isJson && kind !== 'edit')
    terminal.print(
      ...removed.map((one) => terminal.style('red', `- ${named(one)}`)),
      ...added.map((one) => terminal.style('green', `+ ${named(one)}`)),
      ...matchesOf(old, grants, members).map((one) => `  ${printable(one)}`),
    )
  if (!isJson)
    terminal.print(
      ...(effects.length > 0 ? effects.map(printable) : ['No current member gains or loses anything.']),
      ...warnings.map((one) => `${terminal.style('yellow', '!')} ${printable(one)}`),
    )
  await agreed(session, yes || (kind === 'edit' && warnings.length === 0), 'Apply this change?')
  const request = { text, network, replaces: before?.version, ...(kind === 'undo' && { undo: true }) }
  const policy = await client.put<PolicyView>('policy', request)
  if (isJson) return terminal.json({ ...policy, added, removed, effects, warnings })
  const undo = `agent policy undo${network === undefined ? '' : ` --network ${printable(name)}`}`
  terminal.print(
    `Version ${policy.version} is in force in ${printable(name)}.${kind === 'undo' || before === undefined ? '' : ` To go back: ${undo}`}`,
  )
}

/** The guests that this machine has in the VPN. They only spare a warning, so an agent that cannot tell has none. */
async function guestsIn(client: Session['client'], network: string): Promise<Subject[]> {
  const { networks } = await client.get<VpnStatus>('vpn').catch(() => ({ networks: [] }))
  return networks.find((one) => one.network === network)?.guests.map(({ name }) => ({ name, labels: {} })) ?? []
}

/** An edit signs the whole policy again, which would make a delegate's grants outlive the delegate. @throws {AgentError} `usage` */
function checkSigner({ issuer, network }: PolicyView, members: MemberList['members']): void {
  if (issuer.root || members.some(({ own, peerId }) => own && peerId === issuer.peerId)) return
  const signer = issuer.name ?? issuer.peerId
  throw new AgentError(
    'usage',
    `${signer} set the current policy; if you change it here, its grants stay even after ${signer} is revoked`,
    {
      next: `Review them with \`agent policy show --network ${network}\`, then repeat this command with --yes.`,
    },
  )
}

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
      next: 'Upgrade this machine, or run `agent policy show > policy.toml`, remove the rule, and run `agent policy set policy.toml`.',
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
  // A wider entry says it already, unless an opposite one gets in between.
  const isSaid = entries(effect).some(
    (one) => isPartOf(wanted, one) && (isPartOf(one, wanted) || (effect === 'allow' && rivals.length === 0)),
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

/** `source` names the text in errors. @throws {AgentError} `usage` */
export function validGrants(text: string, source: string): Grant[] {
  const { grants, mistakes } = grantsIn(text)
  if (mistakes.length === 0) return grants
  const where = source === '-' ? 'standard input' : source
  throw new AgentError('usage', mistakes.map((one) => `${where}: ${one}`).join('\n'), {
    next: 'Nothing was changed. `agent policy show` prints the current policy.',
  })
}

function verbMistake(verb: string): string | undefined {
  const fault = verbFault(verb)
  const [word = ''] = verb.split(' ')
  const near = fault && intended(word, VERB_WORDS)
  return near === undefined || near === word ? fault : `"${word}" is not a verb; did you mean "${near}"?`
}

/** Compares grants by content, ignoring their order. */
function linesOnlyIn(grants: readonly Grant[], others: readonly Grant[]): string[] {
  const known = new Set(rulesOf(others).map(ruleText))
  return rulesOf(grants)
    .map(ruleText)
    .filter((line) => !known.has(line))
}
