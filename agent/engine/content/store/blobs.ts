/**
 * The blob directory: bytes named by their SHA-256, within a quota.
 *
 *   <directory>/ab/abcd...   a blob; its database row marks it as complete
 *   <directory>/partial/     blobs being fetched, by digest and network; they survive a restart
 *   <directory>/incoming/    blobs being written; removed at start (uploads/ belongs to oci/push/uploads.ts)
 *
 * A blob is written, synced and renamed before it gets its row. Blobs that can be fetched again are marked and synced
 * later (late-sync.ts). Eviction removes the least recently used blobs, starting with those from the open network, except
 * those that are pinned, open or being fetched. If that is not enough, readers without rights lose theirs (holds.ts), and then their fetches.
 * The quota counts content bytes, not file system blocks.
 *
 * Only bytes that have arrived take room or evict anything. A size is just a claim until then, so it is only checked (`checkRoom`, `expect`).
 *
 * `networksOf` determines where a blob may be served. Only publishing it in a network or fetching it from one adds that
 * network; a request for a blob that happens to be here never does.
 */

import { existsSync, mkdirSync, rmSync, statSync } from 'node:fs'
import { type FileHandle, open, rename, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { BLOB_BYTES_MAX, PieceHasher } from '../../../../protocols/pieces/tree.ts'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { diskError, freeBytesOf, isDiskFull, sizeText, syncPath } from '../../state/disk.ts'
import { STAT_BLOCK_BYTES } from '../../state/entries.ts'
import type { BlobSource, BlobStore, WriteOptions } from '../content.ts'
import { cancelled } from '../fetch/outcomes.ts'
import { OPEN_NETWORK_ID } from '../publication-key.ts'
import { BlobChecks } from './blob-checks.ts'
import { blobPath, type Fetching, INCOMING, makeDirectories, partialPath, recoverBlobs } from './blob-directory.ts'
import type { BlobIndex, Evictable } from './blob-index.ts'
import { FreshPieces } from './fresh-pieces.ts'
import { type FdOf, Holds, type Room } from './holds.ts'
import { BOOT, LateSync } from './late-sync.ts'
import type { PieceLists } from './piece-lists.ts'

/** Last use matters only for eviction, so it is recorded coarsely to spare reads a write. */
const USED_MS_STEP = 10 * 60_000
/** Left free for the database and other files. */
const DISK_SPARE_BYTES = 1024 * 1024
/** Of the quota. Beyond this, a blob that only readers without rights are using is evicted like any other. */
const READERS_SHARE = 1 / 2
/**
 * Eviction is synchronous, and a publisher can choose to have hundreds of thousands of tiny blobs. After this many, it ends as soon as they have freed
 * enough file system blocks for what arrives. The rest go in later turns.
 */
const EVICTED = { count: 64, blockBytes: 4_096 }

export type BlobsInit = {
  directory: string
  index: BlobIndex
  lists: Pick<PieceLists, 'put'>
  quotaBytes: number
  log: Log
  now?: () => number
  /** Free disk space, if known. */
  freeBytes?: () => number | undefined
}

/** The blob that room is made for. */
type Arrival = Pick<WriteOptions, 'isUnrequested'> & {
  digest?: Digest
  /** It must fit without cutting off a reader. */
  sparesReaders?: boolean
}
/** What a partial file holds, and the largest size stated for it: pieces under a new list overwrite those of the old one. */
type PartialRoom = { heldBytes: number; bytesMax: number }
/** A write that can be stopped. */
type Download = { digest: Digest; stop: (reason: Error) => void; room: { bytes: number } }

export class Blobs implements BlobStore, AsyncDisposable {
  readonly index: BlobIndex
  readonly lists: Pick<PieceLists, 'put'>
  readonly fresh = new FreshPieces()
  readonly #directory: string
  readonly #log: Log
  readonly #now: () => number
  readonly #freeBytes: () => number | undefined
  readonly #holds = new Holds()
  /** Digests whose partial file a fetch is working on, and how to stop it. */
  readonly #fetching = new Map<Digest, Fetching['stop']>()
  readonly #downloads = new Set<Download>()
  readonly #partials = new Map<Digest, PartialRoom>()
  /** The sizes of running fetches that later ones must leave room for, so that those are refused at once and not half-way. */
  readonly #promised = new Map<Digest, number>()
  /** Downloads that `expect` has admitted. */
  readonly #expected = new Map<
    Digest,
    { sizeBytes: number; writtenBytes: number; callers: number; hasRights: boolean }
  >()
  readonly #late: LateSync
  readonly #checks: BlobChecks
  #quotaBytes: number
  #blobs: number
  #bytes: number
  #partialBytes = 0
  #writingBytes = 0
  #nextIncoming = 0
  #evicting: NodeJS.Immediate | undefined

  /** Opens the directory and recovers from any crash. */
  static open(init: BlobsInit): Blobs {
    return new Blobs(init)
  }

  private constructor({ directory, index, lists, quotaBytes, log, now = Date.now, freeBytes }: BlobsInit) {
    this.#directory = directory
    this.index = index
    this.lists = lists
    this.#quotaBytes = quotaBytes
    this.#log = log
    this.#now = now
    this.#freeBytes = freeBytes ?? (() => freeBytesOf(directory))
    const pathOf = (digest: Digest) => this.pathOf(digest)
    this.#late = new LateSync({ index, pathOf, log })
    this.#checks = new BlobChecks({ pathOf, now, onLost: (digest, reason) => this.#lose(digest, reason) })
    for (const digest of recoverBlobs({ directory, index, log, now })) this.#late.add(digest)
    const { blobs, bytes } = index.totals()
    this.#blobs = blobs
    this.#bytes = bytes
    for (const one of index.partials()) this.#measurePartial(one)
  }

  /** Resolves when recent blobs are synced. */
  async [Symbol.asyncDispose](): Promise<void> {
    clearImmediate(this.#evicting)
    this.#checks[Symbol.dispose]()
    await this.#late[Symbol.asyncDispose]()
  }

  get stats(): { blobs: number; bytes: number; quotaBytes: number } {
    return { blobs: this.#blobs, bytes: this.#bytes, quotaBytes: this.#quotaBytes }
  }

  /** A smaller quota takes effect when room is needed next. */
  setQuota(quotaBytes: number): void {
    this.#quotaBytes = quotaBytes
  }

  has(digest: Digest): boolean {
    return this.index.get(digest) !== undefined
  }

  sizeOf(digest: Digest): number | undefined {
    return this.index.get(digest)?.sizeBytes
  }

  networksOf(digest: Digest): Set<string> {
    return this.index.networksOf(digest)
  }

  async open(digest: Digest, reader?: AbortSignal, network?: string): Promise<BlobSource | undefined> {
    if (!this.has(digest)) return undefined
    const opening = this.hold(digest, reader)
    let release: (() => void) | undefined
    try {
      if (network === undefined) await this.#checks.check(digest, reader)
      const row = this.index.get(digest)
      if (!row) return undefined
      const file = await this.#checks.open(digest, row.sizeBytes, () => release?.())
      if (file === undefined) return undefined
      release = this.hold(digest, reader, () => file.fd)
      this.#touch(row)
      return file
    } catch (cause) {
      throw diskError(cause, this.#directory)
    } finally {
      opening()
    }
  }

  /** Protects a blob from eviction, as far as the reader's rights go. Returns an idempotent release function. */
  hold(digest: Digest, reader?: AbortSignal, fdOf?: FdOf): () => void {
    return this.#holds.add(digest, reader, fdOf)
  }

  /** Whether it is being read or fetched. */
  isInUse(digest: Digest): boolean {
    return this.#holds.has(digest) || this.#fetching.has(digest)
  }

  async write(
    expected: Digest | undefined,
    chunks: AsyncIterable<Uint8Array> | Iterable<Uint8Array>,
    signal: AbortSignal,
    options: WriteOptions = {},
  ): Promise<{ digest: Digest; sizeBytes: number }> {
    const path = this.#incoming()
    const hasher = new PieceHasher()
    const room = { bytes: 0 }
    const download = expected && options.stop ? { digest: expected, stop: options.stop, room } : undefined
    const arrival = download ? { ...options, digest: download.digest } : options
    let file: FileHandle | undefined
    try {
      if (download) this.#downloads.add(download)
      file = await open(path, 'wx', 0o600)
      options.onFile?.(path)
      for await (const chunk of chunks) {
        signal.throwIfAborted()
        this.takeRoom(chunk.byteLength, hasher.sizeBytes + chunk.byteLength, arrival)
        room.bytes += chunk.byteLength
        if (download) this.makeDiskRoom(chunk.byteLength, arrival)
        hasher.update(chunk)
        const admitted = expected && this.#expected.get(expected)
        if (admitted) admitted.writtenBytes = hasher.sizeBytes
        await file.appendFile(chunk)
      }
      signal.throwIfAborted()
      if (download) this.#downloads.delete(download)
      const { digest, sizeBytes, hashes } = hasher.finish()
      if (expected !== undefined && digest !== expected)
        throw new AgentError('corrupt', `the bytes have the hash ${digest}, expected ${expected}`)
      this.lists.put(digest, sizeBytes, hashes)
      await this.adopt(path, { digest, sizeBytes }, options)
      return { digest, sizeBytes }
    } catch (cause) {
      rmSync(path, { force: true })
      if (expected !== undefined) this.#holds.noteDeleted(expected)
      throw diskError(cause, this.#directory)
    } finally {
      if (download) this.#downloads.delete(download)
      this.giveRoom(room.bytes)
      await file?.close()
    }
  }

  /**
   * Stores a blob that `write` puts into a new file and verifies; with a `network`, it is synced later. The file is
   * discarded if `write` fails or the signal fires first. It counts against the quota only once complete, so it must be small.
   */
  async takeIn(
    blob: Arrival & { digest: Digest; sizeBytes: number; network?: string },
    signal: AbortSignal,
    write: (path: string) => Promise<void>,
  ): Promise<void> {
    const { digest, sizeBytes, network } = blob
    this.checkRoom(sizeBytes, blob)
    let takenBytes = 0
    const path = this.#incoming()
    let writing: Promise<void> | undefined
    try {
      writing = write(path)
      await untilAborted(writing, signal, cancelled)
      this.takeRoom(sizeBytes, sizeBytes, blob)
      takenBytes = sizeBytes
      await this.adopt(path, { digest, sizeBytes }, network === undefined ? {} : { network, isLate: true })
    } catch (cause) {
      // Remove it once writing has stopped, or else at the next start.
      void Promise.allSettled([writing]).then(() => rm(path, { force: true }).catch(() => undefined))
      throw diskError(cause, this.#directory)
    } finally {
      this.giveRoom(takenBytes)
    }
  }

  /** As `takeIn`, for bytes that the caller has verified. */
  async put(digest: Digest, bytes: Uint8Array, signal: AbortSignal): Promise<void> {
    const write = (path: string) => writeFile(path, bytes, { flag: 'wx', mode: 0o600 })
    await this.takeIn({ digest, sizeBytes: bytes.byteLength }, signal, write)
  }

  pin(digest: Digest, reason: string): void {
    this.index.pin(digest, reason)
  }

  unpin(digest: Digest, reason: string): void {
    this.index.unpin(digest, reason)
  }

  /**
   * Replaces the set of blobs pinned for `reason`. A blob that loses its last pin and was not fetched from any network
   * is removed immediately.
   */
  setPins(reason: string, digests: readonly Digest[]): void {
    for (const { digest, sizeBytes } of this.index.setPins(reason, digests)) this.#remove(digest, sizeBytes)
  }

  /** Removes blobs held only for a network that this node left. Its fetches must have stopped. */
  forgetNetwork(network: string): void {
    for (const one of this.index.partials()) if (one.network === network) this.dropPartial(one)
    for (const { digest, sizeBytes } of this.index.forgetNetwork(network)) this.#remove(digest, sizeBytes)
  }

  pinReasons(prefix: string): string[] {
    return this.index.pinReasons(prefix)
  }

  pathOf(digest: Digest): string {
    return blobPath(this.#directory, digest)
  }

  partialPathOf(fetching: Fetching): string {
    return partialPath(this.#directory, fetching)
  }

  /** Moves a complete file into place, then writes its row. Takes the options of `write`. */
  async adopt(
    path: string,
    { digest, sizeBytes }: { digest: Digest; sizeBytes: number },
    { isLate: canWait = false, ...why }: Pick<WriteOptions, 'pin' | 'network' | 'isLate'>,
  ): Promise<void> {
    // Until the row is written, evicting an earlier copy would delete this file.
    using _held = { [Symbol.dispose]: this.hold(digest) }
    const place = this.pathOf(digest)
    const isIntact = this.has(digest) && statSync(place, { throwIfNoEntry: false })?.size === sizeBytes
    // A download of a stored blob only proves that the network has it. No flaw in that download may reach the stored copy.
    const isSpare = isIntact && why.network !== undefined && why.pin === undefined
    // A blob that is pinned or was here before may be irreplaceable.
    const isLate = canWait && !isIntact && why.pin === undefined && this.index.pins(digest).length === 0
    if (!isLate) await syncPath(isSpare ? place : path)
    mkdirSync(dirname(place), { recursive: true, mode: 0o700 })
    await (isSpare ? rm(path) : rename(path, place))
    if (!isSpare) this.#checks.trust(digest)
    this.#holds.noteDeleted(digest)
    // Sync the directory entries of the file and of its parent, which may be new.
    if (!isLate) for (const directory of [dirname(place), this.#directory]) await syncPath(directory)
    const isNew = !this.has(digest)
    // Another download's partial file counts against the quota for as long as it exists.
    const partial = this.index.partial(digest)
    const keepsPartial = partial !== undefined && this.partialPathOf(partial) !== path
    const unsyncedBoot = isLate ? BOOT : undefined
    this.index.put({ digest, sizeBytes, usedMs: this.#now() }, { ...why, unsyncedBoot, keepsPartial })
    if (isLate) this.#late.add(digest)
    if (!keepsPartial) this.#forgetPartial(digest)
    this.#expected.delete(digest)
    if (isNew) {
      this.#blobs++
      this.#bytes += sizeBytes
    }
    if (keepsPartial && !this.#fetching.has(digest)) {
      this.#removePartial(partial)
      this.#holds.noteDeleted(digest)
    }
  }

  /** A fetch works on the partial file: it is not evictable until `endPartial`, unless only users without rights want it. */
  beginPartial(digest: Digest, stop?: () => void): void {
    this.#mendDirectory()
    this.#fetching.set(digest, stop)
  }

  /**
   * Records a partial blob whose size would fit, until it is adopted, dropped or evicted. Pieces fetched for another network are
   * discarded: a peer can advertise a list without having the pieces, so a blob mixed from two networks could be served
   * in neither. The file name includes the network too, because after a power cut the row may be older than the file.
   * Pieces fetched for another image repository, or as private content, are discarded too, since different grants cover them. A closed network's go for the open
   * one only if a user with rights wants a blob of the same size there.
   *
   * @throws {AgentError} as checkRoom
   */
  keepPartial(fetching: Fetching, sizeBytes: number): void {
    const { digest, network } = fetching
    const repository = `${fetching.repository ?? ''}${fetching.isPrivate ? ' (private)' : ''}`
    this.checkRoom(sizeBytes, fetching)
    const before = this.index.partial(digest)
    const isSaved = before?.network !== OPEN_NETWORK_ID && (this.#partials.get(digest)?.heldBytes ?? 0) > 0
    if (network === OPEN_NETWORK_ID && isSaved && (before?.sizeBytes !== sizeBytes || this.#holds.mayCut(digest)))
      throw new AgentError('limit', `an unfinished download of ${digest} from a closed network is in the way`, {
        next: 'Finish that download, or discard it with `agent gc --all`.',
      })
    if (before !== undefined && (before.network !== network || before.repository !== repository))
      this.dropPartial(before)
    this.index.putPartial({ digest, sizeBytes, network, repository }, this.#now())
    const { heldBytes = 0, bytesMax = 0 } = this.#partials.get(digest) ?? {}
    this.#partials.set(digest, { heldBytes, bytesMax: Math.max(bytesMax, sizeBytes) })
    // Neither a stranger nor a mere source gets a promise.
    if (fetching.isSizeKnown && network !== OPEN_NETWORK_ID) this.#promised.set(digest, sizeBytes)
  }

  /** Takes room for a piece that has arrived. @throws {AgentError} `limit` if there is none. */
  growPartial(fetching: Fetching, bytes: number): void {
    const room = this.#partials.get(fetching.digest)
    if (room === undefined) return
    const moreBytes = Math.min(bytes, room.bytesMax - room.heldBytes)
    this.#makeRoom(moreBytes, room.bytesMax, fetching)
    room.heldBytes += moreBytes
    this.#partialBytes += moreBytes
  }

  /** The fetch is over, for now or for good. */
  endPartial(digest: Digest): void {
    this.#fetching.delete(digest)
    this.#promised.delete(digest)
    // A bulk connection that is closed midway has written pieces that it never reports.
    const partial = this.index.partial(digest)
    if (partial) this.#measurePartial(partial)
  }

  dropPartial({ digest, network }: Fetching): void {
    const { heldBytes = 0 } = this.#partials.get(digest) ?? {}
    this.#removePartial({ digest, network })
    // Readers that got nothing yet are about to be told why.
    if (heldBytes > 0) this.#holds.cutDeleted(digest)
  }

  /**
   * Checks that eviction could make room for a blob, but evicts nothing. Checking before the fetch lets the caller fall back to
   * pass-through.
   *
   * @throws {AgentError} `limit` if it cannot fit the quota or the disk.
   */
  checkRoom(sizeBytes: number, blob: Arrival & { digest: Digest }, others = this.#promised): void {
    const missingBytes = this.#missingBytes(blob.digest, sizeBytes)
    if (missingBytes === 0) return
    let promisedBytes = 0
    for (const [digest, bytes] of others)
      if (digest !== blob.digest && !this.#givesWay(digest, blob)) promisedBytes += this.#missingBytes(digest, bytes)
    this.#toFitQuota(missingBytes + promisedBytes, sizeBytes, blob)
    this.#toFitDisk(missingBytes, blob)
  }

  /**
   * Like `checkRoom`, for a caller that can pass the blob through instead. Until the blob is stored or the result is disposed, later calls
   * leave room for it, so that they are refused before their first byte. Nothing else does: anyone may ask, and must not fail a push that way.
   * A size from the open network is only checked. A caller with rights leaves no room for what others have only queued, or abandoned.
   */
  expect(sizeBytes: number, blob: Arrival & { digest: Digest; network?: string | undefined }): Disposable | undefined {
    const { digest } = blob
    const entry = this.#expected.get(digest) ?? { sizeBytes: 0, writtenBytes: 0, callers: 0, hasRights: false }
    if (sizeBytes > entry.sizeBytes) {
      const coming = [...this.#expected]
        .filter(([key, one]) => blob.sparesReaders || one.hasRights || (one.writtenBytes > 0 && this.#holds.has(key)))
        .map(([key, one]) => [key, one.sizeBytes - one.writtenBytes] as const)
      this.checkRoom(sizeBytes, blob, new Map([...coming, ...this.#promised]))
    }
    if (blob.network === OPEN_NETWORK_ID) return undefined
    entry.sizeBytes = Math.max(entry.sizeBytes, sizeBytes)
    entry.callers++
    entry.hasRights ||= !blob.sparesReaders
    this.#expected.set(digest, entry)
    return {
      [Symbol.dispose]: () => {
        if (--entry.callers === 0 && this.#expected.get(digest) === entry) this.#expected.delete(digest)
      },
    }
  }

  /**
   * Evicts for bytes that have arrived, and counts them against the quota until `giveRoom`.
   *
   * @throws {AgentError} `limit` when they cannot be made to fit; nothing was evicted then.
   */
  takeRoom(bytes: number, blobBytes: number, arrival: Arrival = {}): void {
    this.#makeRoom(bytes, blobBytes, arrival)
    this.#writingBytes += bytes
  }

  /** Releases a reservation. A negative amount restores one made by an earlier process. */
  giveRoom(bytes: number): void {
    this.#writingBytes -= bytes
  }

  /** Other programs can fill the disk regardless of the quota. */
  makeDiskRoom(bytes: number, arrival: Arrival = {}): void {
    for (const one of this.#toFitDisk(bytes, arrival, bytes)) one.free()
  }

  /** Whether the disk takes this much without eviction. Bulk connections need that, since they write before room is made. */
  isDiskFree(bytes: number): boolean {
    return this.#diskExcessBytes(bytes) <= 0
  }

  /** Bytes over the quota; negative if there is room. */
  get excessBytes(): number {
    return this.#bytes + this.#partialBytes + this.#writingBytes + this.#holds.deletedBytes - this.#quotaBytes
  }

  /** Eviction candidates, least recently used first. Do not evict while iterating. */
  *evictable(): Iterable<Evictable> {
    for (const one of this.index.evictable()) if (this.#isEvictable(one)) yield this.#asHeld(one)
  }

  /** Returns false if the blob is gone or no longer evictable. */
  evict({ digest, sizeBytes, partialOf }: Pick<Evictable, 'digest' | 'sizeBytes' | 'partialOf'>): boolean {
    const isHere = partialOf === undefined ? this.has(digest) : this.index.partial(digest)?.network === partialOf
    if (!isHere || !this.#isEvictable({ digest, partialOf })) return false
    if (partialOf !== undefined) this.dropPartial({ digest, network: partialOf })
    else if (this.index.pins(digest).length > 0) return false
    else this.#remove(digest, sizeBytes)
    this.#log.debug({ digest, sizeBytes, partial: partialOf !== undefined }, 'blob.evicted')
    return true
  }

  #makeRoom(bytes: number, blobBytes: number, arrival: Arrival): void {
    const leaving = this.#toFitQuota(bytes, blobBytes, arrival, bytes)
    for (const one of leaving) one.free()
    if (leaving.length >= EVICTED.count) this.#evicting ??= setImmediate(() => this.#evictExcess(arrival))
  }

  #evictExcess(arrival: Arrival): void {
    this.#evicting = undefined
    try {
      if (this.excessBytes > 0) this.#makeRoom(1, 0, { ...arrival, sparesReaders: true })
    } catch (error) {
      this.#log.debug({ reason: reasonOf(error) }, 'blob.evict_failed')
    }
  }

  /** What has to go for `bytes` more to fit the quota. */
  #toFitQuota(bytes: number, blobBytes: number, arrival: Arrival, arrivedBytes?: number): Room[] {
    if (blobBytes > BLOB_BYTES_MAX)
      throw new AgentError('limit', `a blob cannot be larger than ${sizeText(BLOB_BYTES_MAX)}`)
    const leaving = bytes > 0 ? this.#toFree(this.excessBytes + bytes, arrival, arrivedBytes) : []
    if (leaving === undefined) throw this.#noRoom(blobBytes)
    return leaving
  }

  #toFitDisk(bytes: number, arrival: Arrival, arrivedBytes?: number): Room[] {
    const leaving = bytes > 0 ? this.#toFree(this.#diskExcessBytes(bytes), arrival, arrivedBytes) : []
    if (leaving === undefined)
      throw diskError(Object.assign(new Error('no space'), { code: 'ENOSPC' }), this.#directory)
    return leaving
  }

  #diskExcessBytes(bytes: number): number {
    return bytes + DISK_SPARE_BYTES - (this.#freeBytes() ?? Number.POSITIVE_INFINITY)
  }

  #missingBytes(digest: Digest, sizeBytes: number): number {
    return Math.max(0, sizeBytes - (this.#partials.get(digest)?.heldBytes ?? 0))
  }

  /** Evicting a partial blob frees what it holds, not its stated size. */
  #asHeld(one: Evictable): Evictable {
    return one.partialOf === undefined ? one : { ...one, sizeBytes: this.#partials.get(one.digest)?.heldBytes ?? 0 }
  }

  #measurePartial(partial: Fetching): void {
    const { size = 0, blocks = 0 } = statSync(this.partialPathOf(partial), { throwIfNoEntry: false }) ?? {}
    // A file system may compress, or count blocks late.
    const { heldBytes: countedBytes = 0 } = this.#partials.get(partial.digest) ?? {}
    const heldBytes = Math.min(size, Math.max(countedBytes, blocks * STAT_BLOCK_BYTES))
    this.#partials.set(partial.digest, { heldBytes, bytesMax: size })
    this.#partialBytes += heldBytes - countedBytes
  }

  #removePartial(partial: Fetching): void {
    this.#forgetPartial(partial.digest)
    this.index.dropPartial(partial.digest)
    rmSync(this.partialPathOf(partial), { force: true })
  }

  #forgetPartial(digest: Digest): void {
    this.#partialBytes -= this.#partials.get(digest)?.heldBytes ?? 0
    this.#partials.delete(digest)
    this.#promised.delete(digest)
  }

  #incoming(): string {
    this.#mendDirectory()
    return join(this.#directory, INCOMING, `${process.pid}-${this.#nextIncoming++}`)
  }

  /** Whether the complete or partial blob is unused. */
  #isEvictable({ digest, partialOf }: Pick<Evictable, 'digest' | 'partialOf'>): boolean {
    return partialOf === undefined ? !this.#holds.has(digest) : !this.#fetching.has(digest)
  }

  /** What has to go to free `bytes`; undefined if there is too little. With `arrivedBytes`, only what has to go now. */
  #toFree(bytes: number, arrival: Arrival, arrivedBytes = Number.POSITIVE_INFINITY): Room[] | undefined {
    if (bytes <= 0) return []
    const leaving: Room[] = []
    let [missing, diskBytes] = [bytes, 0]
    for (const one of this.#freeable(arrival)) {
      leaving.push(one)
      missing -= one.sizeBytes
      diskBytes += Math.max(one.sizeBytes, EVICTED.blockBytes)
      if (missing <= 0 || (leaving.length >= EVICTED.count && diskBytes >= arrivedBytes)) return leaving
    }
    return undefined
  }

  /** The least recently used blobs, those from the open network first, and then what readers without rights keep or fetch. */
  *#freeable(arrival: Arrival): Iterable<Room> {
    const { isUnrequested, sparesReaders } = arrival
    const seen = new Set<string>()
    const spared: Room[] = []
    let spareBytes = this.#quotaBytes * READERS_SHARE
    const unlessSpared = (room: Room): Room[] => {
      // A stranger's stream must not cost anybody else their content.
      if (room.isStrangers && !isUnrequested) return [room]
      if (sparesReaders) return []
      if (room.sizeBytes > spareBytes) return [room]
      spareBytes -= room.sizeBytes
      spared.push(room)
      return []
    }
    for (const file of this.#holds.deletedFiles()) yield* unlessSpared(file)
    for (const candidates of [this.index.evictableFromOpen(), isUnrequested ? [] : this.index.evictable()]) {
      for (const one of candidates) {
        const key = `${one.digest} ${one.partialOf}`
        if (seen.has(key)) continue
        seen.add(key)
        if (this.#isEvictable(one)) yield { sizeBytes: this.#asHeld(one).sizeBytes, free: () => this.evict(one) }
        else if (one.partialOf === undefined && this.#holds.mayCut(one.digest)) {
          const isStrangers = this.#holds.isOnlyStrangers(one.digest)
          yield* unlessSpared({ sizeBytes: one.sizeBytes, free: () => this.#takeFromReaders(one), isStrangers })
        }
      }
    }
    yield* spared
    for (const digest of this.#fetching.keys()) {
      const sizeBytes = this.#partials.get(digest)?.heldBytes ?? 0
      if (sizeBytes > 0 && this.#givesWay(digest, arrival)) yield { sizeBytes, free: () => this.#stopFetch(digest) }
    }
    for (const one of this.#downloads)
      if (one.room.bytes > 0 && this.#outranks(arrival, one.digest))
        yield { sizeBytes: one.room.bytes, free: () => this.#stopDownload(one) }
  }

  #givesWay(fetched: Digest, arrival: Arrival): boolean {
    return this.#fetching.get(fetched) !== undefined && this.#outranks(arrival, fetched)
  }

  /** What only users without rights want leaves its room to a write, or to a blob that someone with rights holds. */
  #outranks({ digest, isUnrequested, sparesReaders }: Arrival, other: Digest): boolean {
    if (isUnrequested || sparesReaders || (digest !== undefined && this.#holds.mayCut(digest))) return false
    return this.#holds.mayCut(other)
  }

  #stopDownload({ digest, stop, room }: Download): void {
    this.#log.info({ digest }, 'blob.readers_cut')
    stop(new AgentError('limit', 'no room: other content needed it'))
    this.giveRoom(room.bytes)
    room.bytes = 0
  }

  #stopFetch(digest: Digest): void {
    this.#log.info({ digest }, 'blob.readers_cut')
    this.#fetching.get(digest)?.()
    const partial = this.index.partial(digest)
    if (partial) this.dropPartial(partial)
  }

  #takeFromReaders(one: Evictable): void {
    this.#log.info({ digest: one.digest }, 'blob.readers_cut')
    this.#holds.cut(one.digest)
    this.evict(one)
  }

  #noRoom(blobBytes: number): AgentError {
    const pinnedBytes = this.index.pinnedBytes()
    return new AgentError(
      'limit',
      `no room for ${sizeText(blobBytes)}: the quota is ${sizeText(this.#quotaBytes)}, of which ${sizeText(pinnedBytes)} is published or pinned`,
      {
        next: 'Raise `quota` in the configuration, or free some space: `agent pin ls`, `agent pin rm`, `agent unpublish`.',
      },
    )
  }

  #touch({ digest, usedMs }: { digest: Digest; usedMs: number }): void {
    const now = this.#now()
    if (Math.abs(now - usedMs) < USED_MS_STEP) return
    try {
      this.index.touch(digest, now)
    } catch (error) {
      // A full disk must not make reads fail.
      this.#log.debug({ digest, reason: reasonOf(error) }, 'blob.touch_failed')
    }
  }

  /** Someone may delete the directory to make room. Its blobs must then count as absent, or nobody would store them again. */
  #mendDirectory(): void {
    if (!makeDirectories(this.#directory)) return
    for (const digest of this.index.digests())
      if (!existsSync(this.pathOf(digest))) this.#lose(digest, 'its file is gone')
    for (const one of this.index.partials()) if (!existsSync(this.partialPathOf(one))) this.#removePartial(one)
  }

  /** Drops a missing or corrupt blob. Peers may still have it. */
  #lose(digest: Digest, reason: string): void {
    const row = this.index.get(digest)
    if (!row) return
    this.#log.warn({ digest, reason, pins: this.index.pins(digest) }, 'blob.lost')
    this.#remove(digest, row.sizeBytes)
  }

  #remove(digest: Digest, sizeBytes: number): void {
    try {
      this.index.drop(digest)
    } catch (error) {
      if (!isDiskFull(error)) throw error
      // Deleting a row takes room too. If it outlives its file, the blob counts as lost when it is opened.
      rmSync(this.pathOf(digest), { force: true })
      this.index.drop(digest)
    }
    this.#blobs--
    this.#bytes -= sizeBytes
    rmSync(this.pathOf(digest), { force: true })
    this.#holds.noteDeleted(digest)
  }
}
