/**
 * Tracks which peer advertised which piece list for a blob, and which lists proved false. Size and root identify a
 * list.
 *
 * A seeder vouches for its list. A leecher only relays one: it is not blamed for a false list, and a list with a
 * voucher takes precedence. The signer of a false list is blamed even if others relayed it.
 */
import { hexOf } from '../../../../protocols/hex.ts'
import type { PieceList } from '../content.ts'
import type { SignedList } from './statements.ts'

/** Signed lists kept per blob. There is one per signer, and a relaying peer could invent keys. */
const SIGNED_MAX = 64

/** Peers that advertised a false list, with the signed proofs. */
export type Liars = { peerIds: string[]; proofs: SignedList[] }

export class Claims {
  readonly #vouchers = new Map<string, Set<string>>()
  readonly #signed = new Map<string, Map<string, SignedList>>()
  readonly #false = new Set<string>()
  /** By peer: the list that it stated last, and how often it has stated another one. */
  readonly #latest = new Map<string, { key: string; changes: number }>()

  /** Records a peer's list; `isRelayed` if it does not vouch for it. `signed` may come from the peer's own source. */
  add(list: PieceList, peerId: string, isRelayed: boolean, signed?: SignedList): void {
    const key = keyOf(list)
    const latest = this.#latest.get(peerId) ?? { key, changes: 0 }
    this.#latest.set(peerId, { key, changes: latest.changes + Number(latest.key !== key) })
    if (signed && [...this.#signed.values()].reduce((sum, { size }) => sum + size, 0) < SIGNED_MAX)
      this.#signed.set(key, (this.#signed.get(key) ?? new Map<string, SignedList>()).set(signed.peerId, signed))
    if (isRelayed) return
    this.#vouchers.set(key, (this.#vouchers.get(key) ?? new Set()).add(peerId))
  }

  isFalse(list: PieceList): boolean {
    return this.#false.has(keyOf(list))
  }

  /** Whether the peer has vouched for a different list. */
  contradicts(list: PieceList, peerId: string): boolean {
    return this.#vouchers.entries().some(([key, vouchers]) => key !== keyOf(list) && vouchers.has(peerId))
  }

  /** How often the peer has changed its list. */
  changesOf(peerId: string): number {
    return this.#latest.get(peerId)?.changes ?? 0
  }

  vouchersOf(list: PieceList): string[] {
    return [...(this.#vouchers.get(keyOf(list)) ?? [])]
  }

  /** The list is false. @returns those who vouched for it or signed it. */
  refute(list: PieceList): Liars {
    const key = keyOf(list)
    this.#false.add(key)
    const liars = this.#liars([key])
    this.#vouchers.delete(key)
    this.#signed.delete(key)
    return liars
  }

  /** The list is true. @returns those who vouched for another one, or signed it. */
  confirm(list: PieceList): Liars {
    const key = keyOf(list)
    return this.#liars([...this.#vouchers.keys(), ...this.#signed.keys()].filter((other) => other !== key))
  }

  #liars(keys: readonly string[]): Liars {
    const proofs = [...new Set(keys)].flatMap((key) => [...(this.#signed.get(key)?.values() ?? [])])
    const vouchers = keys.flatMap((key) => [...(this.#vouchers.get(key) ?? [])])
    return { peerIds: [...new Set([...vouchers, ...proofs.map(({ peerId }) => peerId)])], proofs }
  }
}

function keyOf({ sizeBytes, root }: PieceList): string {
  return `${sizeBytes} ${hexOf(root)}`
}
