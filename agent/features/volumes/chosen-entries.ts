/**
 * Whose records of one volume are read when there are too many. A record is limited, but any issuer can invent members to publish more.
 *
 * One that is left out is like one that has not arrived yet, which deletes nothing: only a record that is read can remove a volume, drop a
 * snapshot or make a copy surplus.
 */

import { compareWriters } from '../../../protocols/volume/history.ts'
import type { Entry } from '../../../protocols/volume/volume.ts'
import { delegateShareOf, inTurns } from '../../engine/mesh/limits/yielding.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'

/** Of users, and again of those that only hold, so that these cannot displace a user. An honest volume has a writer, eight copies and a few former ones. */
export const ENTRIES_MAX = 32

/**
 * This node and the latest writer that it knows come first, then the root key's members, and delegates share the rest. Within each, the writers in this node's `own` record come
 * first, then connected members, then those that were heard of first, which is the order of `all`.
 */
export function chosenEntries<One extends { peerId: string }>(
  all: readonly One[],
  own: Entry | undefined,
  network: Pick<ClosedNetwork, 'self' | 'memberOf' | 'members'>,
): readonly One[] {
  if (all.length <= ENTRIES_MAX) return all
  const writers = new Set(own?.writers.map(({ node }) => node))
  const latest = own?.writers.toSorted(compareWriters).at(-1)?.node
  const ranked = all
    .map((one) => {
      if (one.peerId === network.self || one.peerId === latest) return { one, rank: 0, delegate: undefined }
      const connected = network.memberOf(one.peerId)
      const member = connected ?? network.members.get(one.peerId)
      return {
        one,
        rank: writers.has(one.peerId) ? 1 : connected ? 2 : 3,
        delegate: member && delegateShareOf(member.chain),
      }
    })
    .sort((a, b) => a.rank - b.rank)
  const delegated = inTurns(
    ranked.filter(({ delegate }) => delegate !== undefined),
    ({ delegate = '' }) => delegate,
  )
  return [...ranked.filter(({ delegate }) => delegate === undefined), ...delegated.map(({ one }) => one)]
    .slice(0, ENTRIES_MAX)
    .map(({ one }) => one)
}
