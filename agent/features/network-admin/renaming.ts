/** Keeps a rename from changing who may do what. */
import type { Chain } from '../../../protocols/membership/certificate.ts'
import { invitedAs, isNamedByRoot } from '../../../protocols/membership/name-origin.ts'
import { fitsAssigned, type Grant, isException, namesIn, rulesOf } from '../../../protocols/membership/policy.ts'
import { fitsName } from '../../../protocols/membership/statement.ts'
import { adviceIn } from '../../base/advice.ts'
import { AgentError } from '../../base/error.ts'
import type { Membership } from '../../engine/credentials/membership.ts'

type Bearer = { readonly name: string; readonly invitedAs?: string | undefined; readonly peerId: string }

/**
 * A confirmation brings grants and a rename does not. A delegate can change the name that a member presents, so that must not decide between them.
 *
 * @throws {AgentError} `usage`
 */
export function checkIntent(membership: Membership, bearer: Bearer, name: string, isConfirmation: boolean): void {
  if (isConfirmation === (name === bearer.name)) return
  const [what, next] = isConfirmation
    ? [`is called ${bearer.name}, not ${name}`, `To rename it: \`agent member rename ${bearer.peerId} ${name}\`.`]
    : [
        `is already called ${name}`,
        `To give it whatever the policy grants to that name: \`agent member confirm ${bearer.peerId} ${name}\`.`,
      ]
  throw new AgentError('usage', `that member ${what}`, { next: adviceIn(membership.name, next) })
}

/**
 * The grants with the old name replaced by the member's key, which holds whichever certificate it uses; undefined if they do not mention it.
 * They follow the member only if the old name `isItsOwn`: no other member has it, and no delegate chose it.
 *
 * @throws {AgentError} `usage` if the new name would gain or lose a grant
 */
export function renamedGrants(
  grants: readonly Grant[],
  bearer: Bearer,
  name: string,
  isItsOwn: boolean,
): Grant[] | undefined {
  const { name: old, peerId } = bearer
  const differing = changedBy(grants, bearer, name)
  const obstacle = differing.find((pattern) => pattern !== old || !isItsOwn)
  if (obstacle !== undefined)
    throw new AgentError(
      'usage',
      `as ${name}, ${old} would ${fitsName(obstacle, name) ? 'gain' : 'lose'} what the policy grants to name:${obstacle}`,
      {
        next:
          obstacle === old
            ? `A delegate chose that name, or another member or a VPN guest has it too, so its grants cannot follow. If this is the wrong ${old}, revoke it. Otherwise take name:${old} out of the policy first, and use \`agent allow\`: see \`agent policy show\`.`
            : `Choose another name, or take name:${obstacle} out of the policy first: see \`agent policy show\`.`,
      },
    )
  if (differing.length === 0) return undefined
  const moved = (selector: string) => (selector === `name:${old}` ? `peer:${peerId}` : selector)
  return grants.map(({ from, to, allow }) => ({ from: moved(from), to: moved(to), allow }))
}

/** A delegate's policy can hide a selector until it ends. @throws {AgentError} `usage` if one that may apply again tells the two names apart */
export function checkWaitingPolicies(membership: Membership, bearer: Bearer, name: string): void {
  const waiting = membership.contenders().slice(1)
  const [pattern] = changedBy(
    waiting.flatMap(({ statement }) => statement.grants),
    bearer,
    name,
  )
  if (pattern === undefined) return
  throw new AgentError(
    'usage',
    `as ${name}, ${bearer.name} would ${fitsName(pattern, name) ? 'gain' : 'lose'} the grants for name:${pattern} in a policy that may apply again when a delegate's rights change`,
    {
      next: adviceIn(
        membership.name,
        'Choose another name, or adopt the present policy first: run `agent policy show > policy.toml`, review the file, then run `agent policy set policy.toml`.',
      ),
    },
  )
}

/**
 * `chains` are from this node, latest first.
 *
 * @throws {AgentError} `usage` if one would keep a grant that neither name has, or the root key would adopt a grant that came with a delegate's name
 */
export function checkOtherCertificates(
  membership: Membership,
  chains: readonly Chain[],
  bearer: Bearer & { isByRoot: boolean },
  name: string,
): void {
  const patterns = namesIn(membership.contenders().flatMap(({ statement }) => statement.grants))
  const given = chains.find((one) => isNamedByRoot(one.statement.name, one))?.statement
  const isVouched = (one: string) => (given ? selects(one, given) : bearer.isByRoot || one === '*')
  // Confirming a delegate's name would replace the one that the root key gave, and so counts as a rename.
  const isConfirmation = name === bearer.name && name === (given?.name ?? name)
  const adopted = !isConfirmation && patterns.find((one) => fitsName(one, name) && !isVouched(one))
  if (adopted && given && given.name !== bearer.name)
    throw new AgentError(
      'usage',
      `as ${name}, the member that the root key named ${given.name} would gain the grants for name:${adopted}`,
      {
        next: `A delegate has called it ${bearer.name}. Choose another name, or take name:${adopted} out of the policy first: see \`agent policy show\`.`,
      },
    )
  if (adopted)
    throw new AgentError(
      'usage',
      `as ${name}, ${bearer.name} would gain the grants for name:${adopted} from the root key, which has not confirmed its name`,
      {
        next: adviceIn(
          membership.name,
          `If it should have them, confirm its name first: \`agent member confirm ${bearer.peerId} ${bearer.name}\`.`,
        ),
      },
    )
  const hidden = patterns.filter((one) => !fitsAssigned(one, bearer) && !fitsName(one, name))
  for (const { statement } of chains) {
    const pattern = hidden.find((one) => selects(one, statement))
    if (pattern === undefined) continue
    throw new AgentError(
      'usage',
      `${bearer.name} has another certificate as ${statement.name}, and would keep the grants for name:${pattern}`,
      { next: `Revoke it, or take name:${pattern} out of the policy first: see \`agent policy show\`.` },
    )
  }
}

function selects(pattern: string, certificate: Chain['statement']): boolean {
  return fitsAssigned(pattern, { name: certificate.name, invitedAs: invitedAs(certificate) })
}

/** The patterns that select the member under one of the two names only. Keeping its name confirms it, which is meant to bring grants. */
function changedBy(grants: readonly Grant[], bearer: Bearer, name: string): string[] {
  if (name === bearer.name) return []
  return namesIn(grants).filter((pattern) => fitsAssigned(pattern, bearer) !== fitsName(pattern, name))
}

/** Takes quadratic time, so call it only for the root's policy. @throws {AgentError} `usage` if a moved grant would override a denial */
export function checkExceptions(before: readonly Grant[], after: readonly Grant[], old: string): void {
  if (exceptionsIn(after) === exceptionsIn(before)) return
  throw new AgentError(
    'usage',
    `a rename moves the grants for name:${old} to its key, where one would override a denial`,
    {
      next: `That grant has no effect now. Take it out of the policy first: see \`agent policy show\`.`,
    },
  )
}

/** Counts the pairs of a grant and a denial that yields to it. */
function exceptionsIn(grants: readonly Grant[]): number {
  const all = (kind: 'allow' | 'deny') =>
    rulesOf(grants).flatMap(({ from, to, ...verbs }) => verbs[kind].map((verb) => ({ from, to, verb })))
  const granted = all('allow')
  return all('deny').reduce((sum, denial) => sum + granted.filter((one) => isException(one, denial)).length, 0)
}
