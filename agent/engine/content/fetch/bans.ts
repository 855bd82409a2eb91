/** Peers that lied about a blob, and are not asked for it for a while. */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import type { Fault } from '../content.ts'
import { OpenAndClosed } from '../open-and-closed.ts'

/** A peer that repaired its disk is worth asking again. */
const BAN_MS = 10 * 60_000
/** For the open network, and again for closed ones. */
const BANS_MAX = 10_000

export class Bans {
  /** By `peerId digest`. */
  readonly #bans = new OpenAndClosed(() => new Map<string, { reason: string; untilMs: number }>())
  readonly #now: () => number

  constructor(now = Date.now) {
    this.#now = now
  }

  add({ peerId, digest, reason }: Fault, network: string): void {
    const bans = this.#bans.of(network)
    bans.set(`${peerId} ${digest}`, { reason, untilMs: this.#now() + BAN_MS })
    for (const key of bans.keys()) {
      if (bans.size <= BANS_MAX) break
      bans.delete(key)
    }
  }

  /** A ban applies in every network, wherever the peer lied. */
  reasonFor(peerId: string, digest: Digest): string | undefined {
    const key = `${peerId} ${digest}`
    for (const bans of this.#bans.both) {
      const ban = bans.get(key)
      if (ban && ban.untilMs > this.#now()) return ban.reason
      bans.delete(key)
    }
    return undefined
  }
}
