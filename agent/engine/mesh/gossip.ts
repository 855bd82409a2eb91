/**
 * Gossip: a published message reaches every node in the topic, and each hop validates it before forwarding it. This is Gossipsub 1.2
 * (https://github.com/libp2p/specs/tree/master/pubsub/gossipsub) with strict signing. A message's id is its content hash, so a record that arrives by
 * two paths is forwarded once.
 *
 * Reject only provably invalid messages, which an honest node would not have forwarded: three rejects graylist the sender. Ignore messages that are
 * merely unwanted, which costs the sender nothing.
 *
 * The library is @libp2p/gossipsub. @chainsafe/libp2p-gossipsub is for libp2p 2, and delivers nothing on libp2p 3.
 */
import { createHash } from 'node:crypto'
import {
  type GossipSub,
  type GossipSubComponents,
  type GossipsubOpts,
  gossipsub,
  type MeshPeer,
  type Message,
  StrictSign,
  type TopicValidatorFn,
  TopicValidatorResult,
} from '@libp2p/gossipsub'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { siteOf } from './addresses.ts'
import { groupOf } from './connections.ts'
import { guardIntake, type PeerTurn, type SenderCheck, Turns } from './limits/gossip-intake.ts'
import { dropOverflow, keepStreams, ownMessages, QUEUED_BYTES_MAX } from './limits/gossip-output.ts'
import { inTurns } from './limits/yielding.ts'

type TopicScoreParams = NonNullable<GossipsubOpts['scoreParams']['topics']>[string]

/** A record is at most 72 KiB. */
export const MESSAGE_BYTES_MAX = 72 * 1024
/** One RPC may carry several messages, or the ids of 5,000. */
const RPC_BYTES_MAX = 4 * 1024 * 1024
/** Memory for one peer's subscriptions; each costs its name plus 1 KiB. */
const TOPIC_BYTES_PER_PEER_MAX = 64 * 1024
/** Ids of recent messages, 34 bytes each, offered to a peer that joins. */
const OFFERED_MAX = 1_000
/** How long a disconnected peer's score is kept. The library resets it if the peer reconnects. */
const SCORE_KEPT_MS = 10 * 60_000

/**
 * Only invalid messages count. Low-traffic topics must not count deliveries (P3): a quiet peer is not a bad one. Squared and times
 * 10: three rejects are -90, below the graylist threshold of -80; forgotten by half in 69 s. No score is ever positive, so gossipsub dials none of the peers
 * that others recommend when they prune us.
 */
const TOPIC_SCORE: TopicScoreParams = {
  topicWeight: 1,
  timeInMeshWeight: 0,
  timeInMeshQuantum: 1,
  timeInMeshCap: 1,
  firstMessageDeliveriesWeight: 0,
  firstMessageDeliveriesDecay: 0.5,
  firstMessageDeliveriesCap: 1,
  meshMessageDeliveriesWeight: 0,
  meshMessageDeliveriesDecay: 0.5,
  meshMessageDeliveriesCap: 1,
  meshMessageDeliveriesThreshold: 1,
  meshMessageDeliveriesWindow: 10,
  meshMessageDeliveriesActivation: 1_000,
  meshFailurePenaltyWeight: 0,
  meshFailurePenaltyDecay: 0.5,
  invalidMessageDeliveriesWeight: -10,
  invalidMessageDeliveriesDecay: 0.99,
}

const NOTHING = new Uint8Array(0)

/** Shared by the host's gossipsub and those of the networks. */
const GOSSIP_OPTIONS: Partial<GossipsubOpts> = {
  globalSignaturePolicy: StrictSign,
  // A node without peers may publish too; Topic.publish reports how many it reached.
  allowPublishToZeroTopicPeers: true,
  ignoreDuplicatePublishError: true,
  // No floodsub peers: they cannot be scored.
  fallbackToFloodsub: false,
  msgIdFn: ({ data }) => createHash('sha256').update(data).digest(),
  // The default encodes in JavaScript, which takes a tenth of a second for the largest list of ids.
  msgIdToStrFn: (id) => Buffer.from(id.buffer, id.byteOffset, id.byteLength).toString('base64'),
  // The same id before anything is checked: a message comes from several peers, and its signature need be verified only once.
  fastMsgIdFn: ({ data }) => idTextOf(data ?? NOTHING),
  scoreParams: {
    // Peers behind one NAT, and all of a lab, share an address. With the default, a hub ignores everybody from the eleventh on.
    IPColocationFactorWeight: 0,
    // A message asked for and not sent within 3 s costs a point; a busy machine must not lose its peers by that.
    behaviourPenaltyThreshold: 6,
    retainScore: SCORE_KEPT_MS,
  },
  maxInboundDataLength: RPC_BYTES_MAX,
  maxOutboundBufferSize: QUEUED_BYTES_MAX,
  maxTopicBytesPerPeer: TOPIC_BYTES_PER_PEER_MAX,
  // One each way is what gossipsub uses; the rest covers a stream being replaced.
  maxInboundStreams: 4,
  maxOutboundStreams: 4,
  // The connection manager decides which connections stay.
  tagMeshPeers: false,
}

function idTextOf(data: Uint8Array): string {
  return createHash('sha256').update(data).digest('base64')
}

/** Gossipsub of this agent over the given parts of a libp2p host; one of libp2p's `services`. `turn` is for networks with strangers. */
export function makeGossip(components: GossipSubComponents, turn?: PeerTurn): GossipSub {
  const pubsub = gossipsub(GOSSIP_OPTIONS)(components)
  pubsub.addEventListener('gossipsub:graft', ({ detail }) => offerRecent(pubsub, detail))
  // Addresses count for no score here, and the library would keep the earlier address of a returning peer for ever.
  ;(pubsub as unknown as Internals).score.addIP = () => undefined
  guardIntake(pubsub, RPC_BYTES_MAX, turn)
  dropOverflow(pubsub, RPC_BYTES_MAX)
  keepStreams(pubsub, (peer) => components.connectionManager.getConnections(peer))
  if (turn) advertiseByRange(pubsub, components.connectionManager)
  return pubsub
}

/**
 * One stranger's keys can fill the mesh. Other peers then depend on the message ids that gossipsub advertises to a few peers outside it, so address
 * ranges take turns for those. Advertising to all would add much to an idle node's traffic.
 */
function advertiseByRange(pubsub: GossipSub, connections: GossipSubComponents['connectionManager']): void {
  const insides = pubsub as unknown as Internals
  const emit = insides.doEmitGossip.bind(pubsub)
  insides.doEmitGossip = (topic, shuffledPeerIds, messageIds) => {
    if (messageIds.length === 0) return
    const { Dlazy, gossipFactor } = insides.opts
    const sites = new Map(connections.getConnections().map((one) => [one.remotePeer.toString(), siteOf(groupOf(one))]))
    const ranked = inTurns([...shuffledPeerIds], (peerId) => sites.get(peerId) ?? '')
    for (const { one } of ranked.slice(0, Math.max(Dlazy, gossipFactor * ranked.length)))
      emit(topic, new Set([one]), messageIds)
  }
}

/**
 * Offers recent message ids to a peer that just joined our mesh. Gossipsub forwards messages to mesh peers and advertises them to the others, so a peer
 * grafted between those two steps (up to a heartbeat after connecting) would miss them.
 */
function offerRecent(pubsub: GossipSub, { peerId, topic }: MeshPeer): void {
  const insides = pubsub as unknown as Internals
  const messageIDs =
    insides.mcache
      .getGossipIDs(new Set([topic]))
      .get(topic)
      ?.slice(-OFFERED_MAX) ?? []
  if (messageIDs.length > 0) insides.pushGossip(peerId, { topicID: topic, messageIDs })
}

/** What Topic needs of gossipsub. */
export type PubSub = Pick<
  GossipSub,
  'subscribe' | 'unsubscribe' | 'topicValidators' | 'getSubscribers' | 'getTopics'
> & {
  /** The options are in the class, but not in its interface (17.x). */
  publish(topic: string, data: Uint8Array, options?: { floodPublish: boolean }): ReturnType<GossipSub['publish']>
}

type Verdict = 'accept' | 'ignore' | 'reject'
/** Validates and consumes a message. `fromPeerId` is the forwarder, not the author. */
export type Validate = (bytes: Uint8Array, fromPeerId: string) => Verdict | Promise<Verdict>

export class Topic implements Disposable {
  readonly #pubsub: PubSub
  readonly #name: string
  readonly #log: Log
  readonly #turn: (peerId: string) => Promise<void>
  #validate: Validate = () => 'ignore'
  #maySend: SenderCheck['maySend'] = () => true

  private constructor(pubsub: PubSub, name: string, log: Log, turn: (peerId: string) => Promise<void>) {
    this.#pubsub = pubsub
    this.#name = name
    this.#log = log
    this.#turn = turn
  }

  /** Joins the topic until disposed. Messages are neither consumed nor forwarded before subscribe(). `turn` resolves when a peer's message may be validated. */
  static join(pubsub: PubSub, name: string, log: Log, turn = ownTurns()): Topic {
    if (pubsub.getTopics().includes(name)) throw new Error(`topic ${name} was joined already`)
    const topic = new Topic(pubsub, name, log, turn)
    ;(pubsub as unknown as Internals).opts.scoreParams.topics[name] = TOPIC_SCORE
    const check: SenderCheck = { maySend: (...message) => topic.#maySend(...message) }
    pubsub.topicValidators.set(name, Object.assign(topic.#judge, check))
    pubsub.subscribe(name)
    return topic
  }

  /**
   * Sends `bytes` to the topic, and resolves with the number of peers that it went to at once (they pass it on).
   * What was published within the last two minutes is not sent again. This node's own messages go to every subscriber. One that `isRelayed`
   * goes only to the mesh, as if it had arrived by gossip: anyone can subscribe hundreds of keys.
   */
  async publish(bytes: Uint8Array, { isRelayed = false } = {}): Promise<number> {
    if (bytes.byteLength > MESSAGE_BYTES_MAX) {
      throw new RangeError(`a message of ${bytes.byteLength} bytes; the limit is ${MESSAGE_BYTES_MAX}`)
    }
    if (!isRelayed) ownMessages.add(bytes)
    const { recipients } = await this.#pubsub.publish(this.#name, bytes, { floodPublish: !isRelayed })
    return recipients.length
  }

  /** Receives each message once, except our own. What `maySend` refuses can still arrive from another peer, unlike what `validate` ignores. */
  subscribe(validate: Validate, maySend = this.#maySend): void {
    this.#maySend = maySend
    this.#validate = validate
  }

  /** Peers known to be in the topic. */
  subscribers(): string[] {
    return this.#pubsub.getSubscribers(this.#name).map(String)
  }

  [Symbol.dispose](): void {
    this.#pubsub.unsubscribe(this.#name)
    this.#pubsub.topicValidators.delete(this.#name)
    this.#validate = () => 'ignore'
  }

  #judge: TopicValidatorFn = async (peer, message: Message) => {
    if (message.data.byteLength > MESSAGE_BYTES_MAX) return TopicValidatorResult.Reject
    const peerId = peer.toString()
    try {
      await this.#turn(peerId)
    } catch {
      // A sender can fill its own queue, and must not suppress the copies of others that way.
      const { seenCache, fastMsgIdCache } = this.#pubsub as unknown as Internals
      for (const { entries } of [seenCache, fastMsgIdCache]) entries.delete(idTextOf(message.data))
      return TopicValidatorResult.Ignore
    }
    try {
      return RESULTS[await this.#validate(message.data, peerId)]
    } catch (error) {
      this.#log.error({ topic: this.#name, reason: reasonOf(error) }, 'gossip.failed')
      return TopicValidatorResult.Ignore
    }
  }
}

/** Members are all treated equally. */
function ownTurns(): (peerId: string) => Promise<void> {
  const turns = new Turns()
  return async () => void (await turns.take())
}

const RESULTS: Record<Verdict, TopicValidatorResult> = {
  accept: TopicValidatorResult.Accept,
  ignore: TopicValidatorResult.Ignore,
  reject: TopicValidatorResult.Reject,
}

/** Not in gossipsub's interface; in its class, 17.x. */
type Internals = {
  /** Read whenever a peer is scored, so that topics may be added while it runs. */
  opts: { scoreParams: { topics: Record<string, TopicScoreParams> }; Dlazy: number; gossipFactor: number }
  doEmitGossip(topic: string, peerIds: Set<string>, messageIds: Uint8Array[]): void
  score: { addIP(peerId: string, address: string): void }
  seenCache: { entries: Map<string, unknown> }
  fastMsgIdCache: { entries: Map<string, unknown> }
  mcache: { getGossipIDs(topics: Set<string>): Map<string, Uint8Array[]> }
  /** Goes out with the next message to the peer, or at the next heartbeat. */
  pushGossip(peerId: string, ihave: { topicID: string; messageIDs: Uint8Array[] }): void
}
