/**
 * Changes a policy for `agent policy set`, `undo`, `allow` and `deny`: shows what the change does, asks, and applies it unless the policy
 * has changed meanwhile. Commands load this file on demand, because it brings the parser.
 */
import type { Grant, Subject } from '../../../../protocols/membership/policy.ts'
import { formatPolicy, parseFormatted } from '../../../../protocols/membership/policy-text.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import { missingRight } from '../../../engine/credentials/missing-right.ts'
import { droppedBy } from '../../../engine/credentials/policy/lost-changes.ts'
import { agreed } from '../../../tools/cli/agreement.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { consented } from '../../../tools/cli/consent.ts'
import type { ServiceList } from '../../services/schemas.ts'
import type { VpnStatus } from '../../vpn/schemas.ts'
import type { PolicyView } from '../policy/schemas.ts'
import { grantsIn } from '../policy-edit.ts'
import { type ChangedRules, changedRules, doubtsAbout, effectsOf, matchesOf, skippedBy } from '../policy-preview.ts'
import type { MemberList } from '../schemas.ts'
import { withChosenNamesResolved } from './chosen-names.ts'
import { inNetworkText, networkNamed } from './network-named.ts'

type Change = {
  network: string | undefined
  /** Undefined if this machine has not received a policy. */
  before: PolicyView | undefined
  /** The new policy, which must be valid. */
  text: string
  yes: boolean
  /** The id of a delegate's policy whose changes the user has reviewed. */
  adopt?: string | undefined
  /** An `edit` shows no grants, and asks only if something looks like a typo. */
  kind: 'set' | 'undo' | 'redo' | 'edit'
}

/** A loss that also hides the member's earlier images or artifacts. */
const HIDING = / loses? .*(?:image:push|content:publish)/

export async function changePolicy(
  session: Session,
  { network, before, text: written, yes, adopt, kind }: Change,
): Promise<void> {
  const { client, terminal, isJson } = session
  const [old, asked] = [parseFormatted(before?.text ?? ''), validGrants(written, 'the new policy')]
  const { members, network: name } = await client.get<MemberList>('members', { network })
  const { grants, notes } =
    kind === 'set' && terminal.canAsk && !yes
      ? await withChosenNamesResolved(client, {
          old,
          earlierNames: before?.earlierNames ?? [],
          asked,
          members,
          network: name,
        })
      : { grants: asked, notes: [] }
  const text = notes.length === 0 ? written : formatPolicy(grants)
  const { added, removed } = changedRules(old, grants)
  const hasRootKey = async () => (await networkNamed(client, network)).rootKey !== 'absent'
  // A delegate's policy expires, so signing the same grants with the root key is a change.
  const isAdopted = kind === 'set' && before?.issuer.root === false && (await hasRootKey())
  if (before !== undefined && kind !== 'undo' && !isAdopted && added.length + removed.length === 0) {
    const where = printable(before.network)
    const warnings =
      before.delegated || (!before.issuer.root && (await hasRootKey()))
        ? [
            `A delegate set that policy, and it ends with the delegation. To make it last, on the machine with the root key run \`agent policy show --network ${where} > policy.toml\`, review the file, then run \`agent policy set policy.toml --network ${where}\`.`,
          ]
        : []
    if (isJson) return terminal.json({ ...before, added, removed, effects: [], warnings })
    terminal.print(`No changes: version ${before.version} of the policy of ${where} already says that.`)
    for (const one of warnings) terminal.note(one)
    return
  }
  const { may, member, delegation } = await networkNamed(client, name)
  if (!may.includes('policy')) throw missingRight('policy', name, member.name, { ...delegation, may })
  // Only for warnings, so members' offers must not be able to hold up a denial.
  const { services } = await client.get<ServiceList>('services', { network: name }).catch(() => ({ services: [] }))
  const effects = effectsOf(old, grants, members)
  const serviceNames = services.map((one) => one.name)
  const doubts = (guests: Subject[]) => doubtsAbout(old, grants, [...members, ...guests], serviceNames)
  const warnings = doubts([]).length === 0 ? [] : doubts(await guestsIn(client, name))
  warnings.push(...notes, ...skippedBy(old, grants, members, name))
  if (grants.length === 0) warnings.push('Without any grants, everything is denied.')
  const named = (line: string) =>
    printable(line.replaceAll(/peer:(\w+)/g, (all, id) => members.find(({ peerId }) => peerId === id)?.name ?? all))
  const lines = (rules: ChangedRules) => [
    ...rules.removed.map((one) => terminal.style('red', `- ${named(one)}`)),
    ...rules.added.map((one) => terminal.style('green', `+ ${named(one)}`)),
  ]
  const adopted = lines(adoptedBy({ before, kind }, { added, removed }))
  const isUnreviewed = before !== undefined && adopted.length > 0 && adopt !== before.id
  if (isUnreviewed) {
    const { name: called, peerId } = (kind === 'undo' && before.previousIssuer) || before.issuer
    const signer = printable(called ?? peerId ?? 'a delegate')
    terminal.note(`This adopts these changes by ${signer}, so they stay if ${signer} is revoked:`, ...adopted, '')
    // The delegate can swap its policy between two commands, so --yes cannot stand for a review.
    if (kind !== 'set' && (yes || !terminal.canAsk))
      throw new AgentError('usage', `the changes that ${signer} made to the policy need your review`, {
        next: `To adopt them, repeat this command with --adopt ${printable(before.id)}. To drop them, set a whole policy with \`agent policy set\`.`,
      })
  }
  if (!isJson && kind !== 'edit')
    terminal.print(...lines({ added, removed }), ...matchesOf(old, grants, members).map((one) => `  ${printable(one)}`))
  if (!isJson)
    terminal.print(
      ...(effects.length > 0 ? effects.map(printable) : ['No current member gains or loses anything.']),
      ...(effects.some((one) => HIDING.test(one))
        ? ['What they have pushed or published is hidden until they get that grant back.']
        : []),
      ...warnings.map((one) => `${terminal.style('yellow', '!')} ${printable(one)}`),
    )
  const question = `Apply this change${await inNetworkText(client, name)}?`
  // A file that was cut off after any table is still valid. The other kinds of change name what they take away.
  const dropped = kind === 'set' ? droppedBy(old, grants).map((one) => `  ${named(one)}`) : []
  if (dropped.length > 0)
    await consented(session, yes, ['The new policy drops these rules:', ...dropped, question].join('\n'))
  else await agreed(session, yes || (kind === 'edit' && warnings.length === 0 && !isUnreviewed), question)
  // With --yes, a whole policy replaces whatever is in force, so a delegate cannot block it by changing its own.
  const replaces = kind === 'set' && yes ? undefined : before?.id
  const request = {
    text,
    network,
    ...(replaces ? { replaces } : { force: true }),
    ...(kind === 'undo' && { undo: true }),
  }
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

/**
 * What the new policy takes over from a delegate's, which is in force or which an undo restores. Signing that would make it outlast the delegate.
 * For a whole policy, these are the lines that it shares with the delegate's.
 */
function adoptedBy({ before, kind }: Pick<Change, 'before' | 'kind'>, asked: ChangedRules): ChangedRules {
  const { added = [], removed = [] } = before?.delegated ?? {}
  if (kind === 'undo' && before?.previousIssuer !== undefined)
    return { added: [...added, ...asked.added], removed: [...removed, ...asked.removed] }
  if (kind !== 'set') return { added, removed }
  return {
    added: added.filter((line) => !asked.removed.includes(line)),
    removed: removed.filter((line) => !asked.added.includes(line)),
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
