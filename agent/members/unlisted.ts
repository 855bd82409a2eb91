/** Keys that have had a name, but are not listed under it. One may just withhold that certificate, and would get the grants for that name unseen. */
import { hexOf } from '../../protocols/hex.ts'
import type { Issuer } from '../identity/issuing.ts'
import type { Membership } from '../identity/membership.ts'
import { peerIdOf } from '../identity/peer-id.ts'
import type { Known } from '../networks/known-members.ts'

/** Of those that this node has seen, and as many that it has heard of. A delegate can invent any number. */
const UNLISTED_MAX = 2_000

/** Whether their certificates have expired is unknown. Who gave the name does not matter, since the member may have asked for it, and renewed it anywhere. */
export function unlistedIn(
  { id, revocations }: Membership,
  { names, heardNames }: Pick<Issuer, 'names' | 'heardNames'>,
  listed: readonly Pick<Known, 'key' | 'name'>[],
): { peerId: string; name: string }[] {
  const shown = new Set(listed.map(({ key, name }) => name + hexOf(key)))
  const unlisted = [heardNames.list(id), names.ranked(id)]
    .values()
    .flatMap((source) =>
      source
        .values()
        .filter(({ key, name }) => !shown.has(name + hexOf(key)) && !revocations.isRevoked(key))
        .take(UNLISTED_MAX),
    )
    .map(({ key, name }) => [name + hexOf(key), { peerId: peerIdOf(key), name }] as const)
  return [...new Map(unlisted).values()]
}
