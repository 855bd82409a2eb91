/**
 * Back-pressure for gossipsub. By default it processes thousands of messages in one event loop turn while commands and Nix wait. It also stops reading a
 * stream that violates the protocol but leaves it open, so the peer can keep sending gigabytes.
 *
 * Here a peer's stream is paused while its last RPC is processed, which slows fast senders and bounds the queue. Processing yields to the event loop
 * (`Turns`) and then waits for the peer's own turn, in which a stranger's work is charged. A stream that violates the protocol is reset.
 * The peer may open another.
 */
import { setImmediate as nextTurn } from 'node:timers/promises'
import type { GossipSub } from '@libp2p/gossipsub'
import type { PeerId, Stream } from '@libp2p/interface'
import { varint } from 'multiformats'
import { countBuffer } from './buffer-totals.ts'
import { checkRpc } from './gossip-fields.ts'
import { checkInput } from './stream-input.ts'

/** Processing time before yielding to the event loop. */
const TURN_MS_MAX = 10
/** What yamux may let a peer send after the pause: libp2p resets the stream above this. */
const PAUSED_BYTES_MAX = 17 * 1024 * 1024

/** Public in the class, though not in its interface (17.x). */
type Internals = {
  streamsInbound: Map<string, { rawStream: Stream }>
  /** Reads one peer's RPCs until the stream ends. */
  pipePeerReadStream(peerId: PeerId, rpcs: AsyncIterable<Rpc>): Promise<void>
  /** False for a graylisted peer. */
  acceptFrom(peerId: string): boolean
  /** Verifies, validates, caches and forwards one message. */
  handleReceivedMessage(from: PeerId, message: { topic: string }): Promise<void>
  /** Called when a peer's stream is reset or cannot be decoded. */
  handlePeerReadStreamError(): void
}
type Rpc = { subarray(): Uint8Array }
/** Resolves when a peer's input may be processed. */
export type PeerTurn = (peer: PeerId) => Promise<void>

/** To be called once, before it starts. Its options must have `awaitRpcHandler` and `awaitRpcMessageHandler`. */
export function guardIntake(pubsub: GossipSub, rpcBytesMax: number, turn?: PeerTurn): void {
  const insides = pubsub as unknown as Internals
  const read = insides.pipePeerReadStream.bind(pubsub)
  insides.pipePeerReadStream = (peerId, rpcs) => {
    const stream = insides.streamsInbound.get(peerId.toString())?.rawStream
    return read(peerId, stream ? oneByOne(rpcs, stream, rpcBytesMax, () => turn?.(peerId)) : rpcs)
  }
  const receive = insides.handleReceivedMessage.bind(pubsub)
  const turns = new Turns()
  insides.handleReceivedMessage = async (from, message) => {
    // Topics that we have not joined have no validator, score or size limit. The library's `allowedTopics` would also discard subscriptions, which peers
    // send only once, possibly before we join.
    if (!pubsub.getTopics().includes(message.topic)) return
    // One RPC may hold thousands of forged signatures, and the library checks the sender's score only once per RPC.
    if (await turns.take()) await turn?.(from)
    if (insides.acceptFrom(from.toString())) await receive(from, message)
  }
  // The library would forget the peer although it is still connected, which ends gossip in both directions. See gossip-output.ts.
  insides.handlePeerReadStreamError = () => undefined
}

/** Yields one RPC at a time, pausing the stream while it is processed. */
async function* oneByOne(
  rpcs: AsyncIterable<Rpc>,
  stream: Stream,
  rpcBytesMax: number,
  turn: () => Promise<void> | undefined,
): AsyncGenerator<Rpc> {
  stream.maxReadBufferLength = PAUSED_BYTES_MAX
  const turns = new Turns()
  const framed = (length: number) => varint.encodingLength(length) + length
  let queuedBytes = 0
  countBuffer(stream, () => queuedBytes)
  checkInput(stream, (data) => {
    queuedBytes += data.byteLength
  })
  try {
    for await (const rpc of rpcs) {
      setPaused(stream, true)
      if (await turns.take()) await turn()
      const bytes = rpc.subarray()
      checkRpc(bytes)
      yield bytes
      queuedBytes -= framed(bytes.byteLength)
      // Resuming admits a whole window, however small this RPC was, so do it only if the next one may be incomplete.
      if (queuedBytes < framed(rpcBytesMax)) setPaused(stream, false)
    }
  } catch (error) {
    stream.abort(error as Error)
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
