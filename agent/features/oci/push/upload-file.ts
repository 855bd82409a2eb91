/**
 * The file behind one upload, hashed as it grows. Its contents survive a restart; the hash state is rebuilt from them
 * on resumption.
 *
 * Data is written in large batches, each while the next is received. Flushing is left to the operating system until the
 * end, because starting it earlier proved slower overall.
 */
import { createHash, type Hash } from 'node:crypto'
import { type FileHandle, open } from 'node:fs/promises'
import { AgentError } from '../../../base/error.ts'

/** Large enough to amortize the system call, and small enough to stay in the CPU cache. */
const STEP_BYTES = 1024 * 1024
/** Write buffer limit. On a busy machine the writer thread is delayed, which should not stall the sender each time. */
const WAITING_BYTES_MAX = 4 * 1024 * 1024
/** A client that sends single bytes creates a buffer for each. This stays below the limit of one writev call. */
const WAITING_CHUNKS_MAX = 512

export type Hashes = { readonly sha256: Hash; readonly sha512: Hash | undefined }

export class UploadFile {
  readonly path: string
  readonly #file: FileHandle
  readonly #hashes: Hashes
  #sizeBytes: number
  #hashedBytes: number

  private constructor(path: string, file: FileHandle, hashes: Hashes, sizeBytes: number) {
    this.path = path
    this.#file = file
    this.#hashes = hashes
    this.#sizeBytes = sizeBytes
    this.#hashedBytes = sizeBytes
  }

  /** Opens the file for appending. `hashes` cover its current contents, if known. */
  static async open(
    path: string,
    hashes: Hashes | undefined,
    withSha512: boolean,
    signal: AbortSignal,
  ): Promise<UploadFile> {
    const file = await open(path, hashes === undefined ? 'a+' : 'r+', 0o600)
    try {
      const { size } = await file.stat()
      if (hashes !== undefined) return new UploadFile(path, file, hashes, size)
      const fresh = { sha256: createHash('sha256'), sha512: withSha512 ? createHash('sha512') : undefined }
      for await (const chunk of chunksOf(file, size, signal)) update(fresh, chunk)
      return new UploadFile(path, file, fresh, size)
    } catch (error) {
      await file.close()
      throw error
    }
  }

  /** Bytes written, excluding buffered ones. */
  get sizeBytes(): number {
    return this.#sizeBytes
  }

  /** Hashes of the whole file. Undefined after a failed write: the contents are valid, but must be rehashed. */
  get hashes(): Hashes | undefined {
    return this.#hashedBytes === this.#sizeBytes ? this.#hashes : undefined
  }

  get sha256(): string {
    return this.#hashes.sha256.copy().digest('hex')
  }

  /**
   * Appends the chunks and takes ownership of their memory. Data received before a sender failure is kept. `onBytes` is
   * called before each chunk and may throw to reject it.
   * @throws any error from the sender, the disk or `onBytes`
   */
  async append(chunks: AsyncIterable<Uint8Array>, onBytes: (bytes: number) => void): Promise<void> {
    let waiting: Uint8Array[] = []
    let waitingBytes = 0
    let writing: Promise<void> | undefined
    let failure: unknown
    const drain = async () => {
      while (waitingBytes > 0) {
        const [step, bytes] = [waiting, waitingBytes]
        waiting = []
        waitingBytes = 0
        await this.#write(step, bytes)
      }
    }
    const begin = () =>
      drain()
        .catch((error: unknown) => {
          failure = error
        })
        .finally(() => {
          writing = undefined
        })
    try {
      for await (const chunk of chunks) {
        onBytes(chunk.byteLength)
        update(this.#hashes, chunk)
        this.#hashedBytes += chunk.byteLength
        waiting.push(chunk)
        waitingBytes += chunk.byteLength
        if (waitingBytes >= STEP_BYTES || waiting.length >= WAITING_CHUNKS_MAX) writing ??= begin()
        if (waitingBytes >= WAITING_BYTES_MAX || waiting.length >= WAITING_CHUNKS_MAX) await writing
        if (failure !== undefined) break
      }
    } finally {
      await writing
      if (failure === undefined) await drain()
    }
    if (failure !== undefined) throw failure as Error
  }

  async close(): Promise<void> {
    await this.#file.close()
  }

  /** The file's SHA-512. Rereads the file unless it was computed during the upload. */
  async sha512(signal: AbortSignal): Promise<string> {
    if (this.#hashes.sha512 !== undefined) return this.#hashes.sha512.copy().digest('hex')
    const hash = createHash('sha512')
    for await (const chunk of chunksOf(this.#file, this.#sizeBytes, signal)) hash.update(chunk)
    return hash.digest('hex')
  }

  async #write(step: Uint8Array[], bytes: number): Promise<void> {
    const { bytesWritten } = await this.#file.writev(step, this.#sizeBytes)
    if (bytesWritten < bytes) {
      const rest = Buffer.concat(step).subarray(bytesWritten)
      for (let at = 0; at < rest.byteLength;) {
        at += (await this.#file.write(rest, at, rest.byteLength - at, this.#sizeBytes + bytesWritten + at)).bytesWritten
      }
    }
    this.#sizeBytes += bytes
  }
}

function update({ sha256, sha512 }: Hashes, chunk: Uint8Array): void {
  sha256.update(chunk)
  sha512?.update(chunk)
}

async function* chunksOf(file: FileHandle, sizeBytes: number, signal: AbortSignal): AsyncGenerator<Uint8Array> {
  const buffer = Buffer.allocUnsafeSlow(Math.min(STEP_BYTES, sizeBytes))
  for (let at = 0; at < sizeBytes;) {
    signal.throwIfAborted()
    const { bytesRead } = await file.read(buffer, 0, Math.min(buffer.byteLength, sizeBytes - at), at)
    if (bytesRead === 0) throw new AgentError('corrupt', 'the upload was truncated on disk')
    at += bytesRead
    yield buffer.subarray(0, bytesRead)
  }
}
