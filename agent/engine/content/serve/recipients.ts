/** Who is fetching from this node: one upload for each peer and network, until the peer has asked for nothing for a while. */
import { randomBytes } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { ENDED_MAX } from '../downloads.ts'
import { Meter } from '../meter.ts'
import { OpenAndClosed } from '../open-and-closed.ts'

/** For the open network and again for closed ones. Further peers are served without being listed. */
const OPEN_MAX = 32
/** Longer than a peer waits for its turn under a rate limit. */
const GAP_MS_MAX = 10_000

/** `digest` is the blob that was sent last. Times are on the monotonic clock. */
export type Upload = {
  readonly id: string
  readonly peerId: string
  readonly network: string
  readonly startedMs: number
  readonly meter: Meter
  digest: Digest
  activeMs: number
  isOver: boolean
}

export class Recipients {
  readonly #open = new OpenAndClosed(() => new Map<string, Upload>())
  readonly #ended = new OpenAndClosed((): Upload[] => [])
  readonly #now: () => number

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  list(): Upload[] {
    this.#sweep(this.#now())
    return [...this.#open.both.flatMap((side) => [...side.values()]), ...this.#ended.both.flat()]
  }

  sent({ peerId, network, digest }: Pick<Upload, 'peerId' | 'network' | 'digest'>, bytes: number): void {
    const nowMs = this.#now()
    const open = this.#open.of(network)
    const key = peerId + network
    let upload = open.get(key)
    if (upload === undefined || nowMs - upload.activeMs > GAP_MS_MAX) {
      this.#sweep(nowMs)
      if (open.size >= OPEN_MAX) return
      const id = randomBytes(3).toString('hex')
      upload = { id, peerId, network, digest, startedMs: nowMs, activeMs: nowMs, meter: new Meter(), isOver: false }
      open.set(key, upload)
    }
    upload.digest = digest
    upload.activeMs = nowMs
    upload.meter.add(bytes, nowMs)
  }

  #sweep(nowMs: number): void {
    for (const open of this.#open.both) {
      for (const [key, upload] of open) {
        if (nowMs - upload.activeMs <= GAP_MS_MAX) continue
        open.delete(key)
        upload.isOver = true
        const ended = this.#ended.of(upload.network)
        if (ended.push(upload) > ENDED_MAX) ended.shift()
      }
    }
  }
}
