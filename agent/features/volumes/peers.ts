/** Sends requests about a volume to other members. Both sides tell each other their records on the way. Errors name the machine. */
import { encodeCbor } from '../../../protocols/cbor.ts'
import { Frames } from '../../../protocols/frame.ts'
import {
  decodeVolumeReply,
  type Outcome,
  VOLUME_FRAME_BYTES_MAX,
  VOLUME_PROTOCOL,
  type VolumeReply,
  type VolumeRequest,
} from '../../../protocols/volume/exchange.ts'
import { withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { SlotsByPeer } from '../../base/slots.ts'
import type { ClosedNetwork } from '../../engine/networks/closed-network.ts'
import { errorFrom } from '../../engine/networks/member-named.ts'
import type { Volume, VolumeCatalog } from './catalog.ts'

/** Each is a process of the root helper. Those from a source that has gone silent must leave room for the others. */
const PULLS_MAX = { each: 4, all: 32 }
/** Includes dialling through a relay. */
const OPEN_MS_MAX = 15_000
/** A dead connection is noticed within five seconds. */
const STATE_MS_MAX = 8_000

/** Something that somebody waits for. */
export type Work = {
  step: (text: string) => void
  signal: AbortSignal
  /** It is done with this node's grants, but for a member that manages only this network here. */
  isConfined?: true
  /** The peer id of the member that it is done for, also through an app. By default this node. */
  askedBy?: string
  /** In a takeover, only these members count as online. */
  answered?: readonly string[]
  /** Failover asks for it, and no person has accepted the loss of what a copy lacks. */
  isUnattended?: true
  /** With that: every member that answers was shut down before the writer, so no record says what a copy lacks. */
  isUnwitnessed?: boolean
  /** The snapshot that a person has named. It may be a doubted one. */
  chosen?: string
}

/** A request that has been sent. Its methods throw AgentErrors. */
export type Conversation = Disposable & {
  /** The next reply that is not an error. */
  reply(signal: AbortSignal): Promise<Exclude<VolumeReply, { type: 'error' }>>
  piece(signal: AbortSignal): Promise<Uint8Array>
}

export class Peers {
  readonly pulls = new SlotsByPeer(PULLS_MAX.each, PULLS_MAX.all)
  readonly #network: ClosedNetwork
  readonly #catalog: VolumeCatalog

  constructor(network: ClosedNetwork, catalog: VolumeCatalog) {
    this.#network = network
    this.#catalog = catalog
  }

  nameOf(peerId: string): string {
    return this.#network.members.nameOf(peerId) ?? peerId
  }

  errorFrom(peerId: string, message: string): string {
    return errorFrom(this.#network, peerId, message)
  }

  isConnected(peerId: string): boolean {
    return peerId === this.#network.self || this.#network.memberOf(peerId) !== undefined
  }

  /** A connection counts too, because a wrong clock hides the member's presence. */
  isOnline(peerId: string): boolean {
    return this.isConnected(peerId) || this.#network.stateOf(peerId) === 'here'
  }

  /** Gets the latest record from these members. Resolves with the replies, by peer id. */
  async refresh({ key }: Volume, peerIds: readonly string[], signal: AbortSignal): Promise<Map<string, Outcome>> {
    const work = { step: () => undefined, signal: withTimeout(STATE_MS_MAX, signal) }
    const replies = new Map<string, Outcome>()
    const others = peerIds.filter((peerId) => peerId !== this.#network.self)
    await Promise.allSettled(
      others.map(async (peerId) => replies.set(peerId, await this.ask(peerId, key, { op: 'state' }, work))),
    )
    signal.throwIfAborted()
    return replies
  }

  async ask(peerId: string, key: string, request: VolumeRequest, { step, signal }: Work): Promise<Outcome> {
    using conversation = await this.open(peerId, key, request, signal)
    for (;;) {
      const reply = await conversation.reply(signal)
      if (reply.type === 'done') return reply.outcome
      if (reply.type === 'step') step(reply.text)
    }
  }

  async open(peerId: string, key: string, request: VolumeRequest, signal: AbortSignal): Promise<Conversation> {
    const node = this.nameOf(peerId)
    const next = `\`agent ping ${node}\` shows whether it is online. If so, its agent may need an upgrade.`
    const lost = (cause: unknown): never => {
      throw new AgentError('failed', `the connection to ${node} was lost (${reasonOf(cause)})`, { cause, next })
    }
    const stream = await this.#network.scope
      .openStream(peerId, VOLUME_PROTOCOL, withTimeout(OPEN_MS_MAX, signal))
      .catch((cause: unknown) => {
        throw new AgentError('failed', `${node} cannot be reached`, { cause, next })
      })
    const frames = new Frames(stream)
    const end = () => frames.abort(new Error('the request is over'))
    await frames.write(encodeCbor({ volume: key, request, ...this.#catalog.news(key) }), signal).catch((cause) => {
      end()
      lost(cause)
    })
    const piece = async (waiting: AbortSignal) =>
      (await frames.read(waiting, VOLUME_FRAME_BYTES_MAX).catch(lost)) ?? lost('the stream ended early')
    return {
      piece,
      reply: async (waiting) => {
        const frame = await piece(waiting)
        const reply = await Promise.try(decodeVolumeReply, frame).catch(lost)
        if (reply.type === 'done' || (reply.type === 'error' && reply.news)) this.#catalog.hear(peerId, key, reply.news)
        if (reply.type !== 'error') return reply
        const message = this.errorFrom(peerId, reply.message)
        throw new AgentError(reply.code, message, reply.next ? { next: reply.next } : {})
      },
      [Symbol.dispose]: end,
    }
  }
}
