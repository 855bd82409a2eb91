/** Finds the authority with which this node may sign, or says why it has none. */
import type { Delegation, Right } from '../../../../protocols/membership/certificate.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Issuing, Membership } from '../membership.ts'
import { mayOnlyAddLabels, missingRight } from '../missing-right.ts'

/** `does` completes "only the root key …". @throws {AgentError} `not-allowed` */
export function rootFor(membership: Membership, does: string): Issuing {
  const found = membership.ways('issue').find(({ delegation }) => delegation === undefined)
  if (found !== undefined) return found
  throw new AgentError('not-allowed', `only the root key of "${membership.name}" ${does}, and it is not on this node`, {
    next: `Run this on the machine that has it, usually the one that created the network, or import it: \`agent network import-root ${membership.name} FILE\`.`,
  })
}

export function way(membership: Membership, right: Right): Issuing {
  const found = membership.can(right)
  if (found !== undefined) return found
  checkNotRevoked(membership)
  throw missingRight(right, membership.name, membership.self.name, delegationOf(membership))
}

/** @throws {AgentError} `not-allowed` */
export function checkNotRevoked({ revocations, self, name }: Membership): void {
  if (!revocations.isRevoked(self.key)) return
  throw new AgentError('not-allowed', `this machine was revoked from "${name}", so it cannot invite or manage others`, {
    next: '`agent status` shows what to do.',
  })
}

/** For a node that cannot sign statements of labels. */
export function cannotChangeLabels(membership: Membership): AgentError {
  return mayOnlyAddLabels(membership.name, membership.self.name, delegationOf(membership))
}

function delegationOf(membership: Membership): Delegation | undefined {
  return (membership.can('policy') ?? membership.can('revoke') ?? membership.can('issue'))?.delegation
}

/** A statement that peers would reject comes from a local request, so report a usage error. */
export function valid<T>(what: string, make: () => T): T {
  try {
    return make()
  } catch (cause) {
    if (!(cause instanceof RangeError)) throw cause
    throw new AgentError('usage', `invalid ${what}: ${reasonOf(cause.cause ?? cause)}`, { cause })
  }
}
