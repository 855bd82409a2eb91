/**
 * Members' Nix signing keys that the policy lets this node trust: those that a member announces, or lists in its publications or shared store, as long as it has
 * the grant `content:sign` towards this node. Trust ends when the member is revoked, leaves or loses the grant.
 *
 * Known gap: keys are announced without proof, so a signer can vouch for another's key, and count twice if it also
 * holds one of `trusted_keys`.
 */

import { hexOf } from '../../../../protocols/hex.ts'
import type { Network } from '../../../engine/networks/network.ts'
import type { RunningNetworks } from '../../../engine/networks/running-networks.ts'
import { type PublicKey, parsePublicKey } from '../formats/signing.ts'
import type { MemberKey } from './trust.ts'

/** Cache lifetime: keys are looked up for every path of a closure, while members and policies rarely change. */
const FRESH_MS = 1_000
/** An agent has one cache key; a few more allow for rotation. */
const KEYS_PER_MEMBER_MAX = 4
/** Size of the cache of parsed keys. */
const PARSED_MAX = 10_000

/** The keys that each publisher names in a network. */
type NamedKeys = (network: Network) => Iterable<{ publisher: Uint8Array; signers: readonly string[] }>

export class MemberSigners {
  readonly #networks: Pick<RunningNetworks, 'getClosed'>
  readonly #named: NamedKeys
  readonly #now: () => number
  readonly #fresh = new Map<string, { keys: readonly MemberKey[]; sinceMs: number }>()
  /** Keyed by text; undefined for an invalid key. */
  readonly #parsed = new Map<string, PublicKey | undefined>()

  constructor(
    networks: Pick<RunningNetworks, 'getClosed'>,
    named: NamedKeys,
    now: () => number = () => performance.now(),
  ) {
    this.#networks = networks
    this.#named = named
    this.#now = now
  }

  /** The trusted keys for a network id. None in the open network, which has no policy. */
  in(network: string): readonly MemberKey[] {
    const known = this.#fresh.get(network)
    if (known && this.#now() - known.sinceMs < FRESH_MS) return known.keys
    const keys = this.#keysIn(network)
    this.#fresh.set(network, { keys, sinceMs: this.#now() })
    return keys
  }

  /** Call after a change that must apply at once. */
  refresh(): void {
    this.#fresh.clear()
  }

  #keysIn(network: string): MemberKey[] {
    const running = this.#networks.getClosed(network)
    if (running === undefined) return []
    const keys = new Map<string, MemberKey>()
    for (const { publisher, signers } of this.#named(running)) {
      if (!running.allows(publisher, 'content:sign') || running.members.of(publisher)?.hasLeft) continue
      for (const text of signers.slice(0, KEYS_PER_MEMBER_MAX)) {
        const key = this.#parse(text)
        if (key) keys.set(`${hexOf(publisher)} ${key.text}`, { ...key, member: hexOf(publisher) })
      }
    }
    return [...keys.values()]
  }

  /** A member may announce an invalid key. */
  #parse(text: string): PublicKey | undefined {
    if (this.#parsed.has(text)) return this.#parsed.get(text)
    if (this.#parsed.size >= PARSED_MAX) this.#parsed.clear()
    const key = parsed(text)
    this.#parsed.set(text, key)
    return key
  }
}

function parsed(text: string): PublicKey | undefined {
  try {
    return parsePublicKey(text)
  } catch {
    return undefined
  }
}
