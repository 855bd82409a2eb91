/**
 * Answers the DHT's requests in their sender's turns. One response can list 60 peers with 32 addresses each, which takes 50 ms to read from the store, and
 * about 1 MB of the heap until it is encoded. So a peer's responses are built one at a time, and only while their streams are open.
 */
import { AsyncLocalStorage } from 'node:async_hooks'
import type { PeerId } from '@libp2p/interface'
import { MessageType } from '@libp2p/kad-dht'
import { SlotsByPeer } from '../../../base/slots.ts'
import { closedSignal } from '../limits/closed-streams.ts'
import type { Handler } from '../limits/finished-streams.ts'
import { SLICE_MS_MAX } from '../limits/held-connection.ts'

export type Rpc = {
  handleMessage(peer: PeerId, message: { type: MessageType }): Promise<unknown>
  /** Calls `this.handleMessage` for each request. */
  onIncomingStream: Handler
}
type Turn = (peer: PeerId, signal?: AbortSignal) => Promise<void>
type Request = { peer: PeerId; startedMs: number; closed: AbortSignal | undefined }

export class DhtTurns {
  readonly #turn: Turn
  /** The library's handlers do not tell the peer store who is asking. */
  readonly #request = new AsyncLocalStorage<Request>()
  /** The number of connections limits the total. Strangers could fill a lower limit. */
  readonly #building = new SlotsByPeer(1, Number.POSITIVE_INFINITY)

  constructor(turn: Turn) {
    this.#turn = turn
  }

  /** Starts each request in a turn of its own. */
  pace(rpc: Rpc): void {
    const { onIncomingStream } = rpc
    rpc.onIncomingStream = (stream, connection) => {
      const closed = closedSignal(stream)
      const handleMessage: Rpc['handleMessage'] = async (peer, message) => {
        const handle = () => rpc.handleMessage(peer, message)
        // An announcement has no response, and its sender may leave at once.
        if (message.type === MessageType.ADD_PROVIDER) return await this.#inTurns(peer, handle)
        const release = await this.#building.take(peer.toString(), closed)
        return await this.#inTurns(peer, handle, closed).finally(release)
      }
      return onIncomingStream.call(Object.create(rpc, { handleMessage: { value: handleMessage } }), stream, connection)
    }
  }

  /** Call before each step. It waits if the step is for a request whose turn is over. */
  async step(): Promise<void> {
    const request = this.#request.getStore()
    if (request === undefined || performance.now() - request.startedMs < SLICE_MS_MAX / 2) return
    await this.#turn(request.peer, request.closed)
    request.startedMs = performance.now()
  }

  async #inTurns(peer: PeerId, handle: () => Promise<unknown>, closed?: AbortSignal): Promise<unknown> {
    await this.#turn(peer, closed)
    const request = { peer, startedMs: performance.now(), closed }
    try {
      return await this.#request.run(request, handle)
    } finally {
      // Other work can inherit this context, and must not end with the stream.
      request.closed = undefined
    }
  }
}
