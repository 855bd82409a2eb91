/** Grants select a guest by its name, so a member with that name would take them. Only the host knows its guests. */

import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import type { Site } from './site.ts'
import type { Vpn } from './vpn.ts'

/** Also those that come back with `agent vpn up`. */
export function guestsIn({ choices }: Vpn, id: string): string[] {
  return (choices.networks[id] ?? choices.earlier?.[id])?.guests.map(({ name }) => name) ?? []
}

/** Does not suggest `agent member rename`, which refuses while the policy uses the name. */
export function guestWarnings(vpn: Vpn, { network }: Site): Warning[] {
  return guestsIn(vpn, network.id).flatMap((name) =>
    network.known
      .claimsTo(name)
      .slice(0, 1)
      .map(({ key }) => ({
        code: 'vpn.guest_name_taken',
        message: `a member of ${network.name} has the name of the guest ${name}, so grants for name:${name} no longer apply to the guest`,
        next: `If you do not know that member, run \`agent member revoke ${peerIdOf(key)} --network ${network.name}\`. Otherwise run \`agent vpn guest ${name} --rm\`, choose another name, and move the guest's grants to it.`,
      })),
  )
}
