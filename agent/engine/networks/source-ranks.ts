/**
 * The order in which the open network's peers are asked for content. Anyone can claim to hold anything, under any number of keys, so the
 * order depends only on what this node knows itself.
 */
import { inTurns } from '../mesh/limits/yielding.ts'

/** Each costs a lookup in the DHT and may not exist. A real holder that is left out is still found as a provider. */
const UNCONNECTED_MAX = 8

export type PeerStandings = {
  /** Whether it shares a closed network with this node. */
  isMember: (peerId: string) => boolean
  /** Whether the user has fetched something that it published, by name. */
  wasOfUse: (peerId: string) => boolean
  /** Its address range; undefined if it is not connected. */
  groupOf: (peerId: string) => string | undefined
}

/** Members, peers that were of use, connected strangers by address range in turn, and a few unconnected ones. */
export function rankSources(claimed: Iterable<string>, { isMember, wasOfUse, groupOf }: PeerStandings): string[] {
  const tierOf = (peerId: string) => {
    if (isMember(peerId)) return 'members'
    if (wasOfUse(peerId)) return 'used'
    return groupOf(peerId) === undefined ? 'unconnected' : 'connected'
  }
  const { members = [], used = [], connected = [], unconnected = [] } = Object.groupBy(new Set(claimed), tierOf)
  const inTurn = inTurns(connected, (peerId) => groupOf(peerId) ?? '').map(({ one }) => one)
  return [...members, ...used, ...inTurn, ...unconnected.slice(0, UNCONNECTED_MAX)]
}
