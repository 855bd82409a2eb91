/**
 * With `upload_rate`, limits what strangers get besides content: records, gossip, the DHT's responses and piece lists. It has its own scheduler,
 * because behind the pieces a member's long download would cut this node off from the open network.
 */
import type { OutputLimit } from '../../mesh/limits/held-output.ts'
import { Uploads, type UploadsInit } from './uploads.ts'

/** Of `upload_rate`, and on top of it. */
const SHARE = 1 / 4
/** Sends the largest response of a sync in half of the time that it may take. */
const RATE_BYTES_MIN = 64 * 1024

export class SideTraffic implements OutputLimit, Disposable {
  readonly #uploads: Uploads
  readonly #isMember: (peerId: string) => boolean
  #isLimited = false

  constructor(init: Required<Pick<UploadsInit, 'rateBytes' | 'isMember' | 'rangeOf'>>) {
    this.#uploads = new Uploads(init)
    this.#isMember = init.isMember
    this.setRate(init.rateBytes)
  }

  /** Takes `upload_rate` in bytes per second; undefined for no limit. */
  setRate(rateBytes: number | undefined): void {
    this.#isLimited = rateBytes !== undefined
    this.#uploads.setRate(rateBytes && Math.max(RATE_BYTES_MIN, rateBytes * SHARE))
  }

  appliesTo(peerId: string): boolean {
    return this.#isLimited && !this.#isMember(peerId)
  }

  async turn(peerId: string, bytes: number, signal: AbortSignal): Promise<void> {
    const end = await this.#uploads.turn(peerId, bytes, signal)
    end()
  }

  [Symbol.dispose](): void {
    this.#uploads[Symbol.dispose]()
  }
}
