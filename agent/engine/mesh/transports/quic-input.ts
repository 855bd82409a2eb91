/**
 * Estimates how much of a QUIC connection's input the native code still holds. It does not tell, and data behind a gap never becomes readable, so this
 * assumes that it holds all that arrived and was not read.
 *
 * That includes the packets' own overhead, about 3% of the traffic, which its counters do not separate from data. An idle connection adds nothing, and
 * the muxer caps the estimate at the windows of the open streams.
 *
 * Only strangers are judged by it: the overhead would in time close a member's connection with many busy tunnels.
 */
import type { QuicStats } from './quic-worker.ts'

/** What the native code keeps for a frame besides its data, which may be one byte. */
const FRAME_BYTES = 128

type InputStats = Pick<QuicStats, 'udpRxDatagrams' | 'udpRxBytes' | 'frameRxStream'>

export class QuicInput {
  #last: InputStats = { udpRxDatagrams: 0, udpRxBytes: 0, frameRxStream: 0 }
  #arrivedBytes = 0
  #readBytes = 0

  /** As of the last update. */
  get unreadBytes(): number {
    return Math.max(0, this.#arrivedBytes - this.#readBytes)
  }

  read(sizeBytes: number): void {
    this.#readBytes += sizeBytes
  }

  /**
   * Takes the connection's counters. Returns how many stream frames have arrived since the last update beyond one per datagram, or undefined if there were
   * none at all. An honest peer shares a datagram among frames only if they belong to different streams.
   */
  update(now: InputStats): number | undefined {
    const last = this.#last
    this.#last = now
    const frames = now.frameRxStream - last.frameRxStream
    if (frames === 0) return undefined
    const packedFrames = Math.max(0, frames - (now.udpRxDatagrams - last.udpRxDatagrams))
    this.#arrivedBytes += now.udpRxBytes - last.udpRxBytes + packedFrames * FRAME_BYTES
    return packedFrames
  }
}
