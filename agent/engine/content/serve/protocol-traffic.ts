/**
 * With `upload_rate`, limits what strangers get besides content: records, gossip, the DHT's responses and piece lists.
 * It has its own scheduler, because behind the pieces a member's long download would cut this node off from the open
 * network.
 */
import { TokenBucket } from '../../../base/token-bucket.ts'
import { type OutputLimit, TURN_BYTES_MAX } from '../../mesh/limits/output-limit.ts'
import { Uploads, type UploadsInit } from './uploads.ts'

/** Of `upload_rate`, and on top of it. */
const SHARE = 1 / 4
/** Sends the largest response of a sync in half of the time that it may take. */
const RATE_BYTES_MIN = 64 * 1024
/**
 * Of that rate, for passing on others' gossip. The rest is dropped, or this node's own records would queue behind it.
 */
const RELAYED_SHARE = 1 / 4
/** At the lowest rate, this saves up for the largest record. */
const RELAYED_BURST_MS = 5_000

export class ProtocolTraffic implements OutputLimit, Disposable {
  readonly #uploads: Uploads
  readonly #isMember: (peerId: string) => boolean
  #rateBytes: number | undefined
  /** A token is a millisecond of the rate for relayed gossip. */
  readonly #relayed = new TokenBucket({ burst: RELAYED_BURST_MS, everyMs: 1 })

  constructor(init: Required<Pick<UploadsInit, 'rateBytes' | 'isMember' | 'hostOf'>>) {
    this.#uploads = new Uploads(init)
    this.#isMember = init.isMember
    this.setRate(init.rateBytes)
  }

  /** Takes `upload_rate` in bytes per second; undefined for no limit. */
  setRate(rateBytes: number | undefined): void {
    this.#rateBytes = rateBytes && Math.max(RATE_BYTES_MIN, rateBytes * SHARE)
    this.#uploads.setRate(this.#rateBytes)
  }

  appliesTo(peerId: string): boolean {
    return this.#rateBytes !== undefined && !this.#isMember(peerId)
  }

  async turn(peerId: string, bytes: number, signal: AbortSignal): Promise<void> {
    for (let left = bytes; left > 0; left -= TURN_BYTES_MAX) {
      const end = await this.#uploads.turn(peerId, Math.min(left, TURN_BYTES_MAX), signal)
      end()
    }
  }

  mayRelay(bytes: number): boolean {
    if (this.#rateBytes === undefined) return true
    const costMs = (bytes * 1_000) / (this.#rateBytes * RELAYED_SHARE)
    if (costMs > this.#relayed.tokens()) return false
    this.#relayed.take(costMs)
    return true
  }

  [Symbol.dispose](): void {
    this.#uploads[Symbol.dispose]()
  }
}
