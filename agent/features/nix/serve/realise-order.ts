/**
 * Predicts the order in which Nix will request NARs: dependencies first, then by name, as Nix orders its goals
 * (PathSubstitutionGoal::key in libstore). The order is only an estimate until all narinfos have been requested.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { firstIndex } from '../../../../protocols/first-index.ts'
import { bytesOfPaths } from '../formats/narinfo.ts'
import type { SignedFacts } from '../formats/signing.ts'

/** Queue limit; the oldest entries are dropped. */
const WAITING_MAX = 10_000
/** The same for the memory of their references. */
const REFERENCE_BYTES_MAX = 32 * 1024 * 1024
/** References examined per path. The scan repeats whenever one of them arrives; beyond the limit, the order is approximate. */
const LOOKED_AT_MAX = 256
/** `/nix/store/`, the hash part and a dash; a store elsewhere has the same names in the same order. */
const NAME_AT = 44

export type WantedNar = Pick<SignedFacts, 'path' | 'narHash' | 'narSize' | 'references'>
/** Small NARs are fetched in parallel with large ones. */
export type Kind = 'small' | 'large'
type Waiting = {
  readonly nar: WantedNar
  readonly key: string
  readonly kind: Kind
  /** The dependency that is known to block this path. */
  before: string | undefined
}

export class RealiseOrder {
  readonly #all = new Map<Digest, Waiting>()
  readonly #byPath = new Map<string, Waiting>()
  /** Entries with no known blocker, sorted so that the next one is last. */
  readonly #ready: Record<Kind, Waiting[]> = { small: [], large: [] }
  /** Path -> the entries that it blocks. */
  readonly #behind = new Map<string, Set<Waiting>>()
  #bytes = 0
  #referenceBytes = 0

  /** Total size of the queued NARs. */
  get bytes(): number {
    return this.#bytes
  }

  /** An already queued NAR keeps its position. Each kind has its own order, but dependencies can cross kinds. */
  add(kind: Kind, { path, narHash, narSize, references }: WantedNar): void {
    if (this.#all.has(narHash)) return
    const nar = { path, narHash, narSize, references: references.slice(0, LOOKED_AT_MAX) }
    const waiting = { nar, key: keyOf(nar), kind, before: undefined }
    this.#all.set(nar.narHash, waiting)
    this.#byPath.set(nar.path, waiting)
    this.#bytes += nar.narSize
    this.#referenceBytes += bytesOfPaths(nar.references)
    this.#insert(waiting)
    for (const oldest of this.#all.keys()) {
      if (this.#all.size <= WAITING_MAX && this.#referenceBytes <= REFERENCE_BYTES_MAX) break
      this.delete(oldest)
    }
  }

  /** Dequeues a NAR and unblocks its dependents. */
  delete(digest: Digest): void {
    const waiting = this.#all.get(digest)
    if (waiting === undefined) return
    const { nar, key, kind, before } = waiting
    this.#all.delete(digest)
    this.#bytes -= nar.narSize
    this.#referenceBytes -= bytesOfPaths(nar.references)
    if (this.#byPath.get(nar.path) === waiting) this.#byPath.delete(nar.path)
    if (before !== undefined) this.#behind.get(before)?.delete(waiting)
    else this.#ready[kind].splice(placeOf(this.#ready[kind], key), 1)
    const behind = this.#behind.get(nar.path)
    this.#behind.delete(nar.path)
    for (const one of behind ?? []) this.#insert(one)
  }

  first(kind: Kind): WantedNar | undefined {
    const ready = this.#ready[kind]
    for (let first = ready.at(-1); first !== undefined; first = ready.at(-1)) {
      const { nar } = first
      const before = nar.references.find((path) => path !== nar.path && this.#byPath.has(path))
      if (before === undefined) return nar
      ready.pop()
      first.before = before
      const behind = this.#behind.get(before) ?? new Set()
      this.#behind.set(before, behind.add(first))
    }
    return undefined
  }

  #insert(waiting: Waiting): void {
    waiting.before = undefined
    const ready = this.#ready[waiting.kind]
    ready.splice(placeOf(ready, waiting.key), 0, waiting)
  }
}

/** Nix's sort key plus the NAR hash, because peers may offer several NARs for one path. */
function keyOf({ path, narHash }: WantedNar): string {
  return `${path.slice(NAME_AT)}$${path}$${narHash}`
}

/** Where the key is, or would be. */
function placeOf(ready: readonly Waiting[], key: string): number {
  return firstIndex(ready, (one) => one.key <= key)
}
