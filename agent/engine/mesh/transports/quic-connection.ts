/** A libp2p connection over a native QUIC connection in another thread. Data travels only in its streams (quic-muxer.ts). */
import type { Logger, PeerId } from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { AbstractMultiaddrConnection } from '@libp2p/utils'
import { multiaddr } from '@multiformats/multiaddr'
import { peerIdIn } from '../addresses.ts'
import type { NativeStream } from './quic-stream.ts'
import type { QuicThread } from './quic-thread.ts'
import type { QuicStats } from './quic-worker.ts'

type Direction = 'inbound' | 'outbound'
type Init = { thread: QuicThread; number: number; direction: Direction; log: Logger }

/** For calls that fail only if the connection has closed, which has its own event. */
const ignore = () => undefined

export class QuicConnection extends AbstractMultiaddrConnection {
  readonly remotePeer: PeerId
  /** Resolves when `stats` is final. */
  readonly ended: Promise<void>
  /** As of the last refresh. */
  stats: QuicStats
  readonly #thread: QuicThread
  readonly #number: number

  private constructor(init: Init, address: string, stats: QuicStats, closed: Promise<QuicStats | undefined>) {
    super({ remoteAddr: multiaddr(address), direction: init.direction, log: init.log })
    this.remotePeer = peerIdFromString(peerIdIn(this.remoteAddr) ?? '')
    this.stats = stats
    this.#thread = init.thread
    this.#number = init.number
    this.ended = closed.then((last) => {
      this.stats = last ?? this.stats
      this.onTransportClosed()
    })
  }

  /** Takes over a connection that the thread has dialled or accepted, and closes it if the peer's identity is unusable. */
  static async adopt(init: Init): Promise<QuicConnection> {
    const { thread, number } = init
    const described = thread.callLocking('describe', number)
    const closed = thread.call('closed', number).catch(ignore)
    try {
      const { address, stats } = await described
      return new QuicConnection(init, address, stats, closed)
    } catch (error) {
      thread.callLocking('abort', number).catch(ignore)
      throw error
    }
  }

  async refreshStats(): Promise<void> {
    const stats = await this.#thread.callLocking('stats', this.#number).catch(ignore)
    this.stats = stats ?? this.stats
  }

  /** Waits for the peer's next stream, or while its limit for ours is reached. */
  async openStream(direction: Direction): Promise<NativeStream> {
    const [thread, connection] = [this.#thread, this.#number]
    const stream = await thread.call('openStream', connection, direction)
    return {
      id: String(stream),
      read: (bytesMax) => thread.call('read', connection, stream, bytesMax),
      write: (data) => thread.call('write', connection, stream, data),
      finishWrite: () => thread.call('finishWrite', connection, stream),
      reset: () => void thread.call('reset', connection, stream).catch(ignore),
      release: () => void thread.call('release', connection, stream).catch(ignore),
    }
  }

  override sendData(): never {
    throw new Error('a QUIC connection carries data only in streams')
  }

  override sendReset(): void {
    void this.sendClose()
  }

  override async sendClose(): Promise<void> {
    await this.#thread.callLocking('abort', this.#number).catch(ignore)
  }

  override sendPause(): void {
    // Each stream has its own flow control.
  }

  override sendResume(): void {
    // See sendPause.
  }
}
