/** Handles the local API's requests about closed networks. */

import type { MembershipApi } from '../api.ts'
import { InvitationRequests } from './invitations.ts'
import { MemberRequests } from './members.ts'
import { NetworkRequests } from './networks.ts'
import type { MembershipParts } from './parts.ts'
import { PolicyRequests } from './policy.ts'
import { ReplacementRequests } from './replacements.ts'
import { RevocationRequests } from './revocations.ts'

export function membershipApi(parts: MembershipParts): MembershipApi {
  return {
    networks: new NetworkRequests(parts),
    invitations: new InvitationRequests(parts),
    members: new MemberRequests(parts),
    revocations: new RevocationRequests(parts),
    replacements: new ReplacementRequests(parts),
    policy: new PolicyRequests(parts),
  }
}
