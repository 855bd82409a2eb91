/** What the handlers of the local API's requests about closed networks share. */

import { AgentError } from '../../../base/error.ts'
import type { Audit } from '../../../engine/credentials/audit/audit.ts'
import type { Invitations } from '../../../engine/credentials/issuing/invitations.ts'
import type { Issuer } from '../../../engine/credentials/issuing/issuing.ts'
import type { Networks } from '../../../engine/credentials/joined-networks.ts'
import { publisherOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../../engine/credentials/membership.ts'
import type { Gate } from '../../../engine/mesh/admission/gate.ts'
import type { Host } from '../../../engine/mesh/host.ts'
import type { Reach } from '../../../engine/mesh/nat/reach.ts'
import type { Guests } from '../../../engine/mesh/relay/guests.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import type { ShareMode } from '../../nix/schemas.ts'
import type { Joining } from '../joining.ts'

export type MembershipParts = {
  /** This node's name, and its default name in a network. */
  name: string
  networks: Networks
  running: RunningNetworks
  issuer: Issuer
  invitations: Invitations
  joining: Joining
  guests: Pick<Guests, 'visit'>
  audit: Audit
  gate: Gate
  host: Pick<Host, 'peerId' | 'isConnected'>
  reach: Pick<Reach, 'addresses'>
  /** What this node shares in a network. */
  shareOf: (id: string) => ShareMode
}

/**
 * The named network, or else the only one that has or had these members.
 *
 * @throws {AgentError} `usage` if a name could mean more than one machine, or a machine is in more than one network
 */
export function networkWith(
  { networks, running, issuer }: MembershipParts,
  references: readonly string[],
  network: string | undefined,
): Membership {
  if (network !== undefined || networks.list().length <= 1) return networks.meant(network)
  for (const reference of references) running.machineCalled(reference)
  const hasSeen = (id: string, reference: string) => {
    const key = publisherOf(reference)
    return (key ? issuer.names.nameOf(id, key) : issuer.names.holderOf(id, reference)) !== undefined
  }
  const [only, ...others] = networks.list().filter(({ id }) => references.every((one) => hasSeen(id, one)))
  return networks.meant(others.length === 0 ? only?.id : undefined)
}

/** @throws {AgentError} `not-found` */
export function policyOf({ name, policy }: Membership) {
  if (policy !== undefined) return policy.statement
  throw new AgentError('not-found', `this machine has not received the policy of "${name}" yet`, {
    next: 'It arrives as soon as this machine connects to a member: see `agent status`.',
  })
}

/** For changes that would silently undo or miss what happened after the backup. @throws {AgentError} `taken` */
export function checkPolicyIsCurrent({ networks }: MembershipParts, { id, name }: Membership): void {
  if (!networks.isFromBackup(id)) return
  throw new AgentError(
    'taken',
    `this machine was restored, so it may not know the current policy, names and delegations of "${name}"`,
    {
      next: `Nothing was changed. Once a member that you trust is online, check \`agent policy show --network ${name}\`. Then run \`agent policy accept --network ${name}\`, and try again.`,
    },
  )
}
