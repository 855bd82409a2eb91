/**
 * A minimal streaming reader and writer for POSIX ustar archives of regular files. Input is untrusted: entries are read one at a time, nothing is
 * written to disk here, and only what `writeTar` produces is accepted. So another tar finds the same files, and no other mode, owner or path.
 *
 * Archives for Podman also need directories, links and long names. They are put together from `tarHeader`, `tarPadding` and `tarEnd`.
 */

const BLOCK_BYTES = 512
/** ustar has a hundred bytes for a name. */
const NAME_LENGTH_MAX = 100
/** Of one file: eleven octal digits. */
const FILE_BYTES_MAX = 8 ** 11 - 1
/** More than any backup or report has; bounds the work on a hostile archive. */
const ENTRIES_MAX = 10_000
const FILE_MODE = 0o600
const FLAGS = { file: '0', symlink: '2', directory: '5' }
const LONG_NAME = Buffer.from('././@LongLink')

export type TarFile = { name: string; sizeBytes: number; bytes: AsyncIterable<Uint8Array> | Iterable<Uint8Array> }

/** Names and targets may be any bytes. */
export type TarEntry = { name: string | Uint8Array; mode: number } & (
  | { type: 'file'; sizeBytes: number }
  | { type: 'directory' }
  | { type: 'symlink'; target: string | Uint8Array }
)

/** `madeMs` is the Unix time given to all files. @throws {RangeError} for a name or size that tar cannot represent */
export async function* writeTar(
  files: AsyncIterable<TarFile> | Iterable<TarFile>,
  madeMs: number,
): AsyncGenerator<Uint8Array> {
  for await (const { name, sizeBytes, bytes } of files) {
    if (!/^[\x21-\x7e]+$/.test(name) || name.length > NAME_LENGTH_MAX)
      throw new RangeError(`invalid name for a tar entry: ${name}`)
    yield tarHeader({ type: 'file', name, mode: FILE_MODE, sizeBytes }, madeMs)
    let left = sizeBytes
    for await (const chunk of bytes) {
      left -= chunk.byteLength
      if (left < 0) break
      yield chunk
    }
    if (left !== 0) throw new RangeError(`${name} is not ${sizeBytes} bytes long`)
    yield tarPadding(sizeBytes)
  }
  yield tarEnd()
}

/** A long name or target goes before the header, in GNU tar's way. @throws {RangeError} for a size that tar cannot represent */
export function tarHeader(entry: TarEntry, madeMs: number): Uint8Array {
  const name = Buffer.from(entry.name)
  const target = Buffer.from(entry.type === 'symlink' ? entry.target : '')
  const sizeBytes = entry.type === 'file' ? entry.sizeBytes : 0
  if (sizeBytes > FILE_BYTES_MAX) throw new RangeError(`${name.toString()} is too large for tar`)
  const long = (flag: string, text: Buffer) => {
    if (text.byteLength <= NAME_LENGTH_MAX) return []
    const fields = { name: LONG_NAME, target: Buffer.alloc(0), flag, mode: 0, sizeBytes: text.byteLength + 1 }
    return [header(fields, 0), text, new Uint8Array(1), tarPadding(fields.sizeBytes)]
  }
  const own = header({ name, target, flag: FLAGS[entry.type], mode: entry.mode, sizeBytes }, madeMs)
  return Buffer.concat([...long('K', target), ...long('L', name), own])
}

/** Follows a file's bytes. */
export function tarPadding(sizeBytes: number): Uint8Array {
  return new Uint8Array(padding(sizeBytes))
}

export function tarEnd(): Uint8Array {
  return new Uint8Array(2 * BLOCK_BYTES)
}

/** A whole entry, for a small file. */
export function tarFile(name: string, content: string | Uint8Array, mode: number, madeMs: number): Uint8Array {
  const bytes = Buffer.from(content)
  const sizeBytes = bytes.byteLength
  return Buffer.concat([tarHeader({ type: 'file', name, mode, sizeBytes }, madeMs), bytes, tarPadding(sizeBytes)])
}

/**
 * Gives every entry of an archive from `tarHeader` this Unix time, and appends the entries `more`, which replace those of the same name.
 * @throws {Error} that says what is wrong with the archive
 */
export async function* redateTar(
  archive: AsyncIterable<Uint8Array>,
  madeMs: number,
  more: readonly Uint8Array[] = [],
): AsyncGenerator<Uint8Array> {
  for await (const { block, body } of entriesOf(archive)) {
    yield dated(block, madeMs)
    yield* body
  }
  yield* more
  yield tarEnd()
}

/** The last file of that short name in an archive from `tarHeader`, unless it is too large. @throws {Error} as `redateTar` does */
export async function fileInTar(
  archive: AsyncIterable<Uint8Array>,
  name: string,
  bytesMax: number,
): Promise<Buffer | undefined> {
  let found: Buffer | undefined
  for await (const { block, sizeBytes, body } of entriesOf(archive)) {
    const isWanted = block.toString('utf8', 0, NAME_LENGTH_MAX).replace(/\0.*/s, '') === name && sizeBytes <= bytesMax
    const chunks: Buffer[] = []
    for await (const chunk of body) if (isWanted) chunks.push(Buffer.from(chunk))
    if (isWanted) found = Buffer.concat(chunks).subarray(0, sizeBytes)
  }
  return found
}

/** Each `body` includes its padding, and has to be read to its end before the next entry. */
async function* entriesOf(archive: AsyncIterable<Uint8Array>) {
  const source = new Source(archive)
  for (;;) {
    const block = await source.take(BLOCK_BYTES)
    if (block.every((byte) => byte === 0)) return await source.end()
    const size = block.toString('latin1', 124, 135)
    if (!/^[0-7]{11}$/.test(size)) throw new Error('a tar header is malformed')
    const sizeBytes = Number.parseInt(size, 8)
    yield { block, sizeBytes, body: source.chunks(sizeBytes + padding(sizeBytes)) }
  }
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
      yield* source.chunks(sizeBytes)
      await source.take(padding(sizeBytes))
      isRead = true
    }
    yield { name, sizeBytes, bytes: bytes() }
    if (!isRead) throw new Error('an entry was not read to its end')
  }
}

function header(
  {
    name,
    target,
    flag,
    mode,
    sizeBytes,
  }: { name: Buffer; target: Buffer; flag: string; mode: number; sizeBytes: number },
  madeMs: number,
): Uint8Array {
  const block = Buffer.alloc(BLOCK_BYTES)
  const octal = (value: number, at: number, length: number) =>
    block.write(`${value.toString(8).padStart(length - 1, '0')}\0`, at, 'latin1')
  name.copy(block, 0, 0, NAME_LENGTH_MAX)
  octal(mode, 100, 8)
  octal(0, 108, 8)
  octal(0, 116, 8)
  octal(sizeBytes, 124, 12)
  block.write(flag, 156, 'latin1')
  target.copy(block, 157, 0, NAME_LENGTH_MAX)
  block.write('ustar\x0000', 257, 'latin1')
  return dated(block, madeMs)
}

/** Writes the time into a header, and then its checksum. */
function dated(block: Buffer, madeMs: number): Buffer {
  const seconds = Math.floor(madeMs / 1_000)
  block.write(`${seconds.toString(8).padStart(11, '0')}\0`, 136, 'latin1')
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
  const [sizeBytes, madeMs] = [Number.parseInt(size, 8), 1_000 * Number.parseInt(text(136, 12), 8)]
  if (!block.equals(tarHeader({ type: 'file', name, mode: FILE_MODE, sizeBytes }, madeMs)))
    throw new Error(`${name} has an unexpected mode, owner or path`)
  return { name, sizeBytes }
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
    return Buffer.concat(await Array.fromAsync(this.chunks(length)))
  }

  async *chunks(length: number): AsyncGenerator<Buffer> {
    for (let missing = length; missing > 0;) {
      const part = await this.#some(missing)
      missing -= part.byteLength
      yield part
    }
  }

  /** Drains the input, since an error at its end invalidates the whole archive. Only zeros may follow: some programs read on. */
  async end(): Promise<void> {
    for (let next: IteratorResult<Uint8Array> = { value: this.#left }; !next.done; next = await this.#chunks.next())
      if (Buffer.compare(next.value, new Uint8Array(next.value.byteLength)) !== 0)
        throw new Error('it has data after its end')
  }

  /** Between one and `most` bytes. */
  async #some(most: number): Promise<Buffer> {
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
