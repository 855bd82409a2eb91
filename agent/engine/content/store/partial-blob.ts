/**
 * A blob being fetched: a sparse file, its current piece list and the set of pieces present.
 *
 * It survives kill -9 and power cuts. Progress is saved after the pieces are synced, and later pieces are verified on
 * resuming. Saved progress is trusted unless the blob digest mismatches, in which case every piece is verified. The
 * list itself is only a peer's claim: the file becomes a blob once the digest matches. Otherwise the pieces shared with
 * the next list are kept. Nothing is kept for a list of another size: by choosing where the last piece ends, a peer could guess the file byte by byte.
 *
 * The digest is computed while pieces arrive, and a slow source may write a piece again after that. So every write must have been verified against the
 * current list, and writes under one list must end before those under the next begin (fetch/filling.ts).
 */

import { constants, fstatSync, ftruncateSync } from 'node:fs'
import { type FileHandle, open } from 'node:fs/promises'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { isPiece, PIECE_BYTES, pieceBytes, pieceCount, pieceHash } from '../../../../protocols/pieces/tree.ts'
import type { AgentError } from '../../../base/error.ts'
import { writeFault } from '../../state/disk.ts'
import type { PartSource, PieceList } from '../content.ts'
import { offers } from '../fetch/piece-picker.ts'
import type { Fetching } from './blob-directory.ts'
import type { Blobs } from './blobs.ts'
import { type Hasher, WholeHash } from './whole-hash.ts'

/** The most progress lost to a power cut or reread after a crash. Syncing more often would slow the disk. */
const SAVE_MS = 5_000
/** Large blobs sync sooner, so that writing overlaps the download and the final sync is short. */
const SAVE_BYTES = 64 * 1024 * 1024
/** The most disk space cleared for pieces that are still being written. Never more than has arrived. */
const DISK_AHEAD_BYTES_MAX = 16 * 1024 * 1024
const ZEROS = Buffer.alloc(PIECE_BYTES)

export class PartialBlob implements PartSource {
  readonly digest: Digest
  readonly network: string
  readonly repository: string
  readonly isPrivate: boolean
  readonly isUnrequested: boolean
  readonly isSizeKnown: boolean
  /** The signed form of the current list, relayed with it. */
  signed: Uint8Array | undefined
  readonly #blobs: Blobs
  readonly #file: FileHandle
  readonly #name: string
  #list: PieceList
  /** The pieces present, in wire format. */
  #have: Uint8Array
  #doneBytes = 0
  readonly #whole: WholeHash
  #generation = 0
  /** Some pieces were taken from saved progress. A peer can have had them written under another list, so the digest does not prove this one. */
  #hasUnchecked = false
  #users = 1
  /** Leechers are requesting pieces. */
  #isShared = false
  #saving: Promise<void> | undefined
  #savedMs = performance.now()
  #savedBytes = 0
  #missing: number

  /** Checks for room, opens or creates the file, and checks what an earlier run left in it. */
  static async open(blobs: Blobs, fetching: Fetching, list: PieceList, signal: AbortSignal): Promise<PartialBlob> {
    blobs.beginPartial(fetching.digest, fetching.stop)
    let file: FileHandle | undefined
    try {
      const isResized = blobs.index.partial(fetching.digest)?.sizeBytes !== list.sizeBytes
      blobs.keepPartial(fetching, list.sizeBytes)
      file = await open(
        blobs.partialPathOf(fetching),
        constants.O_RDWR | constants.O_CREAT | (isResized ? constants.O_TRUNC : 0),
        0o600,
      )
      const partial = new PartialBlob(blobs, fetching, list, file)
      await partial.#resume(signal)
      return partial
    } catch (error) {
      await file?.close()
      blobs.endPartial(fetching.digest)
      throw writeFault(error, blobs.partialPathOf(fetching))
    }
  }

  private constructor(blobs: Blobs, fetching: Fetching, list: PieceList, file: FileHandle) {
    const { digest, network, repository = '', isPrivate = false, isUnrequested = false, isSizeKnown = false } = fetching
    this.digest = digest
    this.network = network
    this.repository = repository
    this.isPrivate = isPrivate
    this.isUnrequested = isUnrequested
    this.isSizeKnown = isSizeKnown
    this.#blobs = blobs
    this.#list = list
    this.#file = file
    this.#name = `${digest} ${network}`
    this.#missing = this.pieceCount
    this.#have = new Uint8Array(Math.ceil(this.pieceCount / 8))
    this.#whole = new WholeHash({
      has: (index) => this.has(index),
      peek: (index) => blobs.fresh.peek(this.#name, index),
      fill: (bytes, offset) => this.#fill(bytes, offset),
      lose: (index) => this.#lose(index),
      shape: () => this.#list,
    })
  }

  get list(): PieceList {
    return this.#list
  }

  get pieceCount(): number {
    return pieceCount(this.#list.sizeBytes)
  }

  get doneBytes(): number {
    return this.#doneBytes
  }

  /** Changes when stored pieces turn out to be wrong; their readers must start over. */
  get generation(): number {
    return this.#generation
  }

  has(index: number): boolean {
    return offers(this.#have, index)
  }

  get isFull(): boolean {
    return this.#missing === 0
  }

  /** Number of missing pieces. */
  get missing(): number {
    return this.#missing
  }

  /** The pieces present, in wire format: bit 0x80 of byte 0 is piece 0. */
  bitmap(): Uint8Array {
    return this.#have.slice()
  }

  /** Stores a piece that the caller has verified, taking ownership of its buffer. May resolve with a free buffer for reuse. */
  async write(index: number, bytes: Uint8Array): Promise<Uint8Array | undefined> {
    const list = this.#list
    if (this.has(index)) return bytes
    this.#takeRoom(bytes.byteLength)
    const isInTurn = this.#whole.take(index, bytes)
    try {
      for (let at = 0; at < bytes.byteLength;) {
        const { bytesWritten } = await this.#file.write(bytes, at, bytes.byteLength - at, index * PIECE_BYTES + at)
        at += bytesWritten
      }
    } catch (error) {
      throw this.faultOf(error)
    }
    if (!this.#isOfUse(index, list)) return bytes
    // Cache only pieces that will be needed soon: a hot buffer is faster to reuse.
    const free = isInTurn && !this.#isShared ? bytes : this.#blobs.fresh.put(this.#name, index, bytes)
    this.#take(index)
    return free
  }

  /** Whether callers may write pieces directly, which they do before room is made. */
  get isDiskFree(): boolean {
    return this.#blobs.isDiskFree(this.#list.sizeBytes - this.#doneBytes)
  }

  /** For callers that write pieces directly and then call `arrived`. Valid during the fetch. */
  get fd(): number {
    return this.#file.fd
  }

  /** Delegates the blob hash to a worker while one is available, since pieces then bypass this thread. */
  hashBy(make: () => Hasher | undefined): void {
    this.#whole.useThread(make)
  }

  /** Records that a verified piece of `list` was written to the file. @throws {AgentError} `limit` if there is no room for it. */
  arrived(index: number, list: PieceList): void {
    if (!this.has(index)) this.#takeRoom(pieceBytes(list.sizeBytes, index))
    if (this.#isOfUse(index, list)) this.#take(index)
  }

  /** For leechers: a copy of a cached piece, verified against the current list. */
  fresh(index: number): Uint8Array | undefined {
    this.#isShared = true
    const fresh = this.has(index) ? this.#blobs.fresh.peek(this.#name, index) : undefined
    if (fresh === undefined) return undefined
    const copy = Buffer.allocUnsafeSlow(fresh.byteLength)
    copy.set(fresh)
    return copy
  }

  /** Converts a write error into an AgentError. */
  faultOf(error: unknown): AgentError {
    return writeFault(error, this.#blobs.partialPathOf(this))
  }

  /** Reads from pieces that are present. */
  async read(offset: number, length: number): Promise<Uint8Array> {
    const bytes = Buffer.allocUnsafeSlow(length)
    await this.#fill(bytes, offset)
    return bytes
  }

  /** Switches to another list. If it has the same size, the pieces common to both are kept. @throws {AgentError} `limit`, and changes nothing, if it cannot fit. */
  useList(list: PieceList): void {
    this.#blobs.keepPartial(this, list.sizeBytes)
    const before = this.#list
    const had = this.#have
    if (list.sizeBytes !== before.sizeBytes) {
      this.#generation++
      this.wipe()
    }
    this.#blobs.fresh.drop(this.#name)
    this.signed = undefined
    this.#list = list
    this.#missing = this.pieceCount
    this.#have = new Uint8Array(Math.ceil(this.pieceCount / 8))
    this.#doneBytes = 0
    this.#savedBytes = 0
    for (let index = 0; index < had.length * 8; index++) {
      if (!offers(had, index)) continue
      if (isSame(index, before, list)) this.#mark(index, pieceBytes(list.sizeBytes, index))
      else this.#generation++
    }
    this.#whole.restart()
  }

  /** Empties the file. Only for a change of size, before any piece of the new list is written. */
  wipe(): void {
    ftruncateSync(this.#file.fd)
  }

  /**
   * Verifies the digest and completes the blob. Returns `wrong` if all pieces match the list but the digest does not,
   * which proves the list false, and `hole` if the disk lost a piece.
   */
  async finish(signal: AbortSignal): Promise<'whole' | 'wrong' | 'hole'> {
    try {
      await this.#saving
      const digest = await this.#whole.digest(signal)
      if (digest === undefined) return 'hole'
      if (digest !== this.digest) return (await this.#findHoles(signal)) ? 'hole' : 'wrong'
      if (fstatSync(this.#file.fd).size > this.#list.sizeBytes) await this.#file.truncate(this.#list.sizeBytes)
      // A blob that arrived quickly can be fetched again quickly, so its sync can wait.
      const isLate = this.#savedBytes === 0
      if (!this.#hasUnchecked) this.#blobs.lists.put(this.digest, this.#list.sizeBytes, this.#list.hashes)
      const blob = { digest: this.digest, sizeBytes: this.#list.sizeBytes }
      await this.#blobs.adopt(this.#blobs.partialPathOf(this), blob, { network: this.network, isLate })
      return 'whole'
    } catch (error) {
      throw this.faultOf(error)
    }
  }

  /** Suspends the fetch and keeps its progress. */
  async leave(): Promise<void> {
    try {
      if (this.#doneBytes === 0 && !this.#blobs.has(this.digest)) this.#blobs.dropPartial(this)
    } finally {
      this.#blobs.endPartial(this.digest)
      this.#blobs.fresh.drop(this.#name)
      this.#whole.end()
      await this.#whole.settled
      await this.#saving
      if (!this.#blobs.has(this.digest)) await this.#save()
      await this.release()
    }
  }

  /** A reader keeps the file open beyond the end of the fetching. */
  retain(): void {
    this.#users++
  }

  hold(reader: AbortSignal): () => void {
    return this.#blobs.hold(this.digest, reader, () => this.#file.fd)
  }

  async release(): Promise<void> {
    if (--this.#users === 0) await this.#file.close()
  }

  async #resume(signal: AbortSignal): Promise<void> {
    const { progress } = this.#blobs.index
    const { size } = fstatSync(this.#file.fd)
    const count = Math.min(pieceCount(size), this.pieceCount)
    const saved = count === 0 ? undefined : progress.get(this.digest)
    if (saved === undefined) progress.drop(this.digest)
    const isOurs =
      saved !== undefined && saved.network === this.network && Buffer.compare(saved.root, this.#list.root) === 0
    this.#hasUnchecked = isOurs
    for (let index = 0; index < count; index++) {
      signal.throwIfAborted()
      const length = pieceBytes(this.#list.sizeBytes, index)
      const isThere = index * PIECE_BYTES + length <= size
      if (isThere && ((isOurs && offers(saved.pieces, index)) || (await this.#isSound(index, { mayBeHole: true }))))
        this.#mark(index, length)
    }
    this.#whole.catchUp()
  }

  /** Whether a stored piece matches the list. A hole must not count as zeros, or one piece would buy the room of a whole blob. */
  async #isSound(index: number, { mayBeHole = false } = {}): Promise<boolean> {
    const length = pieceBytes(this.#list.sizeBytes, index)
    const bytes = await this.read(index * PIECE_BYTES, length).catch(() => undefined)
    if (bytes === undefined || (mayBeHole && ZEROS.equals(bytes))) return false
    return isPiece(bytes, this.#list.hashes, index)
  }

  /** Whether a piece verified against `list` is also valid under the current list. */
  #isOfUse(index: number, list: PieceList): boolean {
    return list === this.#list || isSame(index, list, this.#list)
  }

  #takeRoom(bytes: number): void {
    const missingBytes = this.#list.sizeBytes - this.#doneBytes
    this.#blobs.makeDiskRoom(Math.min(missingBytes, this.#doneBytes + bytes, DISK_AHEAD_BYTES_MAX), this)
    this.#blobs.growPartial(this, bytes)
  }

  /** A piece is in the file. */
  #take(index: number): void {
    this.#mark(index, pieceBytes(this.#list.sizeBytes, index))
    this.#whole.catchUp()
    const isDue = this.#doneBytes - this.#savedBytes >= SAVE_BYTES || performance.now() - this.#savedMs > SAVE_MS
    if (isDue) this.#saving ??= this.#save()
  }

  async #fill(bytes: Uint8Array, offset: number): Promise<void> {
    for (let at = 0; at < bytes.byteLength;) {
      const { bytesRead } = await this.#file.read(bytes, at, bytes.byteLength - at, offset + at)
      if (bytesRead === 0) throw new Error('a piece that was written is not in the file')
      at += bytesRead
    }
  }

  /** Verifies every piece and marks bad ones as missing. Returns whether there were any. */
  async #findHoles(signal: AbortSignal): Promise<boolean> {
    for (let index = 0; index < this.pieceCount; index++) {
      signal.throwIfAborted()
      if (!(await this.#isSound(index))) this.#lose(index)
    }
    return !this.isFull
  }

  /** Syncs the file, then saves which pieces are present. */
  async #save(): Promise<void> {
    const [pieces, { root }] = [this.bitmap(), this.#list]
    this.#savedMs = performance.now()
    this.#savedBytes = this.#doneBytes
    try {
      await this.#file.datasync()
      this.#blobs.index.progress.put(this.digest, { network: this.network, root, pieces })
    } catch {
      // With a full disk, a restart merely has to reread the pieces.
    } finally {
      this.#saving = undefined
    }
  }

  #mark(index: number, length: number): void {
    if (this.has(index)) return
    this.#flip(index)
    this.#missing--
    this.#doneBytes += length
  }

  #flip(index: number): void {
    this.#have[index >> 3] = (this.#have[index >> 3] ?? 0) ^ (0x80 >> (index & 7))
  }

  #lose(index: number): void {
    if (!this.has(index)) return
    this.#flip(index)
    this.#missing++
    this.#doneBytes -= pieceBytes(this.#list.sizeBytes, index)
    this.#generation++
    this.#whole.restart()
  }
}

/** Whether both lists agree on piece `index`. */
function isSame(index: number, a: Omit<PieceList, 'root'>, b: Omit<PieceList, 'root'>): boolean {
  return a.sizeBytes === b.sizeBytes && Buffer.compare(pieceHash(a.hashes, index), pieceHash(b.hashes, index)) === 0
}
