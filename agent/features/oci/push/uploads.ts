/**
 * Unfinished blob uploads. Each has a row and, once data arrives, the file `<directory>/<id>`, so it can resume after a
 * restart. Uploads count against the quota, and end when completed, cancelled or idle for a day.
 *
 * Anyone who may push can start and abandon any number of them. An empty upload therefore costs only a row, the least
 * recently used are dropped when there are too many, and those idle for an hour are dropped when space is needed.
 */

import { randomUUID } from 'node:crypto'
import { mkdirSync, readdirSync, rmSync, statSync } from 'node:fs'
import { join } from 'node:path'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { AgentError } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { type BlobStore, TEMPORARY_PIN } from '../../../engine/content/content.ts'
import type { Blobs } from '../../../engine/content/store/blobs.ts'
import { type Database, migrate } from '../../../engine/state/database.ts'
import { diskError } from '../../../engine/state/disk.ts'
import { entryIn } from '../../../engine/state/entries.ts'
import { OciError } from '../errors.ts'
import { type Algorithm, algorithmOf, type OciDigest, ofSha256, ofSha512, type RepositoryPath } from '../names.ts'
import type { LocalRepositories } from '../repositories/local-repositories.ts'
import type { RepositoryName } from '../repositories/repositories.ts'
import type { ChunkRange } from '../serve/request.ts'
import { type Hashes, UploadFile } from './upload-file.ts'

/** A hundred pushes of ten layers at once. Each keeps the state of a hash in memory, less than 1 KiB. */
const UPLOADS_MAX = 1_000
/** The specification expects unfinished uploads to expire eventually. */
const UNTOUCHED_MS_MAX = 24 * 60 * 60_000
/** An upload that is idle this long may be dropped early to free space. */
const IDLE_MS_MIN = 60 * 60_000
const SWEEP_MS = 60 * 60_000

const SCHEMA = [
  `
  CREATE TABLE oci_uploads (
    id TEXT PRIMARY KEY, space TEXT NOT NULL, path TEXT NOT NULL, algorithm TEXT NOT NULL, touched_ms INTEGER NOT NULL,
    has_bytes INTEGER NOT NULL DEFAULT 0
  ) STRICT, WITHOUT ROWID;
  CREATE INDEX oci_uploads_touched ON oci_uploads (has_bytes, touched_ms);
  `,
]

type Row = { id: string; space: string; path: RepositoryPath; algorithm: Algorithm; touchedMs: number }
/**
 * State of an upload with data. `sizeBytes` includes pending writes, `file` is set during a request, and `hashes` is
 * undefined if they must be recomputed.
 */
type State = { sizeBytes: number; hashes: Hashes | undefined; isBusy: boolean; file: UploadFile | undefined }
/** A request body, with `range` and `lengthBytes` if the headers declare them. */
export type Chunk = {
  bytes: AsyncIterable<Uint8Array>
  range: ChunkRange | undefined
  lengthBytes: number | undefined
}

export type UploadBlobs = Pick<BlobStore, 'has' | 'pin' | 'unpin'> & Pick<Blobs, 'adopt' | 'takeRoom' | 'giveRoom'>

type Init = {
  /** On the file system of the blob directory. */
  directory: string
  db: Database
  blobs: UploadBlobs
  repositories: Pick<LocalRepositories, 'addBlob' | 'nameBlob'>
  log: Log
  now?: () => number
}

export class Uploads implements Disposable {
  readonly #directory: string
  readonly #blobs: UploadBlobs
  readonly #repositories: Init['repositories']
  readonly #log: Log
  readonly #now: () => number
  readonly #sql
  /** Uploads that have data. */
  readonly #states = new Map<string, State>()
  readonly #sweeping: Disposable

  /** Recovers the uploads left by an earlier process. */
  static open(init: Init): Uploads {
    return new Uploads(init)
  }

  private constructor({ directory, db, blobs, repositories, log, now = Date.now }: Init) {
    migrate(db, 'oci-uploads', SCHEMA)
    this.#directory = directory
    this.#blobs = blobs
    this.#repositories = repositories
    this.#log = log
    this.#now = now
    const columns = 'id, space, path, algorithm, touched_ms AS touchedMs'
    this.#sql = {
      add: db.prepare('INSERT INTO oci_uploads (id, space, path, algorithm, touched_ms) VALUES (?, ?, ?, ?, ?)'),
      get: db.prepare(`SELECT ${columns} FROM oci_uploads WHERE id = ?`),
      touch: db.prepare('UPDATE oci_uploads SET touched_ms = ?, has_bytes = max(has_bytes, ?) WHERE id = ?'),
      drop: db.prepare('DELETE FROM oci_uploads WHERE id = ?'),
      count: db.prepare('SELECT count(*) AS count FROM oci_uploads'),
      ids: db.prepare('SELECT id FROM oci_uploads'),
      inSpace: db.prepare('SELECT id FROM oci_uploads WHERE space = ?'),
      oldest: db.prepare('SELECT id FROM oci_uploads ORDER BY has_bytes, touched_ms'),
      untouched: db.prepare('SELECT id FROM oci_uploads WHERE touched_ms < ? AND has_bytes >= ?'),
    }
    this.#recover()
    this.sweep()
    this.#sweeping = every(SWEEP_MS, () => this.sweep())
  }

  /** The number of open uploads and their total size. */
  get stats(): { open: number; bytes: number } {
    const { count } = this.#sql.count.get() as { count: number }
    return { open: count, bytes: [...this.#states.values()].reduce((sum, { sizeBytes }) => sum + sizeBytes, 0) }
  }

  /** Starts an upload and returns its id. `algorithm` is the client's hint for the final digest. */
  begin({ space, path }: RepositoryName, algorithm: Algorithm): string {
    if (this.stats.open >= UPLOADS_MAX) this.#dropOldest()
    const id = randomUUID()
    this.#sql.add.run(id, space, path, algorithm, this.#now())
    return id
  }

  /** The number of bytes that would survive if this process were killed. @throws {OciError} BLOB_UPLOAD_UNKNOWN */
  sizeOf(name: RepositoryName, id: string): number {
    this.#rowOf(name, id)
    const state = this.#states.get(id)
    return state?.file?.sizeBytes ?? state?.sizeBytes ?? 0
  }

  /**
   * Appends a chunk and returns the new size. The received part of an interrupted chunk is kept.
   * @throws {OciError} BLOB_UPLOAD_UNKNOWN; BLOB_UPLOAD_INVALID (416) if it is out of order; SIZE_INVALID
   * @throws {AgentError} `limit` if there is no space, which ends the upload
   */
  async append(name: RepositoryName, id: string, chunk: Chunk, signal: AbortSignal): Promise<number> {
    return await this.#using(name, id, signal, async (file) => {
      await this.#take(id, file, chunk)
      return file.sizeBytes
    })
  }

  /**
   * Turns the upload into a blob of the repository. Durable when it resolves.
   * @throws as append; {OciError} DIGEST_INVALID on a digest mismatch, which ends the upload
   */
  async finish(
    name: RepositoryName,
    id: string,
    digest: OciDigest,
    chunk: Chunk | undefined,
    signal: AbortSignal,
  ): Promise<void> {
    await this.#using(name, id, signal, async (file) => {
      if (chunk !== undefined) await this.#take(id, file, chunk)
      const blob = file.sha256
      const found = algorithmOf(digest) === 'sha256' ? ofSha256(blob) : ofSha512(await file.sha512(signal))
      if (found !== digest) {
        this.#drop(id)
        throw new OciError('DIGEST_INVALID', `the ${file.sizeBytes} bytes have the digest ${found}, not ${digest}`)
      }
      await this.#adopt(name, id, file, { blob, digest })
    })
  }

  /** @throws {OciError} BLOB_UPLOAD_UNKNOWN */
  cancel(name: RepositoryName, id: string): void {
    this.#rowOf(name, id)
    this.#refuseBusy(id)
    this.#drop(id)
  }

  /** Drops the upload if it exists. */
  discard(id: string): void {
    this.#drop(id)
  }

  /** Called when this node leaves the network. */
  forgetSpace(space: string): void {
    for (const { id } of this.#sql.inSpace.all(space) as { id: string }[]) this.#drop(id)
  }

  /** Drops uploads that have been idle for a day. */
  sweep(): void {
    const dropped = this.#dropUntouched(UNTOUCHED_MS_MAX)
    if (dropped > 0) this.#log.info({ uploads: dropped }, 'uploads.expired')
  }

  [Symbol.dispose](): void {
    this.#sweeping[Symbol.dispose]()
  }

  async #using<T>(
    name: RepositoryName,
    id: string,
    signal: AbortSignal,
    work: (file: UploadFile) => Promise<T>,
  ): Promise<T> {
    const { algorithm } = this.#rowOf(name, id)
    this.#refuseBusy(id)
    const state = this.#states.get(id) ?? { sizeBytes: 0, hashes: undefined, isBusy: false, file: undefined }
    this.#states.set(id, state)
    state.isBusy = true
    let file: UploadFile | undefined
    try {
      this.#sql.touch.run(this.#now(), 1, id)
      // Someone may have deleted it to make room.
      mkdirSync(this.#directory, { recursive: true, mode: 0o700 })
      file = await UploadFile.open(this.#pathOf(id), state.hashes, algorithm === 'sha512', signal)
      state.file = file
      return await work(file)
    } catch (cause) {
      const error = diskError(cause, this.#directory)
      if (error instanceof AgentError && error.code === 'limit') this.#drop(id)
      throw error
    } finally {
      state.isBusy = false
      state.file = undefined
      // If the upload was dropped in the meantime, its space is already released.
      if (file !== undefined && this.#states.get(id) === state) {
        this.#blobs.giveRoom(state.sizeBytes - file.sizeBytes)
        state.sizeBytes = file.sizeBytes
        state.hashes = file.hashes
        this.#sql.touch.run(this.#now(), 1, id)
      }
      await file?.close()
    }
  }

  async #take(id: string, file: UploadFile, { bytes, range, lengthBytes }: Chunk): Promise<void> {
    const state = this.#states.get(id)
    if (state === undefined) throw unknown(id)
    if (range !== undefined && range.offset !== file.sizeBytes) {
      const message = `the chunk begins at byte ${range.offset}, but ${file.sizeBytes} bytes have been received`
      throw new OciError('BLOB_UPLOAD_INVALID', message, { status: 416 })
    }
    const declared = range?.length ?? lengthBytes
    if (range !== undefined && lengthBytes !== undefined && lengthBytes !== range.length)
      throw wrongSize(lengthBytes, range.length)
    let received = 0
    await file.append(bytes, (more) => {
      if (this.#states.get(id) !== state) throw unknown(id)
      if (declared !== undefined && received + more > declared) throw wrongSize(received + more, declared)
      this.#takeRoom(more, state.sizeBytes + more)
      received += more
      state.sizeBytes += more
    })
    if (declared !== undefined && received < declared) throw wrongSize(received, declared)
  }

  #takeRoom(bytes: number, uploadBytes: number): void {
    try {
      this.#blobs.takeRoom(bytes, uploadBytes)
    } catch (error) {
      if (this.#dropUntouched(IDLE_MS_MIN, true) === 0) throw error
      this.#blobs.takeRoom(bytes, uploadBytes)
    }
  }

  async #adopt(
    name: RepositoryName,
    id: string,
    file: UploadFile,
    { blob, digest }: { blob: Digest; digest: OciDigest },
  ): Promise<void> {
    const pin = `${TEMPORARY_PIN}upload/${id}`
    const { sizeBytes } = file
    this.#blobs.pin(blob, pin)
    try {
      if (!this.#blobs.has(blob)) await this.#blobs.adopt(file.path, { digest: blob, sizeBytes }, { pin })
      this.#repositories.addBlob(name, blob, true, () => {
        this.#repositories.nameBlob(digest, blob)
        this.#sql.drop.run(id)
      })
      this.#forget(id)
    } finally {
      this.#blobs.unpin(blob, pin)
    }
  }

  #rowOf({ space, path }: RepositoryName, id: string): Row {
    const row = this.#sql.get.get(id) as Row | undefined
    if (row === undefined || row.space !== space || row.path !== path) throw unknown(id)
    return row
  }

  #refuseBusy(id: string): void {
    if (!this.#states.get(id)?.isBusy) return
    throw new OciError('BLOB_UPLOAD_INVALID', 'another request is writing to this upload', { status: 416 })
  }

  #drop(id: string): void {
    this.#sql.drop.run(id)
    this.#forget(id)
  }

  /** Cleans up after the row has been deleted. */
  #forget(id: string): void {
    this.#blobs.giveRoom(this.#states.get(id)?.sizeBytes ?? 0)
    this.#states.delete(id)
    rmSync(this.#pathOf(id), { force: true })
  }

  #dropUntouched(ms: number, withBytes = false): number {
    const all = this.#sql.untouched.all(this.#now() - ms, Number(withBytes)) as { id: string }[]
    const idle = all.filter(({ id }) => !this.#states.get(id)?.isBusy)
    for (const { id } of idle) this.#drop(id)
    return idle.length
  }

  /** Drops the least recently used upload, preferring empty ones. */
  #dropOldest(): void {
    for (const row of this.#sql.oldest.iterate()) {
      const { id } = row as { id: string }
      if (this.#states.get(id)?.isBusy) continue
      this.#drop(id)
      return
    }
  }

  #pathOf(id: string): string {
    return entryIn(this.#directory, id)
  }

  /** A file without a row was a blob already, or cancelled; a row without a file has no bytes yet. */
  #recover(): void {
    mkdirSync(this.#directory, { recursive: true, mode: 0o700 })
    const ids = new Set((this.#sql.ids.all() as { id: string }[]).map(({ id }) => id))
    for (const name of readdirSync(this.#directory)) {
      const path = join(this.#directory, name)
      if (!ids.has(name)) {
        rmSync(path, { force: true })
        continue
      }
      const { size: sizeBytes } = statSync(path)
      this.#blobs.giveRoom(-sizeBytes)
      this.#states.set(name, { sizeBytes, hashes: undefined, isBusy: false, file: undefined })
    }
  }
}

function unknown(id: string): OciError {
  return new OciError('BLOB_UPLOAD_UNKNOWN', `there is no upload ${id.slice(0, 100)} in this repository`)
}

function wrongSize(bytes: number, declaredBytes: number): OciError {
  return new OciError('SIZE_INVALID', `received ${bytes} bytes, expected ${declaredBytes}`)
}
