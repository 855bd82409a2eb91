/** Tracks recent requesters per blob and network, so that concurrent leechers can be introduced to each other. In memory and bounded. */
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { ASKERS_MAX } from '../../../../protocols/pieces/exchange.ts'
import { OpenAndClosed } from '../open-and-closed.ts'

/** An active leecher asks again well within this time. */
const ASKED_MS_MAX = 30_000
/** For the open network, and again for closed ones. The least recently requested blob is forgotten first. */
const BLOBS_MAX = 1_000

export class Requesters {
  readonly #byBlob = new OpenAndClosed(() => new Map<string, Map<string, number>>())
  readonly #now: () => number

  constructor(now: () => number = () => performance.now()) {
    this.#now = now
  }

  /** Records a request. @returns the other requesters, most recent first. */
  add(peerId: string, digest: Digest, network: string): string[] {
    const key = `${digest} ${network}`
    const now = this.#now()
    const blobs = this.#byBlob.of(network)
    const all = blobs.get(key) ?? new Map<string, number>()
    blobs.delete(key)
    blobs.set(key, all)
    for (const oldest of blobs.keys()) {
      if (blobs.size <= BLOBS_MAX) break
      blobs.delete(oldest)
    }
    all.delete(peerId)
    const others = [...all].filter(([, askedMs]) => now - askedMs < ASKED_MS_MAX)
    all.clear()
    for (const [other, askedMs] of others.slice(-ASKERS_MAX)) all.set(other, askedMs)
    all.set(peerId, now)
    return others
      .slice(-ASKERS_MAX)
      .map(([other]) => other)
      .reverse()
  }
}
