/** What a tunnel's parser keeps of an unfinished message. It is little for one tunnel, but one user can open thousands, so flows.ts counts it. */
import type { Duplex } from 'node:stream'

const counters = new WeakMap<Duplex, () => number>()

export function countParserBytes(tunnel: Duplex, count: () => number): void {
  counters.set(tunnel, count)
}

export function parserBytesOf(tunnel: Duplex): number {
  return counters.get(tunnel)?.() ?? 0
}
