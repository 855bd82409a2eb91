/**
 * Back-pressure for @libp2p/gossipsub, by replacing its reader. The library processes thousands of messages in one turn
 * of the event loop. It also stops reading a stream that violates the protocol but leaves that stream open, so the peer
 * can keep sending gigabytes.
 *
 * Here a peer's stream is paused while its last RPC is processed, and a stream that violates the protocol is reset.
 * Each RPC starts in the peer's own turn, and a long one yields and waits for another. An RPC waits as bytes, and each
 * part is decoded in its turn: decoded, it can take twelve times the memory that is counted.
 */
import type { GossipSub } from '@libp2p/gossipsub'
import type { PeerId, Stream } from '@libp2p/interface'
import { varint } from 'multiformats'
import { PAUSED_BYTES_MAX } from '../../../../protocols/frame.ts'
import { untilAborted } from '../../../base/abort.ts'
import { privateMembers } from '../../../base/private-members.ts'
import { TimeSlice } from '../../../base/slices.ts'
import { countBuffer } from '../limits/buffer-totals.ts'
import { onClosed } from '../limits/closed-streams.ts'
import { GossipBacklogs } from '../limits/gossip-backlogs.ts'
import { checkRpc, RPC_FIELDS } from '../limits/gossip-fields.ts'
import { partsOf } from '../limits/protobuf.ts'
import { checkInput, deliverBuffered, interceptEvents } from './message-streams.ts'

type Internals = {
  peers: Map<string, PeerId>
  streamsInbound: Map<string, { rawStream: Stream }>
  topicValidators: Map<string, Partial<SenderCheck>>
  /** Reads one peer's RPCs until the stream ends. */
  pipePeerReadStream(peerId: PeerId, inbound: { rawStream: Stream; source: AsyncIterable<Encoded> }): Promise<void>
  decodeRpc(bytes: Uint8Array): Rpc
  /** False for a graylisted peer. Caches its answer in `acceptFromWhitelist`. */
  acceptFrom(peerId: string): boolean
  acceptFromWhitelist: Map<string, unknown>
  handleReceivedRpc(from: PeerId, rpc: Rpc): Promise<void>
  /** Verifies, validates, caches and forwards one message. */
  handleReceivedMessage(from: PeerId, message: Message): Promise<void>
}
type Encoded = { subarray(): Uint8Array }
type Rpc = { subscriptions: unknown[]; messages: Message[]; control?: unknown }
type Message = { topic: string; data?: Uint8Array }
/**
 * On a topic's validator. The library marks a message as seen before it validates, so refusing a sender only then would
 * suppress honest copies.
 */
export type SenderCheck = { maySend: (peerId: string, bytes: Uint8Array, backlogBytes: number) => boolean }
/** Resolves when a peer's input may be processed. */
export type PeerTurn = (peer: PeerId, signal: AbortSignal) => Promise<void>

/** Call it once, before gossipsub starts. */
export function patchIntake(pubsub: GossipSub, rpcBytesMax: number, turn?: PeerTurn): void {
  const internals = privateMembers<Internals>('@libp2p/gossipsub', pubsub, {
    peers: 'object',
    streamsInbound: 'object',
    topicValidators: 'object',
    acceptFromWhitelist: 'object',
    pipePeerReadStream: 'function',
    decodeRpc: 'function',
    acceptFrom: 'function',
    handleReceivedRpc: 'function',
    handleReceivedMessage: 'function',
  })
  const slice = new TimeSlice()
  const backlogs = new GossipBacklogs()
  internals.pipePeerReadStream = async (peer, { rawStream: stream, source: rpcs }) => {
    const peerId = peer.toString()
    const input = new Input(stream, rpcBytesMax)
    using backlog = backlogs.watch(stream, () => input.sizeBytes)
    const { signal } = backlog
    const takeTurn = async ({ isInOne }: { isInOne: boolean }) => {
      const yielding = slice.turn()
      await yielding
      if (yielding !== undefined || !isInOne) await turn?.(peer, signal)
      signal.throwIfAborted()
    }
    // The library would keep the subscriptions and grafts of a peer that has left forever.
    const handle = async (part: Uint8Array) =>
      void (internals.peers.has(peerId) && (await internals.handleReceivedRpc(peer, decoded(internals, part))))
    try {
      for await (const bytes of input.oneByOne(rpcs)) {
        await takeTurn({ isInOne: false })
        checkRpc(bytes)
        await handle(Buffer.concat([...partsOf(bytes, RPC_FIELDS.subscriptions)]))
        for (const part of partsOf(bytes, RPC_FIELDS.messages)) {
          await takeTurn({ isInOne: true })
          const [message] = decoded(internals, part).messages
          // Topics that we have not joined have no validator, score or size limit. The library's `allowedTopics` would
          // also discard subscriptions, which peers send only once, possibly before we join.
          if (message === undefined || !pubsub.getTopics().includes(message.topic)) continue
          // One RPC may hold thousands of forged signatures.
          if (!internals.acceptFrom(peerId)) break
          const { topic, data = new Uint8Array(0) } = message
          if (internals.topicValidators.get(topic)?.maySend?.(peerId, data, input.sizeBytes) === false) continue
          const receiving = internals.handleReceivedMessage(peer, copyOf(message)).catch(() => undefined)
          await untilAborted(receiving, signal)
        }
        for (const control of partsOf(bytes, RPC_FIELDS.control)) {
          await takeTurn({ isInOne: true })
          await handle(control)
        }
      }
    } catch (error) {
      stream.abort(error as Error)
    }
    // The entry holds an unfinished RPC, which nothing counts once the stream has closed.
    onClosed(stream, () => {
      if (internals.streamsInbound.get(peerId)?.rawStream === stream) internals.streamsInbound.delete(peerId)
    })
    if (!internals.peers.has(peerId)) internals.acceptFromWhitelist.delete(peerId)
  }
}

/** A part above one of the library's limits is ignored: other implementations may have higher ones. */
function decoded(internals: Internals, bytes: Uint8Array): Rpc {
  try {
    return internals.decodeRpc(bytes)
  } catch {
    return { subscriptions: [], messages: [] }
  }
}

/** A decoded message is a view of its RPC, and would keep all of that in memory while it waits or is cached. */
function copyOf(message: Message): Message {
  const copy = (value: unknown) => (value instanceof Uint8Array ? new Uint8Array(value) : value)
  return Object.fromEntries(Object.entries(message).map(([name, value]) => [name, copy(value)])) as Message
}

/** What a stream has delivered and gossipsub has not processed yet. */
class Input {
  sizeBytes = 0
  readonly #stream: Stream
  readonly #rpcBytesMax: number

  constructor(stream: Stream, rpcBytesMax: number) {
    this.#stream = stream
    this.#rpcBytesMax = rpcBytesMax
    stream.maxReadBufferLength = PAUSED_BYTES_MAX
    countBuffer(stream, () => this.sizeBytes)
    checkInput(stream, (data) => {
      this.sizeBytes += data.byteLength
    })
    deliverBeforeEnd(stream)
  }

  /** Yields one RPC at a time, pausing the stream while it is processed. */
  async *oneByOne(rpcs: AsyncIterable<Encoded>): AsyncGenerator<Uint8Array> {
    const framed = (length: number) => varint.encodingLength(length) + length
    for await (const rpc of rpcs) {
      setPaused(this.#stream, true)
      const bytes = rpc.subarray()
      yield bytes
      this.sizeBytes -= framed(bytes.byteLength)
      // Resuming admits a whole window, however small this RPC was, so do it only if the next one may be incomplete.
      if (this.sizeBytes < framed(this.#rpcBytesMax)) setPaused(this.#stream, false)
    }
  }
}

/** The library stops listening when the stream ends, and would miss what a peer published just before it left. */
function deliverBeforeEnd(stream: Stream): void {
  interceptEvents(stream, (event, dispatch) => {
    if ((event.type === 'close' || event.type === 'remoteCloseWrite') && stream.readBufferLength > 0)
      deliverBuffered(stream, stream.readBufferLength)
    return dispatch(event)
  })
}

function setPaused(stream: Stream, isPaused: boolean): void {
  try {
    if (isPaused) stream.pause()
    else stream.resume()
  } catch {
    // It closed meanwhile.
  }
}
