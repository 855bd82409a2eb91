/** Answers the DHT's requests in their sender's turns. One response can list 60 peers with 32 addresses each, which takes 50 ms to read from the store. */
import { AsyncLocalStorage } from 'node:async_hooks'
import type { PeerId } from '@libp2p/interface'
import { SLICE_MS_MAX } from '../limits/held-connection.ts'

export type Rpc = { handleMessage(peer: PeerId, message: unknown): Promise<unknown> }

export class DhtTurns {
  readonly #turn: (peer: PeerId) => Promise<void>
  /** The library's handlers do not tell the peer store who is asking. */
  readonly #request = new AsyncLocalStorage<{ peer: PeerId; startedMs: number }>()

  constructor(turn: (peer: PeerId) => Promise<void>) {
    this.#turn = turn
  }

  /** Starts each request in a turn of its own. */
  pace(rpc: Rpc): void {
    const handle = rpc.handleMessage.bind(rpc)
    rpc.handleMessage = async (peer, message) => {
      await this.#turn(peer)
      return await this.#request.run({ peer, startedMs: performance.now() }, handle, peer, message)
    }
  }

  /** Call before each step. It waits if the step is for a request whose turn is over. */
  async step(): Promise<void> {
    const request = this.#request.getStore()
    if (request === undefined || performance.now() - request.startedMs < SLICE_MS_MAX / 2) return
    await this.#turn(request.peer)
    request.startedMs = performance.now()
  }
}
