/**
 * Small patches of @libp2p/gossipsub, for what it has no option. The larger ones are in gossipsub-intake.ts and
 * gossipsub-output.ts.
 */
import type { GossipSub, GossipsubOpts, MeshPeer } from '@libp2p/gossipsub'
import { privateMembers } from '../../../base/private-members.ts'

/** Ids of recent messages, 34 bytes each, offered to a peer that joins. */
const OFFERED_MAX = 1_000

export type TopicScoreParams = NonNullable<GossipsubOpts['scoreParams']['topics']>[string]

type Internals = {
  /** Read when gossipsub starts. */
  protocols: string[]
  /** Read whenever a peer is scored. */
  opts: { scoreParams: { topics: Record<string, TopicScoreParams> } }
  score: { addIP(peerId: string, address: string): void }
  mcache: { getGossipIDs(topics: Set<string>): Map<string, Uint8Array[]> }
  /** Goes out with the next message to the peer, or at the next heartbeat. */
  pushGossip(peerId: string, ihave: { topicID: string; messageIDs: Uint8Array[] }): void
}

/** The library would keep each earlier address of a returning peer for ever. No score here depends on addresses. */
export function forgetAddresses(pubsub: GossipSub): void {
  internalsOf(pubsub).score.addIP = () => undefined
}

/**
 * Offers recent message ids to each peer that joins the mesh. Gossipsub forwards messages to mesh peers and advertises
 * them to the others, so a peer that is grafted between those two steps would miss them.
 */
export function offerRecentOnGraft(pubsub: GossipSub): void {
  const internals = internalsOf(pubsub)
  pubsub.addEventListener('gossipsub:graft', ({ detail: { peerId, topic } }: CustomEvent<MeshPeer>) => {
    const recent = internals.mcache.getGossipIDs(new Set([topic])).get(topic) ?? []
    if (recent.length > 0) internals.pushGossip(peerId, { topicID: topic, messageIDs: recent.slice(-OFFERED_MAX) })
  })
}

/** Scores a topic that is joined while gossipsub runs. The option takes only topics that are known at the start. */
export function scoreTopic(pubsub: Pick<GossipSub, 'getTopics'>, topic: string, score: TopicScoreParams): void {
  internalsOf(pubsub).opts.scoreParams.topics[topic] = score
}

/** Restricts gossipsub to one version of its protocol. Call it before the start. */
export function speakOnly(pubsub: GossipSub, protocol: string): void {
  internalsOf(pubsub).protocols = [protocol]
}

function internalsOf(pubsub: object): Internals {
  return privateMembers<Internals>('@libp2p/gossipsub', pubsub, {
    protocols: 'object',
    opts: { scoreParams: { topics: 'object' } },
    score: { addIP: 'function' },
    mcache: { getGossipIDs: 'function' },
    pushGossip: 'function',
  })
}
