/**
 * Streaming decompression of NARs and HTTP bodies. gzip, brotli and zstd run in Node's thread pool. Node has no xz, so that uses the `xz`
 * program if installed, or else WebAssembly on the main thread, which is several times slower and handles one stream at a time.
 *
 * A file may consist of several zstd frames, xz streams or gzip members. Only the compression format is checked: the caller must verify the hash.
 *
 * The caller must also limit the output. That bounds the work, since input that yields too little is refused, and the memory, which fills as output is
 * produced.
 */

import { spawn } from 'node:child_process'
import { Readable } from 'node:stream'
import { constants, createBrotliDecompress, createGunzip, createInflate, createZstdDecompress } from 'node:zlib'
import { onAbort } from './abort.ts'
import { AgentError, reasonOf } from './error.ts'

export type Compression = 'none' | 'gzip' | 'br' | 'zstd' | 'xz'

/** Names as used in a narinfo's `Compression` field and in Content-Encoding, and the NAR file suffix. */
const METHODS: readonly { compression: Compression; names: readonly string[]; suffix: string }[] = [
  { compression: 'none', names: ['none', 'identity', ''], suffix: '.nar' },
  { compression: 'gzip', names: ['gzip', 'x-gzip'], suffix: '.nar.gz' },
  { compression: 'br', names: ['br'], suffix: '.nar.br' },
  { compression: 'zstd', names: ['zstd'], suffix: '.nar.zst' },
  { compression: 'xz', names: ['xz'], suffix: '.nar.xz' },
]
/** The supported methods, for messages. */
export const COMPRESSIONS: string = METHODS.map(({ compression }) => compression).join(', ')
/** How much of the stderr of `xz` goes into an error message. */
const STDERR_LENGTH_MAX = 200
/** `xz -9` needs 65 MiB, but a file's header may ask for gigabytes. */
const XZ_MEMORY_BYTES_MAX = 80 * 1024 * 1024
/** How far input may exceed output: more than a decoder reads ahead, and than any format adds to random data. */
const EXCESS = { bytes: 2 * 1024 * 1024, share: 1 / 8 }
const PIECE_BYTES_MAX = 128 * 1024
/** 8 MiB, the largest window of zstd as a content encoding (RFC 9659). */
const HTTP_WINDOW_LOG_MAX = 23
/** The last bytes of every xz stream. */
const XZ_FOOTER_MAGIC = Buffer.from('YZ')

/** Undefined for unsupported methods: bzip2, lz4, lzip. */
export function compressionNamed(name: string): Compression | undefined {
  return METHODS.find(({ names }) => names.includes(name.toLowerCase()))?.compression
}

/** Splits a NAR file name into its stem and compression method. */
export function compressionOfFile(file: string): { stem: string; compression: Compression } | undefined {
  const found = METHODS.findLast(({ suffix }) => file.endsWith(suffix))
  return found && { stem: file.slice(0, -found.suffix.length), compression: found.compression }
}

/** @throws {AgentError} `corrupt` during reading if the data is not in this format; anything that `chunks` throws */
export async function* decompressed(
  chunks: AsyncIterable<Uint8Array>,
  compression: Compression | keyof typeof DECOMPRESSORS,
  signal: AbortSignal,
): AsyncGenerator<Uint8Array> {
  if (compression === 'none') {
    yield* chunks
    return
  }
  // Errors from the source must not be reported as corrupt data.
  let failure: unknown
  const input = watched(chunks, (error) => (failure ??= error))
  let leftBytes = EXCESS.bytes
  const spend = (sizeBytes: number) => {
    leftBytes -= sizeBytes
    if (leftBytes >= 0) return
    failure ??= new AgentError('corrupt', 'the compressed data is mostly padding')
    throw failure as Error
  }
  // Object mode preserves the chunk boundaries.
  const source = Readable.from(counted(input, spend), { highWaterMark: 1 })
  // The source may still fail after its reader has left.
  source.on('error', () => undefined)
  try {
    const output = compression === 'xz' ? unxz(source, signal) : through(source, DECOMPRESSORS[compression](), signal)
    yield* counted(output, (sizeBytes) => {
      // Not saved up, or a run of zeros would pay for any amount of costly input.
      leftBytes = Math.min(EXCESS.bytes, leftBytes + sizeBytes * (1 + EXCESS.share))
    })
  } catch (cause) {
    if (failure !== undefined) throw failure as Error
    signal.throwIfAborted()
    if (cause instanceof AgentError) throw cause
    throw new AgentError(
      'corrupt',
      `the bytes are not compressed with ${compression}, or need too much memory: ${reasonOf(cause)}`,
      { cause },
    )
  } finally {
    source.destroy()
  }
}

const DECOMPRESSORS = {
  gzip: createGunzip,
  deflate: createInflate,
  br: createBrotliDecompress,
  zstd: createZstdDecompress,
  'HTTP zstd': () => createZstdDecompress({ params: { [constants.ZSTD_d_windowLogMax]: HTTP_WINDOW_LOG_MAX } }),
}

/** Large chunks are split, so that the input is not counted far ahead of its decoder. */
async function* counted(chunks: AsyncIterable<Uint8Array>, count: (sizeBytes: number) => void) {
  for await (const chunk of chunks) {
    for (let at = 0; at < chunk.byteLength; at += PIECE_BYTES_MAX) {
      const piece = chunk.subarray(at, at + PIECE_BYTES_MAX)
      count(piece.byteLength)
      yield piece
    }
  }
}

async function* watched(chunks: AsyncIterable<Uint8Array>, onError: (error: unknown) => void) {
  try {
    yield* chunks
  } catch (error) {
    onError(error)
    throw error
  }
}

async function* through(
  source: Readable,
  decompressor: NodeJS.ReadWriteStream & Readable,
  signal: AbortSignal,
): AsyncGenerator<Uint8Array> {
  source.once('error', (error) => decompressor.destroy(error))
  using _listening = onAbort(signal, () => decompressor.destroy(signal.reason as Error))
  try {
    yield* source.pipe(decompressor) as AsyncIterable<Uint8Array>
  } finally {
    decompressor.destroy()
  }
}

/** Whether `xz` is installed; undefined until first use. It runs detached from the agent's terminal, which may be root's: see state/owner.ts. */
let hasProgram: boolean | undefined

export async function hasXzProgram(): Promise<boolean> {
  hasProgram ??= await canRun('xz')
  return hasProgram
}

async function* unxz(source: Readable, signal: AbortSignal): AsyncGenerator<Uint8Array> {
  if (await hasXzProgram()) yield* throughProgram(source, signal)
  else yield* throughWasm(source)
}

function canRun(program: string): Promise<boolean> {
  return new Promise((resolve) => {
    const child = spawn(program, ['--version'], { stdio: 'ignore', detached: true })
    child.once('error', () => resolve(false))
    child.once('exit', (code) => resolve(code === 0))
  })
}

async function* throughProgram(source: Readable, signal: AbortSignal): AsyncGenerator<Uint8Array> {
  const child = spawn(
    'xz',
    ['--decompress', '--stdout', '--threads=1', `--memlimit-decompress=${XZ_MEMORY_BYTES_MAX}`],
    {
      stdio: ['pipe', 'pipe', 'pipe'],
      detached: true,
    },
  )
  const ended = new Promise<number | null>((resolve) => child.once('close', resolve))
  const failed = new Promise<never>((_, reject) =>
    child.once('error', (cause) => reject(new AgentError('failed', `cannot run xz: ${reasonOf(cause)}`, { cause }))),
  )
  failed.catch(() => undefined)
  let stderr = ''
  child.stderr.on('data', (bytes: Buffer) => {
    stderr = `${stderr}${bytes.toString()}`.slice(0, STDERR_LENGTH_MAX)
  })
  // xz may close stdin early, on success or failure: its exit code tells which.
  child.stdin.on('error', () => undefined)
  const kill = () => void child.kill('SIGKILL')
  source.once('error', kill)
  using _listening = onAbort(signal, kill)
  try {
    source.pipe(child.stdin)
    yield* child.stdout as AsyncIterable<Uint8Array>
    const code = await Promise.race([failed, ended])
    // That says nothing about the data.
    if (code === null) throw new AgentError('failed', 'xz was killed')
    if (code !== 0) throw new Error(stderr.trim() || 'xz ended early')
  } finally {
    kill()
  }
}

/**
 * The decoder stops after one stream and drops the rest of its last chunk. It therefore gets chunks that end wherever a stream might, and a new
 * decoder continues from there.
 */
async function* throughWasm(source: Readable): AsyncGenerator<Uint8Array> {
  const { default: xz } = await import('xz-decompress')
  const chunks = cutAtXzFooters(source)
  let streams = 0
  for await (const first of chunks) {
    // Zeros pad the space between streams.
    const start = first.findIndex((byte) => byte !== 0)
    if (start < 0) continue
    const stream = new ReadableStream<Uint8Array>(
      {
        start: (controller) => controller.enqueue(first.subarray(start)),
        async pull(controller) {
          const next = await chunks.next()
          if (next.done) controller.close()
          else controller.enqueue(next.value)
        },
      },
      { highWaterMark: 0 },
    )
    yield* new xz.XzReadableStream(stream as never) as unknown as AsyncIterable<Uint8Array>
    streams++
  }
  if (streams === 0) throw new Error('there is no xz stream')
}

/** Ignores `return()`, which would have to wait for a pending read of a stalled source. */
function cutAtXzFooters(chunks: AsyncIterable<Uint8Array>): AsyncIterableIterator<Uint8Array> {
  async function* cut() {
    for await (const { buffer, byteOffset, byteLength } of chunks) {
      const bytes = Buffer.from(buffer, byteOffset, byteLength)
      // The magic may have begun in the previous chunk.
      let at = bytes[0] === XZ_FOOTER_MAGIC[1] ? 1 : 0
      if (at > 0) yield bytes.subarray(0, at)
      while (at < byteLength) {
        const found = bytes.indexOf(XZ_FOOTER_MAGIC, at)
        const end = found < 0 ? byteLength : found + XZ_FOOTER_MAGIC.byteLength
        yield bytes.subarray(at, end)
        at = end
      }
    }
  }
  const pieces = cut()
  const iterator = { next: () => pieces.next(), [Symbol.asyncIterator]: () => iterator }
  return iterator
}
