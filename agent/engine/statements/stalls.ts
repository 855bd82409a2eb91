/**
 * Cuts a member's connection when an exchange of statements has failed, and no comparison makes up for it in time. Whoever is on the path, such as a
 * relay, could otherwise hold it open and withhold a revocation. The kind of failure does not matter: a delay here is a reset at the other end.
 */

/** Long enough for four retries. */
const GRACE_MS_MIN = 25_000
/** Each cut that did not help doubles the time, since the member itself may be the cause, and a cut ends its tunnels. */
const GRACE_MS_MAX = 10 * 60_000
/** Members whose cuts are remembered. */
const CUT_MAX = 1_024

/** Returns false if it spares the connection for now. */
export type Cut = (peerId: string) => boolean

export class Stalls {
  readonly #cut: Cut
  /** By peer id. Each failure makes a new entry. */
  readonly #failing = new Map<string, { timer: NodeJS.Timeout }>()
  readonly #graceMs = new Map<string, number>()

  constructor(cut: Cut) {
    this.#cut = cut
  }

  has(peerId: string): boolean {
    return this.#failing.has(peerId)
  }

  failed(peerId: string): void {
    const graceMs = this.#graceMs.get(peerId) ?? GRACE_MS_MIN
    const cut = () => {
      if (!this.#cut(peerId)) return void this.#failing.get(peerId)?.timer.refresh()
      if (this.#graceMs.size >= CUT_MAX) this.#graceMs.clear()
      this.#graceMs.set(peerId, Math.min(2 * graceMs, GRACE_MS_MAX))
      this.forget(peerId)
    }
    this.#failing.set(peerId, { timer: this.#failing.get(peerId)?.timer ?? setTimeout(cut, graceMs).unref() })
  }

  /** Call when a comparison begins, and call the result if it succeeds. It does not make up for a failure in between. */
  comparing(peerId: string): () => void {
    const before = this.#failing.get(peerId)
    return () => {
      if (this.#failing.get(peerId) !== before) return
      this.forget(peerId)
      this.#graceMs.delete(peerId)
    }
  }

  /** Call when the member disconnects. */
  forget(peerId: string): void {
    clearTimeout(this.#failing.get(peerId)?.timer)
    this.#failing.delete(peerId)
  }
}
