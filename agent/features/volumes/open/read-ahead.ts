/**
 * Reads the files of one mount. What was asked for is fetched first, and alone. Only a reader that goes on in sequence gets blocks ahead of
 * it, and a seek cancels them. The kernel's page cache does all other caching.
 */

const BLOCK_BYTES = 512 * 1024
/** Per reader: enough for 40 MB/s at a round trip of 50 ms. */
const AHEAD_BLOCKS_MAX = 4
/** For all readers together: 16 MiB. */
const BLOCKS_MAX = 32
const FETCHING_MAX = 8
/** The kernel sends neighbouring reads of up to 128 KiB in parallel, so they may arrive out of order. */
const NEAR_BYTES = 256 * 1024

export type OpenFile = {
  sizeBytes: number
  fetch(offset: number, length: number, signal?: AbortSignal): Promise<Uint8Array>
}

type Block = { file: OpenFile; index: number; bytes: Promise<Uint8Array>; cancel: AbortController; readers: number }

export class ReadAhead {
  /** Oldest first. */
  readonly #blocks = new Set<Block>()
  readonly #runs = new WeakMap<OpenFile, { end: number; bytes: number }>()
  #fetching = 0

  /** Shorter than `length` only at the end of the file. */
  async read(file: OpenFile, offset: number, length: number): Promise<Uint8Array[]> {
    const end = Math.min(offset + length, file.sizeBytes)
    const parts: Promise<Uint8Array>[] = []
    for (let at = offset; at < end;) {
      const index = Math.floor(at / BLOCK_BYTES)
      const to = Math.min(end, (index + 1) * BLOCK_BYTES)
      const block = this.#find(file, index)
      parts.push(block === undefined ? file.fetch(at, to - at) : partOf(block, at, to))
      at = to
    }
    this.#follow(file, offset, end)
    return await Promise.all(parts)
  }

  close(file: OpenFile): void {
    for (const block of this.#blocks) if (block.file === file) this.#drop(block)
  }

  #follow(file: OpenFile, offset: number, end: number): void {
    const before = this.#runs.get(file)
    const isSequel = before !== undefined && Math.abs(offset - before.end) <= NEAR_BYTES
    const bytes = (isSequel ? before.bytes : 0) + end - offset
    this.#runs.set(file, { end, bytes })
    if (!isSequel) this.close(file)
    for (const block of this.#blocks)
      if (block.file === file && (block.index + 1) * BLOCK_BYTES < offset - NEAR_BYTES) this.#drop(block)
    const first = Math.ceil(end / BLOCK_BYTES)
    const last = first + Math.min(AHEAD_BLOCKS_MAX, Math.floor(bytes / BLOCK_BYTES))
    for (let index = first; index < last && index * BLOCK_BYTES < file.sizeBytes; index++)
      if (this.#fetching < FETCHING_MAX && this.#find(file, index) === undefined) this.#fetch(file, index)
  }

  #fetch(file: OpenFile, index: number): void {
    const [oldest] = this.#blocks
    if (oldest !== undefined && this.#blocks.size >= BLOCKS_MAX) this.#drop(oldest)
    const cancel = new AbortController()
    const offset = index * BLOCK_BYTES
    const bytes = file.fetch(offset, Math.min(BLOCK_BYTES, file.sizeBytes - offset), cancel.signal)
    const block = { file, index, bytes, cancel, readers: 0 }
    this.#blocks.add(block)
    this.#fetching++
    void bytes.catch(() => this.#blocks.delete(block)).then(() => this.#fetching--)
  }

  #find(file: OpenFile, index: number): Block | undefined {
    return this.#blocks.values().find((block) => block.file === file && block.index === index)
  }

  #drop(block: Block): void {
    this.#blocks.delete(block)
    if (block.readers === 0) block.cancel.abort()
  }
}

async function partOf(block: Block, from: number, to: number): Promise<Uint8Array> {
  const start = block.index * BLOCK_BYTES
  block.readers++
  try {
    return (await block.bytes).subarray(from - start, to - start)
  } finally {
    block.readers--
  }
}
