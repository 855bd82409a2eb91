/**
 * Remembers who named which addresses for a peer, so that dialling them is charged to that source (dial-turns.ts). A source is a stranger's site
 * (addresses.ts), a member, or the LAN. Claims are kept apart: false addresses for an honest peer cost only the source that gave them.
 */
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { withPeer } from '../addresses.ts'

/** Twice the connection manager's candidates, at up to 3 KB each. The source with the most loses its oldest. */
const CLAIMS_MAX = 2_048
/** Sources whose claims are tried in one dial. They are drawn at random, so that neither the first nor the last can hide the rest. */
const SOURCES_MAX = 8
/** Pays for addresses whose source is forgotten, such as those of the peer book. */
const UNKNOWN = 'unknown'

export type Claim = { source: string; addresses: Multiaddr[] }

export class Hearsay {
  /** Addresses by peer and source. */
  readonly #claims = new Map<string, Map<string, string[]>>()
  /** Peers by source, oldest first. */
  readonly #named = new Map<string, Set<string>>()
  #count = 0

  /** Replaces what the source said of this peer before. The addresses must have passed `fromStranger`. */
  note(source: string, peerId: string, addresses: readonly Multiaddr[]): void {
    if (addresses.length === 0) return
    this.#forget(source, peerId)
    const claims = this.#claims.get(peerId) ?? new Map<string, string[]>()
    this.#claims.set(peerId, claims.set(source, addresses.map(String)))
    this.#named.set(source, (this.#named.get(source) ?? new Set<string>()).add(peerId))
    if (++this.#count <= CLAIMS_MAX) return
    const [fullest, [oldest = '']] = this.#named.entries().reduce((a, b) => (b[1].size > a[1].size ? b : a))
    this.#forget(fullest, oldest)
  }

  /** The first source that named the peer. */
  sourceOf(peerId: string): string {
    return this.#claims.get(peerId)?.keys().next().value ?? UNKNOWN
  }

  /** What was said of a peer, and those of `others` that no source answers for. All addresses end in the peer id. */
  claims(peerId: string, others: readonly Multiaddr[]): Claim[] {
    const all = [...(this.#claims.get(peerId) ?? [])]
    const bare = (address: Multiaddr | string) => String(address).replace(`/p2p/${peerId}`, '')
    const claimed = new Set(all.flatMap(([, addresses]) => addresses.map(bare)))
    const unclaimed = [...new Set(others.map(bare))].filter((address) => !claimed.has(address))
    const drawn = all
      .map((claim) => ({ claim, rank: Math.random() }))
      .sort((a, b) => a.rank - b.rank)
      .slice(0, SOURCES_MAX)
      .map(({ claim }) => claim)
    if (unclaimed.length > 0) drawn.push([UNKNOWN, unclaimed])
    return drawn.map(([source, texts]) => ({ source, addresses: texts.map((one) => withPeer(multiaddr(one), peerId)) }))
  }

  #forget(source: string, peerId: string): void {
    const [claims, named] = [this.#claims.get(peerId), this.#named.get(source)]
    if (!claims?.delete(source)) return
    this.#count--
    named?.delete(peerId)
    if (claims.size === 0) this.#claims.delete(peerId)
    if (named?.size === 0) this.#named.delete(source)
  }
}
