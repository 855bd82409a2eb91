/** Peers that have recently held up a blob, and are asked after the others for the next ones. The open network has its own tables. */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { OpenAndClosed } from '../open-and-closed.ts'

/** A peer that timed out, was unreachable or slow to fail, or was of no use in the open network, is asked last for this long, unless it responds in the meantime. */
const SILENT_MS = 60_000
/** A stranger that was slow or lied goes after the others for this long, whatever it does meanwhile. */
const SLOW_MS = 10 * 60_000
/** A peer is slow if it takes longer than this share of `hasteMs`, plus a second for each mebibyte that it delivers. */
const SLOW_SHARE = 0.25
const SLOW_MS_PER_BYTE = 1_000 / 2 ** 20
const PEERS_MAX = 10_000

export class Laggards {
  /** When each peer's last timeout is forgotten, and its last one with a large blob. */
  readonly #silent = new OpenAndClosed(() => new BoundedMap<string, { any: number; large: number }>(PEERS_MAX))
  readonly #slowMs = new BoundedMap<string, number>(PEERS_MAX)
  readonly #now: () => number

  constructor(now = Date.now) {
    this.#now = now
  }

  isSilent(peerId: string, network: string, blobs: 'any' | 'large'): boolean {
    return (this.#silent.of(network).get(peerId)?.[blobs] ?? 0) > this.#now()
  }

  noteSilence(peerId: string, network: string, isLarge: boolean): void {
    const silent = this.#silent.of(network)
    const untilMs = this.#now() + SILENT_MS
    silent.set(peerId, { any: untilMs, large: isLarge ? untilMs : (silent.get(peerId)?.large ?? 0) })
  }

  noteAnswer(peerId: string, network: string): void {
    this.#silent.of(network).delete(peerId)
  }

  /** When the stranger was last slow; undefined unless that was recently. */
  slowMs(peerId: string): number | undefined {
    const atMs = this.#slowMs.get(peerId)
    return atMs !== undefined && this.#now() - atMs < SLOW_MS ? atMs : undefined
  }

  /** Call when a request that began at `sinceMs`, from performance.now(), has ended in any way: a stranger can choose how it fails. */
  judge(peerId: string, sinceMs: number, gaveBytes: number, hasteMs: number): void {
    if (isSlow(sinceMs, gaveBytes, hasteMs)) this.noteSlow(peerId)
  }

  noteSlow(peerId: string): void {
    this.#slowMs.set(peerId, this.#now())
  }
}

/** Judges a request that began at `sinceMs`, from performance.now(), and has just ended. */
export function isSlow(sinceMs: number, gaveBytes: number, hasteMs: number): boolean {
  return performance.now() - sinceMs > hasteMs * SLOW_SHARE + gaveBytes * SLOW_MS_PER_BYTE
}
