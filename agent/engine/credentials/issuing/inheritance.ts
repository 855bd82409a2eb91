/**
 * What a machine takes over from the one that it replaces. Rights hang on keys, so they are copied when the new key presents its token, before
 * it gets a certificate: it is never a member without the denials.
 *
 * Any invitation under a name passes on the denials of the keys that had the name, since those can only restrict. Grants and a delegation
 * pass only from the key that the user chose to replace.
 */
import { type Grant, grantsOf, type Rule, rulesOf } from '../../../../protocols/membership/policy.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../keys/peer-id.ts'
import type { Membership } from '../membership.ts'
import { droppedBy, lostIn, redone } from '../policy/lost-changes.ts'
import type { DelegationWish, Issuer } from './issuing.ts'

/** The replaced machine, as an invitation stores it. */
export type Replaced = {
  readonly peerId: string
  readonly delegation?: Pick<DelegationWish, 'may' | 'names' | 'labels' | 'notAfter'>
}

/** `name` is the invitation's. `isPolicyStale`: this node was restored, and the user has not accepted its policy. */
export type Succession = { name: string; replaced?: Replaced | undefined; isPolicyStale: boolean }

/**
 * The policy with the heir's rules added; undefined if it inherits none.
 *
 * @throws {AgentError} `not-allowed` if this node cannot sign that
 */
function grantsWithHeir(
  membership: Membership,
  issuer: Pick<Issuer, 'names'>,
  heir: Uint8Array,
  { name, replaced, isPolicyStale }: Succession,
): Grant[] | undefined {
  const bearers = issuer.names.bearersOf(membership.id, name).filter((key) => !sameBytes(key, heir))
  const peerIds = [...bearers.map(peerIdOf), ...(replaced ? [replaced.peerId] : [])]
  const former = new Set(peerIds.map((peerId) => `peer:${peerId}`))
  const copied = (rule: Rule): Rule[] => {
    if (!former.has(rule.from) && !former.has(rule.to)) return []
    const [from = '', to = ''] = [rule.from, rule.to].map((one) => (former.has(one) ? `peer:${peerIdOf(heir)}` : one))
    const isReplaced = [rule.from, rule.to].every((one) => !former.has(one) || one === `peer:${replaced?.peerId}`)
    return isReplaced || rule.deny.length > 0
      ? [{ from, to, allow: isReplaced ? rule.allow : [], deny: rule.deny }]
      : []
  }
  const { policy, self } = membership
  const grants = policy?.statement.grants ?? []
  const isForeign = policy?.delegation !== undefined && !sameBytes(policy.statement.issuer, self.key)
  // Another delegate's policy may only hide the denials for a while.
  const policies = isForeign ? membership.contenders().map(({ statement }) => statement.grants) : [grants]
  const inherited = grantsOf(policies.flatMap(rulesOf).flatMap(copied))
  const lacking = lostIn(grants, [{ before: [], after: inherited }])
  if (lacking === undefined) return undefined
  const network = `--network ${membership.name}`
  const refusal = (next: string) =>
    new AgentError('not-allowed', `the policy has rules for the earlier ${name}, which this machine cannot pass on`, {
      next,
    })
  if (membership.can('policy') === undefined)
    throw refusal('Do this on the machine with the root key, or choose another name.')
  if (isPolicyStale)
    throw refusal(
      `It was restored: check \`agent policy show ${network}\`, then run \`agent policy accept ${network}\`.`,
    )
  if (isForeign)
    throw refusal(
      `That would adopt a delegate's policy. First run \`agent policy show ${network} > policy.toml\`, review the file, and run \`agent policy set policy.toml ${network}\`.`,
    )
  return redone(grants, lacking)
}

/** The rules that an heir would get, with `name` in place of its key. @throws {AgentError} as `grantsWithHeir` */
export function inheritedRules(
  membership: Membership,
  issuer: Pick<Issuer, 'names'>,
  succession: Succession,
): string[] {
  const heir = crypto.getRandomValues(new Uint8Array(32))
  const grants = grantsWithHeir(membership, issuer, heir, succession) ?? []
  const added = droppedBy(grants, membership.policy?.statement.grants ?? [])
  return added.map((line) => line.replaceAll(`peer:${peerIdOf(heir)}`, succession.name))
}

/** Signs the heir's rules. @throws {AgentError} as `grantsWithHeir` */
export function passOnRules(membership: Membership, issuer: Issuer, heir: Uint8Array, succession: Succession): void {
  const before = membership.policy?.statement.grants ?? []
  const grants = grantsWithHeir(membership, issuer, heir, succession)
  if (grants === undefined) return
  issuer.setPolicy(membership, grants)
  issuer.history.push(membership.id, before, grants)
}
