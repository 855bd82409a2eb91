/**
 * Finds paths in the shared Nix stores of peers: selects candidates by their filters and takes the first trusted
 * answer. A path that matches no filter causes no queries.
 */

import { AgentError } from '../../../base/error.ts'
import type { Side } from '../../../engine/content/open-and-closed.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { CpuBudget } from '../../../engine/mesh/limits/cpu-budget.ts'
import type { Provider } from '../serve/path-faults.ts'
import type { Holder } from './filters.ts'
import type { StorePath, StorePaths } from './store-paths.ts'

/** Peers queried in parallel per path: filters have false positives, and peers can be slow. */
const ASKED_AT_ONCE = 2
/** Only the best-ranked holders are tried. */
const HOLDERS_MAX = 64
/** Made-up filters can match every path, so asking strangers gets this share of the CPU time. The search for one that does not exist was measured. */
const STRANGERS = { share: 0.05, dialMs: 25, queryMs: 1 }

type Init = {
  /** An in-memory lookup across the networks of one side. */
  holders: (hashPart: string, side: Side) => readonly Holder[]
  /** As in peer-offers.ts. */
  mayAsk: (holder: Holder) => boolean
  paths: Pick<StorePaths, 'ask' | 'isShunned' | 'isOpening'>
  isConnected: (peerId: string) => boolean
  /** Whether it shares a closed network with this node, or was of use. */
  isKnown: (peerId: string) => boolean
  /** Whether a cache key, `name:base64`, is trusted. */
  isTrusted: (signer: string) => boolean
}

type Judge<T> = (provider: Provider, info: StorePath) => T | undefined

export class StorePeers {
  readonly #init: Init
  readonly #budget = new CpuBudget(STRANGERS.share)

  constructor(init: Init) {
    this.#init = init
  }

  /** Peers that may have the path: members first, then by being known, being connected and claiming a trusted key. Omits peers that failed recently, but not members that were only late. */
  holders(hashPart: string, side: Side): Holder[] {
    const { holders, mayAsk, paths, isConnected, isKnown, isTrusted } = this.#init
    const found = holders(hashPart, side).filter(
      (one) => mayAsk(one) && (!paths.isShunned(one.peerId, one.network) || this.mayAwait(one)),
    )
    if (found.length < 2) return [...found]
    const rank = ({ peerId, network, signer }: Holder) =>
      (network === OPEN_NETWORK_ID ? 8 : 0) +
      (isKnown(peerId) ? 0 : 4) +
      (isConnected(peerId) ? 0 : 2) +
      (isTrusted(signer) ? 0 : 1)
    const ranked = found.map((holder) => ({ holder, rank: rank(holder) })).sort((one, other) => one.rank - other.rank)
    return ranked.map(({ holder }) => holder).slice(0, HOLDERS_MAX)
  }

  /** Whether the holder is a connected member that has not let a long wait fail recently. */
  mayAwait({ peerId, network }: Holder): boolean {
    const { isConnected, paths } = this.#init
    return network !== OPEN_NETWORK_ID && isConnected(peerId) && !paths.isShunned(peerId, network, true)
  }

  /** Waits long for one holder. Undefined if it fails, or `judge` does not accept its answer. */
  async askPatiently<T>(
    { peerId, network, signer }: Holder,
    hashPart: string,
    judge: Judge<T>,
    signal: AbortSignal,
  ): Promise<T | undefined> {
    const info = await this.#init.paths.ask(peerId, network, hashPart, signal, true).catch(() => undefined)
    return info && judge({ peerId, network, signer, about: 'store' }, info)
  }

  /**
   * The first prompt answer of these holders that `judge` accepts. `onAnswer` is called for each that answers at all.
   * @throws {AgentError} `not-found` if there is none before the signal fires
   */
  async find<T>(
    holders: readonly Holder[],
    hashPart: string,
    judge: Judge<T>,
    signal: AbortSignal,
    onAnswer?: (holder: Holder) => void,
  ): Promise<T> {
    const waiting = holders.filter(({ peerId, network }) => !this.#init.paths.isShunned(peerId, network))
    let freeQueries = ASKED_AT_ONCE
    const isAffordable = ({ peerId, network }: Holder) => {
      const { isKnown, isConnected, paths } = this.#init
      if (network !== OPEN_NETWORK_ID || isKnown(peerId)) return true
      const needsDial = !isConnected(peerId) && !paths.isOpening(peerId, network)
      if (!needsDial && freeQueries-- > 0) return true
      if (this.#budget.waitMs > 0) return false
      this.#budget.charge(needsDial ? STRANGERS.dialMs : STRANGERS.queryMs)
      return true
    }
    const askOn = async (): Promise<T> => {
      for (let next = waiting.shift(); next !== undefined && !signal.aborted; next = waiting.shift()) {
        if (!isAffordable(next)) continue
        const { peerId, network, signer } = next
        const info = await this.#init.paths.ask(peerId, network, hashPart, signal).catch(() => null)
        if (info === null) continue
        onAnswer?.(next)
        const made = info && judge({ peerId, network, signer, about: 'store' }, info)
        if (made !== undefined) return made
      }
      throw new AgentError('not-found', 'not in any store')
    }
    return await Promise.any(Array.from({ length: ASKED_AT_ONCE }, askOn))
  }
}
