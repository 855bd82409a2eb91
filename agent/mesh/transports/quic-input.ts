/**
 * Estimates how much of a QUIC connection's input the native code still holds. It does not tell, and data behind a gap never becomes readable, so this
 * assumes that it holds all that arrived and was not read.
 *
 * That includes the packets' own overhead, about 3% of the traffic, which its counters do not separate from data. An idle connection adds nothing, and
 * the muxer caps the estimate at the windows of the open streams.
 */

/** What the native code keeps for a frame besides its data, which may be one byte. */
const FRAME_BYTES = 128
/**
 * Stream frames beyond one per datagram, between two updates. Reassembling this many can take 70 ms. An honest peer shares a datagram among frames only
 * if they belong to different streams.
 */
export const PACKED_FRAMES_MAX = 10_000

export type InputStats = Record<'udpRxDatagrams' | 'udpRxBytes' | 'frameRxStream', number | bigint>

export class QuicInput {
  #last = { datagrams: 0, bytes: 0, frames: 0 }
  #arrivedBytes = 0
  #readBytes = 0

  /** As of the last update. */
  get unreadBytes(): number {
    return Math.max(0, this.#arrivedBytes - this.#readBytes)
  }

  read(sizeBytes: number): void {
    this.#readBytes += sizeBytes
  }

  /** Takes the connection's counters, and tells what has arrived since the last update. */
  update(stats: InputStats): 'no-data' | 'data' | 'fragments' {
    const last = this.#last
    const now = {
      datagrams: Number(stats.udpRxDatagrams),
      bytes: Number(stats.udpRxBytes),
      frames: Number(stats.frameRxStream),
    }
    this.#last = now
    if (now.frames === last.frames) return 'no-data'
    const packedFrames = Math.max(0, now.frames - last.frames - (now.datagrams - last.datagrams))
    this.#arrivedBytes += now.bytes - last.bytes + packedFrames * FRAME_BYTES
    return packedFrames > PACKED_FRAMES_MAX ? 'fragments' : 'data'
  }
}
