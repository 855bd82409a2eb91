/**
 * The interface to content: blobs, which are bytes named by their SHA-256. `Holdings`, `Blobs` and `Fetcher` implement
 * these types; tests can substitute simpler ones.
 */
import type { Digest } from '../../../protocols/artifact/artifact.ts'

/** Pins with this prefix last only while the agent runs. Leftovers from a crash are removed at the next start. */
export const TEMPORARY_PIN = 'temporary:'

/** An open blob: bytes that can be read at any offset. */
export type BlobSource = {
  readonly sizeBytes: number
  /**
   * Reads `length` bytes from `offset` in chunks of at most 256 KiB; throws on a short read. The reader owns, and may
   * free, any chunk that has its own ArrayBuffer.
   */
  read(offset: number, length: number, signal: AbortSignal): AsyncIterable<Uint8Array>
  /** Fills a reusable buffer with the bytes from `offset`. */
  readInto?(buffer: Uint8Array, offset: number): Promise<void>
  /** Releases the source's resources. Idempotent. */
  close?(): Promise<void>
  /** Called when the bytes do not match the digest. The holder drops the blob and logs the loss. */
  reportCorrupt?(): void
}

/** Something that can hand out blobs: the blob directory, the Nix store. */
export type BlobHolder = {
  /**
   * The blob, or undefined when it is not here. The caller closes it. `reader` is the request's signal, which shows its rights (store/holds.ts), and
   * `network` is the one in which a peer asked for it.
   */
  open(digest: Digest, reader?: AbortSignal, network?: string): Promise<BlobSource | undefined>
  /** For holders that have an index: the blob's size, without any waiting. `open` may still find it gone. */
  sizeOf?(digest: Digest, network?: string): number | undefined
  /** For holders that must read a lot to open a blob: its size, without reading. Undefined when it is not here. `open` may still find it changed. */
  peek?(digest: Digest, network?: string): Promise<number | undefined>
  /**
   * Hex ids of the networks in which the blob may be served: those it was published in or fetched from. Empty for
   * absent or private blobs.
   */
  networksOf(digest: Digest): Iterable<string>
}

/** The hashes of a blob's pieces; see protocols/pieces/spec.md for the root. */
export type PieceList = { readonly sizeBytes: number; readonly hashes: Uint8Array; readonly root: Uint8Array }

/** The available part of a blob that is being fetched. */
export type PartSource = {
  readonly list: PieceList
  /** The signed list. */
  readonly signed?: Uint8Array | undefined
  readonly generation: number
  has(index: number): boolean
  bitmap(): Uint8Array
  read(offset: number, length: number): Promise<Uint8Array>
  /** A piece that has stayed in memory since it was verified against the current list. */
  fresh(index: number): Uint8Array | undefined
  /** Keeps it open until the matching `release`. */
  retain(): void
  release(): Promise<void>
  /** As Blobs.hold: a reader may keep the file open for longer than the fetch runs. */
  hold(reader: AbortSignal): () => void
}

export type WriteOptions = {
  /** Keeps the blob until `unpin(digest, reason)`; in the same transaction, so that it is never evictable in between. */
  pin?: string
  /** Hex id of a network in which it may be served: it came entirely from peers there, or a member pushed it for them. */
  network?: string
  /** The blob can be fetched again, so its fsync may be deferred unless it is pinned (late-sync.ts). */
  isLate?: boolean
  /** As in FetchOptions. */
  isUnrequested?: boolean
  /** Ends a download, if only users without rights want it and others need its room. It must make the write's signal fire. */
  stop?: (reason: Error) => void
  /** Called once the file exists. A reader that opens it now can keep reading after it is moved. */
  onFile?: (path: string) => void
}

/** The blob directory. */
export type BlobStore = BlobHolder & {
  has(digest: Digest): boolean
  sizeOf(digest: Digest): number | undefined
  /**
   * Stores the chunks, verifying them if a digest is given. The blob is durable when this resolves, unless `isLate` is set.
   *
   * @throws {AgentError} `corrupt` on a digest mismatch, `limit` if there is no room.
   */
  write(
    digest: Digest | undefined,
    chunks: AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
    signal: AbortSignal,
    options?: WriteOptions,
  ): Promise<{ digest: Digest; sizeBytes: number }>
  /** A pinned blob is never evicted. One blob may have several reasons; pinning what is not here yet is allowed. */
  pin(digest: Digest, reason: string): void
  unpin(digest: Digest, reason: string): void
}

/** A report that a peer sent false data. */
export type Fault = { peerId: string; digest: Digest; reason: string }

/** What a user is waiting for. Fetches with the same key in one network are one download: see downloads.ts. */
export type Purpose = {
  key: string
  name: string | undefined
  /** Of all its blobs, if known. Those that need no fetch must then be reported to `Downloads.skip`. */
  totalBytes?: number
  /** It ends with its first blob. */
  isSingle?: true
}

/** Peers of a network that may have a blob, best first; pulled one by one as they are needed. */
export type Sources = (Iterable<string> | AsyncIterable<string>) & {
  /** Whether a peer of the open network is more than a stranger: the user chose it, or it is a member. */
  isTrusted?: (peerId: string) => boolean
}

export type FetchOptions = {
  /** Hex id of the network to fetch from, in which the blob may then be served. */
  network: string
  /** The image repository that the blob is for, by its name in the network. Peers withhold the blobs of other repositories. */
  repository?: string
  /** This node treats the repository or the NAR as private, and the caller may have it. Peers withhold private content otherwise. */
  isPrivate?: boolean
  /** Called with each peer that withholds the blob for that reason. */
  onPrivate?: (peerId: string) => void
  /** Called if this request starts a transfer, rather than joining or awaiting another. Disposed when the transfer ends. */
  guard?: () => Disposable
  sources: Sources
  signal: AbortSignal
  /** The size from a signed statement. Sources that report a different size are skipped. */
  sizeBytes?: number
  /** Upper limit, if the size is unknown. */
  sizeBytesMax?: number
  onProgress?: (doneBytes: number, totalBytes: number) => void
  pin?: string
  /** Without it, the fetch is not listed and cannot be paused. */
  purpose?: Purpose | undefined
  /** Total size of the blobs queued behind this one, probably for the same sources. */
  moreBytes?: number
  /**
   * Opens bytes that resemble the blob, so that a member can send only the difference. They must be content that may be
   * served in this network, since the member learns their checksums.
   */
  base?: (() => Promise<BlobSource | undefined>) | undefined
  /** Fetch even if the blob is stored locally: for callers entitled only to what the network's peers provide. */
  evenIfHere?: boolean
  /**
   * The agent turned to the open network although nobody named it. The blob may then evict only other content from there, and the fetch
   * gives way to a requested one of the same blob.
   */
  isUnrequested?: boolean
  /** Whether it gives way to others as that of a user without rights. By default, the mark of `signal` decides (store/holds.ts), which a derived signal lacks. */
  isUnprivileged?: boolean
  /** How long a source may be silent before another is tried. Keep it short when a client is waiting for a small blob. */
  hasteMs?: number
  /** Called if the peers are too slow (fetch/minimum-rate.ts). If it resolves with true, the fetch or its reads fail with `not-found`. */
  hasUpstream?: (signal: AbortSignal) => Promise<boolean>
}

export type BlobFetcher = {
  /**
   * Fetches the blob into the blob directory; returns immediately if it is there, unless `evenIfHere` is set.
   * Concurrent fetches of a digest are merged within a network and queued across networks.
   *
   * @throws {AgentError} `corrupt`, with peers and reasons, if a source lied and none was honest; `not-found` if no
   *   source has it; `limit` if there is no room; `cancelled` if the signal fires.
   */
  fetch(digest: Digest, options: FetchOptions): Promise<void>
  /**
   * Like `fetch`, but returns as soon as the size is known; reads wait for their pieces. The last piece is withheld until the
   * digest is verified, so a complete read is always correct. Closing early abandons the fetch, as the signal does.
   */
  open(digest: Digest, options: FetchOptions): Promise<BlobSource>
}
