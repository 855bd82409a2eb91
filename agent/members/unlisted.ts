/** Keys that have had a name, but are not listed as members. One may just withhold its record, and would get the grants for that name unseen. */
import { hexOf } from '../../protocols/hex.ts'
import type { Issuer } from '../identity/issuing.ts'
import type { Membership } from '../identity/membership.ts'
import { peerIdOf } from '../identity/peer-id.ts'

/** Of those that this node has seen, and as many that it has heard of. A delegate can invent any number. */
const UNLISTED_MAX = 2_000

/** Whether their certificates have expired is unknown. Those that this node named are left out. Those that the root key named are not, since they may have asked for the name. */
export function unlistedIn(
  { id, revocations }: Membership,
  { names, heardNames }: Pick<Issuer, 'names' | 'heardNames'>,
  listed: readonly { key: Uint8Array }[],
): { peerId: string; name: string }[] {
  const shown = new Set(listed.map(({ key }) => hexOf(key)))
  const unlisted = [heardNames.list(id), names.ranked(id)]
    .values()
    .flatMap((source) =>
      source
        .values()
        .filter(({ key }) => !shown.has(hexOf(key)) && !revocations.isRevoked(key))
        .filter((one) => names.assignedTo(id, one.key) !== one.name)
        .take(UNLISTED_MAX),
    )
    .map(({ key, name }) => [name + hexOf(key), { peerId: peerIdOf(key), name }] as const)
  return [...new Map(unlisted).values()]
}
