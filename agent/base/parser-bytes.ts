/** What the parser of a tunnel or socket keeps of unfinished messages. One user can open thousands, so services/tunnels/flows.ts and socket-buffers.ts count it. */
import type { Duplex } from 'node:stream'

const counters = new WeakMap<Duplex, () => number>()

export function countParserBytes(stream: Duplex, count: () => number): void {
  counters.set(stream, count)
}

export function parserBytesOf(stream: Duplex): number {
  return counters.get(stream)?.() ?? 0
}
