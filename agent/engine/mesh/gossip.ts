/**
 * Gossip: a published message reaches every node in the topic, and each hop validates it before forwarding it. This is
 * Gossipsub 1.2 (https://github.com/libp2p/specs/tree/master/pubsub/gossipsub) with strict signing. A message's id is
 * its content hash, so a record that arrives by two paths is forwarded once.
 *
 * Reject only provably invalid messages, which an honest node would not have forwarded: three rejects graylist the
 * sender. Ignore messages that are merely unwanted, which costs the sender nothing.
 *
 * The library is @libp2p/gossipsub. @chainsafe/libp2p-gossipsub is for libp2p 2, and delivers nothing on libp2p 3.
 */
import { createHash } from 'node:crypto'
import {
  type GossipSub,
  type GossipSubComponents,
  type GossipsubOpts,
  gossipsub,
  type Message,
  StrictSign,
  type TopicValidatorFn,
  TopicValidatorResult,
} from '@libp2p/gossipsub'
import type { PeerId } from '@libp2p/interface'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { TimeSlice } from '../../base/slices.ts'
import { forgetAddresses, offerRecentOnGraft, scoreTopic, type TopicScoreParams } from './patches/gossipsub.ts'
import { type PeerTurn, patchIntake, type SenderCheck } from './patches/gossipsub-intake.ts'
import { ownMessages, patchOutput, QUEUED_BYTES_MAX } from './patches/gossipsub-output.ts'

/** A record is at most 72 KiB. */
export const MESSAGE_BYTES_MAX = 72 * 1024
/** One RPC may carry several messages, or the ids of 5,000. */
const RPC_BYTES_MAX = 4 * 1024 * 1024
/** Memory for one peer's subscriptions; each costs its name plus 1 KiB. */
const TOPIC_BYTES_PER_PEER_MAX = 64 * 1024
/** How long a disconnected peer's score is kept. The library resets it if the peer reconnects. */
const SCORE_KEPT_MS = 10 * 60_000

/**
 * Only invalid messages count. Low-traffic topics must not count deliveries (P3): a quiet peer is not a bad one.
 * Squared and times 10: three rejects are -90, below the graylist threshold of -80; forgotten by half in 69 s. No score
 * is ever positive, so gossipsub dials none of the peers that others recommend when they prune us.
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
  // The same id before anything is checked: a message comes from several peers, and its signature need be verified only
  // once.
  fastMsgIdFn: ({ data }) =>
    createHash('sha256')
      .update(data ?? NOTHING)
      .digest('base64'),
  scoreParams: {
    // Peers behind one NAT, and all of a lab, share an address. With the default, a hub ignores everybody from the
    // eleventh on.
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

/** The strangers' budgets, for the open network. */
type GossipLimits = { turn?: PeerTurn; mayRelay?: (bytes: number) => boolean }

/** Gossipsub over the given parts of a libp2p host; one of libp2p's `services`. */
export function makeGossip(
  components: GossipSubComponents,
  { turn, mayRelay = () => true }: GossipLimits = {},
): GossipSub {
  const pubsub = gossipsub(GOSSIP_OPTIONS)(components)
  const connectionsOf = (peer: PeerId) => components.connectionManager.getConnections(peer)
  patchIntake(pubsub, RPC_BYTES_MAX, turn)
  patchOutput(pubsub, { rpcBytesMax: RPC_BYTES_MAX, connectionsOf, mayRelay })
  offerRecentOnGraft(pubsub)
  forgetAddresses(pubsub)
  return pubsub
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

  /**
   * Joins the topic until disposed. Messages are neither consumed nor forwarded before subscribe(). `turn` resolves
   * when a peer's message may be validated.
   */
  static join(pubsub: PubSub, name: string, log: Log, turn = ownTurns()): Topic {
    if (pubsub.getTopics().includes(name)) throw new Error(`topic ${name} was joined already`)
    const topic = new Topic(pubsub, name, log, turn)
    scoreTopic(pubsub, name, TOPIC_SCORE)
    const check: SenderCheck = { maySend: (...message) => topic.#maySend(...message) }
    pubsub.topicValidators.set(name, Object.assign(topic.#judge, check))
    pubsub.subscribe(name)
    return topic
  }

  /**
   * Sends `bytes` to the topic, and resolves with the number of peers that it went to at once (they pass it on). What
   * was published within the last two minutes is not sent again. This node's own messages go to every subscriber. One
   * that `isRelayed` goes only to the mesh, as if it had arrived by gossip: anyone can subscribe hundreds of keys.
   */
  async publish(bytes: Uint8Array, { isRelayed = false } = {}): Promise<number> {
    if (bytes.byteLength > MESSAGE_BYTES_MAX) {
      throw new RangeError(`a message of ${bytes.byteLength} bytes; the limit is ${MESSAGE_BYTES_MAX}`)
    }
    if (!isRelayed) ownMessages.add(bytes)
    const { recipients } = await this.#pubsub.publish(this.#name, bytes, { floodPublish: !isRelayed })
    return recipients.length
  }

  /**
   * Receives each message once, except our own. What `maySend` refuses can still arrive from another peer, unlike what
   * `validate` ignores.
   */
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
      // Too much is waiting. Replication brings the message later.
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
  const slice = new TimeSlice()
  return async () => await slice.turn()
}

const RESULTS: Record<Verdict, TopicValidatorResult> = {
  accept: TopicValidatorResult.Accept,
  ignore: TopicValidatorResult.Ignore,
  reject: TopicValidatorResult.Reject,
}
