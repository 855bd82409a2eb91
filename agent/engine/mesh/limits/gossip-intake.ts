/**
 * Back-pressure for gossipsub. By default it processes thousands of messages in one event loop turn while commands and Nix wait. It also stops reading a
 * stream that violates the protocol but leaves it open, so the peer can keep sending gigabytes.
 *
 * Here a peer's stream is paused while its last RPC is processed, which slows fast senders and bounds the queue. Each RPC starts in the peer's own turn,
 * in which a stranger's work is charged. A long one yields to the event loop (`Turns`) and waits for another. A stream that violates the protocol is reset.
 * The peer may open another. An RPC waits as bytes, and each part is decoded in its turn: decoded, it can take twelve times the memory that is counted.
 * What a closed stream leaves behind is limited by leftovers.ts.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { GossipSub } from '@libp2p/gossipsub'
import { type PeerId, type Stream, StreamMessageEvent } from '@libp2p/interface'
import { varint } from 'multiformats'
import { PAUSED_BYTES_MAX } from '../../../../protocols/frame.ts'
import { untilAborted } from '../../../base/abort.ts'
import { countBuffer } from './buffer-totals.ts'
import { onClosed } from './closed-streams.ts'
import { checkRpc, RPC_FIELDS } from './gossip-fields.ts'
import { Leftovers } from './leftovers.ts'
import { partsOf } from './protobuf.ts'
import { checkInput } from './stream-input.ts'

/** Processing time before yielding to the event loop. */
const TURN_MS_MAX = 10

/** Public in the class, though not in its interface (17.x). */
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
/** Private in libp2p's types, but present in 3.x. */
type Buffered = { readBuffer: { sublist(): StreamMessageEvent['data']; consume(bytes: number): void } }
/** On a topic's validator. The library marks a message as seen before it validates, so refusing a sender only then would suppress honest copies. */
export type SenderCheck = { maySend: (peerId: string, bytes: Uint8Array, backlogBytes: number) => boolean }
/** Resolves when a peer's input may be processed. */
export type PeerTurn = (peer: PeerId, signal: AbortSignal) => Promise<void>

/**
 * Replaces the library's reader, which cannot be stopped within an RPC, and which forgets a connected peer whose stream fails. To be called once, before
 * gossipsub starts.
 */
export function guardIntake(pubsub: GossipSub, rpcBytesMax: number, turn?: PeerTurn): void {
  const insides = pubsub as unknown as Internals
  const turns = new Turns()
  const leftovers = new Leftovers()
  insides.pipePeerReadStream = async (peer, { rawStream: stream, source: rpcs }) => {
    const peerId = peer.toString()
    const input = new Input(stream, rpcBytesMax)
    using leftover = leftovers.watch(stream, () => input.sizeBytes)
    const { signal } = leftover
    const takeTurn = async ({ isInOne }: { isInOne: boolean }) => {
      if ((await turns.take()) || !isInOne) await turn?.(peer, signal)
      signal.throwIfAborted()
    }
    // The library would keep the subscriptions and grafts of a peer that has left forever.
    const handle = async (part: Uint8Array) =>
      void (insides.peers.has(peerId) && (await insides.handleReceivedRpc(peer, decoded(insides, part))))
    try {
      for await (const bytes of input.oneByOne(rpcs)) {
        await takeTurn({ isInOne: false })
        checkRpc(bytes)
        await handle(Buffer.concat([...partsOf(bytes, RPC_FIELDS.subscriptions)]))
        for (const part of partsOf(bytes, RPC_FIELDS.messages)) {
          await takeTurn({ isInOne: true })
          const [message] = decoded(insides, part).messages
          // Topics that we have not joined have no validator, score or size limit. The library's `allowedTopics` would also discard subscriptions, which
          // peers send only once, possibly before we join.
          if (message === undefined || !pubsub.getTopics().includes(message.topic)) continue
          // One RPC may hold thousands of forged signatures.
          if (!insides.acceptFrom(peerId)) break
          const { topic, data = new Uint8Array(0) } = message
          if (insides.topicValidators.get(topic)?.maySend?.(peerId, data, input.sizeBytes) === false) continue
          const receiving = insides.handleReceivedMessage(peer, copyOf(message)).catch(() => undefined)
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
      if (insides.streamsInbound.get(peerId)?.rawStream === stream) insides.streamsInbound.delete(peerId)
    })
    if (!insides.peers.has(peerId)) insides.acceptFromWhitelist.delete(peerId)
  }
}

/** A part above one of the library's limits is ignored: other implementations may have higher ones. */
function decoded(insides: Internals, bytes: Uint8Array): Rpc {
  try {
    return insides.decodeRpc(bytes)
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
  const { readBuffer } = stream as unknown as Buffered
  const dispatch = stream.dispatchEvent.bind(stream)
  stream.dispatchEvent = (event) => {
    if ((event.type === 'close' || event.type === 'remoteCloseWrite') && stream.readBufferLength > 0) {
      const rest = readBuffer.sublist()
      readBuffer.consume(rest.byteLength)
      dispatch(new StreamMessageEvent(rest))
    }
    return dispatch(event)
  }
}

function setPaused(stream: Stream, isPaused: boolean): void {
  try {
    if (isPaused) stream.pause()
    else stream.resume()
  } catch {
    // It closed meanwhile.
  }
}

/** Yields to the event loop once callers of `take` have worked for a while. Work after a pause starts at once, since a turn is slow on a busy machine. */
export class Turns {
  /** When work started in this turn, if it has. */
  #sinceMs: number | undefined
  #next: Promise<void> | undefined

  /** Resolves with whether it had to yield. */
  async take(): Promise<boolean> {
    let hasYielded = false
    while (this.#sinceMs !== undefined && performance.now() - this.#sinceMs > TURN_MS_MAX) {
      await this.#next
      hasYielded = true
    }
    if (this.#sinceMs === undefined) {
      this.#sinceMs = performance.now()
      this.#next = this.#end()
    }
    return hasYielded
  }

  async #end(): Promise<void> {
    await nextTurn()
    this.#sinceMs = undefined
  }
}
