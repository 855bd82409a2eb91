/** A regular file that is open for reading, and its blocks as a tree lists them. */
import { hash } from 'node:crypto'
import { closeSync, fstatSync, readSync, type Stats } from 'node:fs'
import { BLOCK_BYTES_MAX, chunkingOf, type TreeVersion } from '../../../../../protocols/artifact/blocks.ts'
import type { Block, FileContent, SizedBlob } from '../../../../../protocols/artifact/entry.ts'
import { chunkLength } from '../../../../../protocols/chunking.ts'
import { type Directory, isSameFile, unlessGone } from './directory.ts'

const READ_BYTES = 2 * BLOCK_BYTES_MAX

export type Blob = { digest: string; bytes: Buffer }

export class OpenFile implements Disposable {
  /** From when it was opened. */
  readonly stats: Stats
  readonly #fd: number

  /** Undefined if it is gone, or no regular file. */
  static at(root: Directory, path: string): OpenFile | undefined {
    const fd = unlessGone(() => root.open(path).fd)
    const file = fd === undefined ? undefined : new OpenFile(fd)
    if (file?.stats.isFile()) return file
    file?.[Symbol.dispose]()
    return undefined
  }

  private constructor(fd: number) {
    this.#fd = fd
    this.stats = fstatSync(fd)
  }

  [Symbol.dispose](): void {
    closeSync(this.#fd)
  }

  get isUnchanged(): boolean {
    return isSameFile(fstatSync(this.#fd), this.stats)
  }

  /** Undefined if the file ends first. */
  read(offset: number, sizeBytes: number): Buffer | undefined {
    const bytes = Buffer.allocUnsafe(sizeBytes)
    for (let at = 0; at < sizeBytes;) {
      const readBytes = readSync(this.#fd, bytes, at, sizeBytes - at, offset + at)
      if (readBytes === 0) return undefined
      at += readBytes
    }
    return bytes
  }

  /** Ends early if the file changes. */
  *blocks(version: TreeVersion): Generator<Blob> {
    const { size } = this.stats
    const chunking = chunkingOf(size, version)
    for (let offset = 0; offset < size;) {
      const window = this.read(offset, Math.min(READ_BYTES, size - offset))
      if (window === undefined || !this.isUnchanged) return
      const isLast = offset + window.byteLength === size
      for (let at = 0; at < window.byteLength;) {
        const length = chunkLength(window, at, chunking)
        // The block may go on beyond the window.
        if (!isLast && at > 0 && at + length === window.byteLength) break
        const bytes = window.subarray(at, at + length)
        yield { digest: hash('sha256', bytes), bytes }
        at += length
        offset += length
      }
    }
  }

  /** Takes all that `blocks` has yielded. Undefined if that ended early. */
  contentOf(blocks: readonly SizedBlob[]): FileContent | undefined {
    const lengths = blocks.map(({ sizeBytes }) => sizeBytes)
    const sizeBytes = lengths.reduce((sum, length) => sum + length, 0)
    if (sizeBytes !== this.stats.size) return undefined
    const digests = blocks.map(({ digest }) => digest).join('')
    return lengths.length > 1 ? { sizeBytes, blocks: digests, lengths } : { sizeBytes, blocks: digests }
  }
}

/** Joins parts of files. Undefined unless the result has this digest. */
export function readBlob(
  root: Directory,
  digest: string,
  parts: readonly (Omit<Block, 'digest'> & { path: string })[],
): Buffer | undefined {
  const chunks: Buffer[] = []
  using _kept = root.keepOpen()
  for (const { path, offset, sizeBytes } of parts) {
    using file = OpenFile.at(root, path)
    const chunk = file?.read(offset, sizeBytes)
    if (chunk === undefined) return undefined
    chunks.push(chunk)
  }
  const bytes = chunks.length === 1 ? (chunks[0] as Buffer) : Buffer.concat(chunks)
  return hash('sha256', bytes) === digest ? bytes : undefined
}
