/**
 * A minimal streaming reader and writer for POSIX ustar archives of regular files. Input is untrusted: entries are read one at a time, nothing is
 * written to disk here, and anything but a regular file with a plain name is rejected.
 */

const BLOCK_BYTES = 512
/** ustar has a hundred bytes for a name. */
const NAME_LENGTH_MAX = 100
/** Of one file: eleven octal digits. */
const FILE_BYTES_MAX = 8 ** 11 - 1
/** More than any backup or report has; bounds the work on a hostile archive. */
const ENTRIES_MAX = 10_000

export type TarFile = {
  name: string
  /** 0o600 by default. */
  mode?: number
  sizeBytes: number
  bytes: AsyncIterable<Uint8Array> | Iterable<Uint8Array>
}

/**
 * `madeMs` is the Unix time given to all files. `anyName` uses GNU's extension for names, which `readTar` does not accept.
 *
 * @throws {RangeError} for a name or size that tar cannot represent
 */
export async function* writeTar(
  files: AsyncIterable<TarFile> | Iterable<TarFile>,
  madeMs: number,
  { anyName = false } = {},
): AsyncGenerator<Uint8Array> {
  for await (const { name, mode, sizeBytes, bytes } of files) {
    if (anyName) {
      const long = Buffer.from(`${name}\0`)
      yield Buffer.concat([
        header('././@LongLink', long.byteLength, 0, 0, 'L'),
        long,
        new Uint8Array(padding(long.byteLength)),
      ])
    }
    yield header(anyName ? 'file' : name, sizeBytes, madeMs, mode)
    let left = sizeBytes
    for await (const chunk of bytes) {
      left -= chunk.byteLength
      if (left < 0) break
      yield chunk
    }
    if (left !== 0) throw new RangeError(`${name} is not ${sizeBytes} bytes long`)
    yield new Uint8Array(padding(sizeBytes))
  }
  yield new Uint8Array(2 * BLOCK_BYTES)
}

/** Each file's bytes have to be read to their end before the next one. @throws {Error} that says what is wrong with the archive */
export async function* readTar(archive: AsyncIterable<Uint8Array>): AsyncGenerator<TarFile> {
  const source = new Source(archive)
  for (let entries = 0; ; entries++) {
    if (entries > ENTRIES_MAX) throw new Error('it has too many files')
    const block = await source.take(BLOCK_BYTES)
    if (block.every((byte) => byte === 0)) return await source.end()
    const { name, sizeBytes } = readHeader(block)
    let isRead = false
    async function* bytes() {
      for (let left = sizeBytes; left > 0; ) {
        const chunk = await source.some(left)
        left -= chunk.byteLength
        yield chunk
      }
      await source.take(padding(sizeBytes))
      isRead = true
    }
    yield { name, sizeBytes, bytes: bytes() }
    if (!isRead) throw new Error('an entry was not read to its end')
  }
}

function header(name: string, sizeBytes: number, madeMs: number, mode = 0o600, type = '0'): Uint8Array {
  if (!/^[\x21-\x7e]+$/.test(name) || name.length > NAME_LENGTH_MAX)
    throw new RangeError(`invalid name for a tar entry: ${name}`)
  if (sizeBytes > FILE_BYTES_MAX) throw new RangeError(`${name} is too large for tar`)
  const block = Buffer.alloc(BLOCK_BYTES)
  const octal = (value: number, at: number, length: number) =>
    block.write(`${value.toString(8).padStart(length - 1, '0')}\0`, at, 'latin1')
  block.write(name, 0, 'latin1')
  octal(mode, 100, 8)
  octal(0, 108, 8)
  octal(0, 116, 8)
  octal(sizeBytes, 124, 12)
  octal(Math.floor(madeMs / 1_000), 136, 12)
  block.write(`        ${type}`, 148, 'latin1')
  block.write('ustar\x0000', 257, 'latin1')
  block.write(`${checksum(block).toString(8).padStart(6, '0')}\0 `, 148, 'latin1')
  return block
}

function readHeader(block: Buffer): { name: string; sizeBytes: number } {
  const text = (at: number, length: number) => block.toString('latin1', at, at + length).replace(/[\0 ].*$/s, '')
  const said = text(148, 8)
  if (!/^[0-7]{1,7}$/.test(said) || Number.parseInt(said, 8) !== checksum(block))
    throw new Error('a tar header is damaged')
  const [name, size, type] = [text(0, NAME_LENGTH_MAX), text(124, 12), block.toString('latin1', 156, 157)]
  if (!/^[0-7]{1,11}$/.test(size) || !/^[\x21-\x7e]+$/.test(name)) throw new Error('a tar header is malformed')
  if (type !== '0' && type !== '\0') throw new Error(`${name} is not a regular file`)
  return { name, sizeBytes: Number.parseInt(size, 8) }
}

/** A header's checksum, with the checksum field counted as spaces. */
function checksum(block: Buffer): number {
  return block.reduce((sum, byte, at) => sum + (at >= 148 && at < 156 ? 0x20 : byte), 0)
}

function padding(sizeBytes: number): number {
  return (BLOCK_BYTES - (sizeBytes % BLOCK_BYTES)) % BLOCK_BYTES
}

/** Reads a byte stream in the requested lengths. */
class Source {
  readonly #chunks: AsyncIterator<Uint8Array>
  #left: Buffer = Buffer.alloc(0)

  constructor(archive: AsyncIterable<Uint8Array>) {
    this.#chunks = archive[Symbol.asyncIterator]()
  }

  async take(length: number): Promise<Buffer> {
    const parts: Buffer[] = []
    for (let missing = length; missing > 0; ) {
      const part = await this.some(missing)
      parts.push(part)
      missing -= part.byteLength
    }
    return Buffer.concat(parts)
  }

  /** Drains the input, since an error at its end invalidates the whole archive. */
  async end(): Promise<void> {
    while ((await this.#chunks.next()).done !== true) {
      // An archive ends with any amount of zero padding.
    }
  }

  /** Between one and `most` bytes. */
  async some(most: number): Promise<Buffer> {
    while (this.#left.byteLength === 0) {
      const { value, done } = await this.#chunks.next()
      if (done === true) throw new Error('it ends too early')
      this.#left = Buffer.from(value.buffer, value.byteOffset, value.byteLength)
    }
    const part = this.#left.subarray(0, most)
    this.#left = this.#left.subarray(part.byteLength)
    return part
  }
}
