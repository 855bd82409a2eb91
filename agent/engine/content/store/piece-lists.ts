/**
 * A bounded cache of piece lists in the state database. A list is computed while its blob is written or fetched, or on
 * a peer's first request. Reading also verifies the digest, so a list never describes corrupt data.
 */

import { setImmediate as nextTurn } from 'node:timers/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { fromHex } from '../../../../protocols/hex.ts'
import {
  HASH_BYTES,
  merkleRoot,
  merkleRootInTurns,
  PIECE_BYTES,
  PieceHasher,
} from '../../../../protocols/pieces/tree.ts'
import { AgentError } from '../../../base/error.ts'
import { Slots } from '../../../base/slots.ts'
import { type Database, migrate } from '../../state/database.ts'
import type { BlobSource, PieceList } from '../content.ts'
import { OpenAndClosed } from '../open-and-closed.ts'

/** Lists take 1/8192 of what they describe: this is for 512 GiB of blobs. */
const LISTS_BYTES_MAX = 64 * 1024 * 1024
/** Concurrent list computations, limited so that they do not starve transfers. The open network has as many again. */
const READING_MAX = 2
/** The root of a longer list takes over 0.3 ms, and is remembered for as many as can be stored. */
const SHORT_LIST_BYTES = 4 * 1024

export type Pieces = Omit<PieceList, 'root'>

const SCHEMA = [
  `
  CREATE TABLE piece_lists (
    digest TEXT PRIMARY KEY, size_bytes INTEGER NOT NULL, list_bytes INTEGER NOT NULL, hashes BLOB NOT NULL
  ) STRICT;
  `,
  // Earlier versions could be made to store a false list.
  'DELETE FROM piece_lists',
]

export class PieceLists {
  readonly #sql
  /** A stranger's read waits for its turns, so members do not share it. */
  readonly #reading = new OpenAndClosed(() => new Map<Digest, Promise<Pieces>>())
  readonly #roots = new BoundedMap<Digest, Promise<Uint8Array>>(LISTS_BYTES_MAX / SHORT_LIST_BYTES)
  readonly #slots = new OpenAndClosed(() => new Slots(READING_MAX))
  readonly #bytesMax: number
  #bytes: number

  constructor(db: Database, bytesMax = LISTS_BYTES_MAX) {
    migrate(db, 'piece-lists', SCHEMA)
    this.#bytesMax = bytesMax
    this.#sql = {
      get: db.prepare('SELECT size_bytes AS sizeBytes, hashes FROM piece_lists WHERE digest = ?'),
      put: db.prepare('INSERT OR IGNORE INTO piece_lists VALUES (?, ?, ?, ?)'),
      // Drops the oldest row. A list that is still wanted is recomputed by reading the blob once.
      dropOldest: db.prepare(
        'DELETE FROM piece_lists WHERE rowid = (SELECT min(rowid) FROM piece_lists) RETURNING list_bytes AS bytes',
      ),
      drop: db.prepare('DELETE FROM piece_lists WHERE digest = ? RETURNING list_bytes AS bytes'),
      total: db.prepare('SELECT coalesce(sum(list_bytes), 0) AS bytes FROM piece_lists'),
    }
    this.#bytes = (this.#sql.total.get() as { bytes: number }).bytes
  }

  /** The cached list. A single-piece blob needs none, since the piece hash is its digest. */
  get(digest: Digest, sizeBytes: number): Pieces | undefined {
    if (sizeBytes <= PIECE_BYTES) return { sizeBytes, hashes: sizeBytes === 0 ? new Uint8Array(0) : fromHex(digest) }
    const row = this.#sql.get.get(digest) as { sizeBytes: number; hashes: Uint8Array } | undefined
    return row && row.sizeBytes === sizeBytes ? row : undefined
  }

  /** Adds the root to a list from `get` or `of`. Any peer can ask for it, and that of the largest blob takes seconds. */
  async withRoot(digest: Digest, { sizeBytes, hashes }: Pieces): Promise<PieceList> {
    if (hashes.byteLength <= SHORT_LIST_BYTES) return listOf(sizeBytes, hashes)
    const root = this.#roots.get(digest) ?? merkleRootInTurns(hashes, () => nextTurn())
    this.#roots.set(digest, root)
    return { sizeBytes, hashes, root: await root }
  }

  put(digest: Digest, sizeBytes: number, hashes: Uint8Array): void {
    if (hashes.byteLength <= HASH_BYTES || hashes.byteLength > this.#bytesMax) return
    const { changes } = this.#sql.put.run(digest, sizeBytes, hashes.byteLength, hashes)
    if (changes === 0) return
    this.#bytes += hashes.byteLength
    while (this.#bytes > this.#bytesMax) {
      const dropped = this.#sql.dropOldest.get() as { bytes: number } | undefined
      if (!dropped) break
      this.#bytes -= dropped.bytes
    }
  }

  /**
   * The list, computed from the blob if it is not cached. `network` is the one in which a peer asked for it.
   *
   * @throws {AgentError} `corrupt` on a digest mismatch, after notifying the blob's holder.
   */
  async of(digest: Digest, source: BlobSource, signal: AbortSignal, network?: string): Promise<Pieces> {
    const readings = this.#reading.of(network)
    for (;;) {
      signal.throwIfAborted()
      const known = this.get(digest, source.sizeBytes)
      if (known) return known
      const reading = readings.get(digest)
      if (!reading) break
      // The other reader may be cancelled, in which case we take over.
      await reading.catch(() => undefined)
    }
    const reading = this.#read(digest, source, this.#slots.of(network), signal).finally(() => readings.delete(digest))
    readings.set(digest, reading)
    return reading
  }

  /** Call when a piece does not match the list. Only the digest can tell which of them is wrong, and so condemn the blob. @throws {AgentError} as `of` */
  async recheck(digest: Digest, source: BlobSource, signal: AbortSignal, network: string): Promise<void> {
    if (source.sizeBytes <= PIECE_BYTES) return source.reportCorrupt?.()
    this.#bytes -= Number(this.#sql.drop.get(digest)?.bytes ?? 0)
    this.#roots.delete(digest)
    await this.of(digest, source, signal, network)
  }

  async #read(digest: Digest, source: BlobSource, slots: Slots, signal: AbortSignal): Promise<Pieces> {
    const hasher = new PieceHasher()
    const free = await slots.take(signal)
    try {
      for await (const chunk of source.read(0, source.sizeBytes, signal)) hasher.update(chunk)
    } finally {
      free()
    }
    const { digest: found, sizeBytes, hashes } = hasher.finish()
    if (found !== digest) {
      source.reportCorrupt?.()
      throw new AgentError('corrupt', `the stored blob ${digest} no longer matches its digest`)
    }
    this.put(digest, sizeBytes, hashes)
    return { sizeBytes, hashes }
  }
}

export function listOf(sizeBytes: number, hashes: Uint8Array): PieceList {
  return { sizeBytes, hashes, root: merkleRoot(hashes) }
}
