/**
 * Indexes a network's statements for comparison: ids in 256 buckets, each with a digest (protocols/membership/spec.md, "Statements").
 */
import { createHash } from 'node:crypto'
import { hexOf } from '../../../protocols/hex.ts'
import {
  IDS_PAGE_MAX,
  STATEMENT_BUCKETS,
  STATEMENT_DIGEST_BYTES,
  type Stated,
} from '../../../protocols/membership/exchange.ts'

/** A statement with its id. */
export type Held = Stated & { id: Uint8Array }

export class StatementIndex {
  /** By id. */
  readonly #all = new Map<string, Stated>()
  /** Hashes of the encoded statements, to avoid verifying duplicates. */
  readonly #hashes = new Set<string>()
  /** The ids in each bucket, sorted lazily. */
  readonly #buckets: Uint8Array[][] = Array.from({ length: STATEMENT_BUCKETS }, () => [])
  /** Set only for sorted buckets. */
  readonly #digests: (Uint8Array | undefined)[] = []

  /** Adds statements, or new copies of known ones. */
  update(statements: Iterable<Held>): void {
    for (const { id, kind, bytes } of statements) {
      const name = hexOf(id)
      const bucket = id[0] ?? 0
      const known = this.#all.get(name)
      if (known === undefined) this.#buckets[bucket]?.push(id)
      else this.#hashes.delete(hashOf(known.bytes))
      this.#all.set(name, { kind, bytes })
      this.#hashes.add(hashOf(bytes))
      this.#digests[bucket] = undefined
    }
  }

  has(id: Uint8Array): boolean {
    return this.#all.has(hexOf(id))
  }

  /** Whether exactly these bytes are here. */
  holds(bytes: Uint8Array): boolean {
    return this.#hashes.has(hashOf(bytes))
  }

  get(id: Uint8Array): Stated | undefined {
    return this.#all.get(hexOf(id))
  }

  /** The digests of all buckets, concatenated. */
  digests(): Uint8Array {
    return Buffer.concat(this.#buckets.map((_, bucket) => this.#digestOf(bucket)))
  }

  /** The first IDS_PAGE_MAX ids above `after` in the given buckets, which must be in ascending order. */
  ids(buckets: Uint8Array, after: Uint8Array | undefined): Uint8Array[] {
    const found: Uint8Array[] = []
    for (const bucket of buckets) {
      if (after !== undefined && bucket < (after[0] ?? 0)) continue
      for (const id of this.#ordered(bucket)) {
        if (after !== undefined && Buffer.compare(id, after) <= 0) continue
        if (found.length >= IDS_PAGE_MAX) return found
        found.push(id)
      }
    }
    return found
  }

  #ordered(bucket: number): readonly Uint8Array[] {
    this.#digestOf(bucket)
    return this.#buckets[bucket] ?? []
  }

  #digestOf(bucket: number): Uint8Array {
    const known = this.#digests[bucket]
    if (known !== undefined) return known
    const hash = createHash('sha256')
    for (const id of this.#buckets[bucket]?.sort((a, b) => Buffer.compare(a, b)) ?? []) hash.update(id)
    const digest = hash.digest().subarray(0, STATEMENT_DIGEST_BYTES)
    this.#digests[bucket] = digest
    return digest
  }
}

function hashOf(bytes: Uint8Array): string {
  return createHash('sha256').update(bytes).digest('base64')
}
