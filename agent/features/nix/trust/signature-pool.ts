/**
 * Combines the signatures that different peers hold for the same path and contents. Two machines that build a path independently each have only
 * their own, and `require_signatures = 2` needs both.
 *
 * Only valid signatures by trusted keys are kept, so strangers cannot crowd them out. They are judged again at each use, because trust changes.
 */
import { hash } from 'node:crypto'
import { PATHS_MAX, SIGNATURES_MAX } from '../../../../protocols/artifact/artifact.ts'
import type { PublishedPath } from '../closures.ts'
import { fingerprint } from '../formats/signing.ts'
import { isTooLarge, TOO_LARGE } from '../serve/judging-limit.ts'
import type { MemberKey, TrustedKeys, Verdict } from './trust.ts'

/** Room for two of the largest closures. The oldest entries are dropped, and collected again by the next lookup. */
const POOLED_MAX = 2 * PATHS_MAX

export type Trust = Pick<TrustedKeys, 'judge' | 'list' | 'changes'>

export class SignaturePool {
  readonly #trust: Trust
  /** By the hash of network and fingerprint, oldest first. */
  readonly #pooled = new Map<string, readonly string[]>()
  readonly #parent: SignaturePool | undefined

  /** A `parent` learns this pool's signatures, but lends it none. */
  constructor(trust: Trust, parent?: SignaturePool) {
    this.#parent = parent
    this.#trust = trust
  }

  /** Judges a path by its own signatures and those seen earlier in the network, and returns them all. */
  judge(
    entry: PublishedPath,
    network: string,
    members: readonly MemberKey[],
  ): Verdict & { signatures: readonly string[] } {
    if (isTooLarge(entry)) return { ok: false, fault: 'forged', reason: TOO_LARGE, signatures: [] }
    const alone = this.#trust.judge(entry, entry.signatures, members)
    if (alone.ok || alone.counted === undefined) return { ...alone, signatures: entry.signatures }
    this.#parent?.judge(entry, network, members)
    const key = keyOf(entry, network)
    const earlier = this.#pooled.get(key) ?? []
    const signatures = [...new Set([...earlier, ...entry.signatures])]
    const verdict = this.#trust.judge(entry, signatures, members)
    this.#pooled.delete(key)
    this.#pooled.set(
      key,
      verdict.ok
        ? [...new Set([...earlier, ...alone.counted])].slice(-SIGNATURES_MAX)
        : (verdict.counted ?? alone.counted),
    )
    const [oldest = key] = this.#pooled.keys()
    if (this.#pooled.size > POOLED_MAX) this.#pooled.delete(oldest)
    return { ...verdict, signatures }
  }

  /** For a path that was just refused: tells whether it would be accepted now. It judges again only after a change, since every status request asks. */
  watch(entry: PublishedPath, network: string, members: () => readonly MemberKey[]): () => boolean {
    if (isTooLarge(entry)) return () => false
    const key = keyOf(entry, network)
    const inputs = () => {
      const keys = [...this.#trust.list().map((one) => one.key), ...members().map((one) => `${one.member} ${one.text}`)]
      return [this.#trust.changes, ...keys, ...(this.#pooled.get(key) ?? [])].join()
    }
    let last = { isOk: false, inputs: inputs() }
    return () => {
      if (inputs() !== last.inputs) last = { isOk: this.judge(entry, network, members()).ok, inputs: inputs() }
      return last.isOk
    }
  }
}

function keyOf(entry: PublishedPath, network: string): string {
  return hash('sha256', `${network} ${fingerprint(entry)}`)
}
