/**
 * The worker thread that receives on bulk connections (protocols/lane/spec.md). It opens them, sends the main thread's
 * requests, verifies each piece and writes it to the file. Only piece indexes go back to the main thread.
 *
 * The path from socket read to disk write is synchronous. A slow disk therefore applies backpressure, each connection
 * holds one piece in memory, and nothing is written for a connection after it was reported `closed`.
 *
 * A blob of a few pieces is received whole into its own file and verified by digest only. The worker also hashes the
 * large files it writes.
 *
 * It parses framing only: any response that differs from the expected bytes is passed to the main thread.
 */

import { createHash, type Hash } from 'node:crypto'
import { closeSync, openSync, readSync, writeSync } from 'node:fs'
import { constants, getPriority, setPriority } from 'node:os'
import { type ConnectionOptions, connect, type TLSSocket } from 'node:tls'
import { parentPort, workerData } from 'node:worker_threads'
import { decompressPiece } from '../../../../protocols/pieces/compression.ts'
import { isPiece, PIECE_BYTES, pieceBytes } from '../../../../protocols/pieces/tree.ts'
import { every } from '../../../base/loop.ts'
import { wireBytesRead } from '../../../base/node-internals.ts'
import { contextWithoutCertificates } from './no-certificates.ts'

/** Where a run of pieces goes. */
export type Place =
  /** A file that stays open until the run or the connection ends. */
  | { fd: number; hashes: Uint8Array }
  /** A new file for the entire blob with this digest. */
  | { path: string; digest: string }
/** A run of pieces. `request` and `answer` are frame payloads; `answer` is the response expected before the pieces. */
type Get = {
  request: Uint8Array
  answer: Uint8Array
  place: Place
  sizeBytes: number
  from: number
  count: number
}
type Address = { host: string; port: number; identity: string; key: Uint8Array }
type TlsTerms = { suites: string; group: string; openMs: number; quietMs: number; pieceMs: number }

export type ToBulkWorker =
  | ({ type: 'open'; connection: number } & Address & TlsTerms)
  | ({ type: 'get'; connection: number } & Get)
  /** A request whose single-frame response goes to the main thread. */
  | { type: 'ask'; connection: number; request: Uint8Array }
  /** The forwarded response is valid, and its pieces follow. */
  | { type: 'go-on'; connection: number; isCompressed: boolean }
  /** The forwarded response is a refusal. */
  | { type: 'skip'; connection: number }
  | { type: 'close'; connection: number }
  /** The next bytes of a file that is hashed from its beginning. */
  | { type: 'hash'; hash: number; fd: number; offset: number; length: number }
  | { type: 'digest'; hash: number }
  | { type: 'drop'; hash: number }
  | { type: 'stop' }

/** `wrong` is a hash mismatch in a piece or blob; `disk` is a local failure. */
export type BulkEnd = { why: 'closed' | 'lost' | 'wrong' | 'disk'; reason: string; code?: string | undefined }

export type FromBulkWorker =
  | { type: 'open'; connection: number }
  | { type: 'answer'; connection: number; payload: Uint8Array; isOfRun: boolean }
  | { type: 'pieces'; connection: number; from: number; count: number }
  | ({ type: 'closed'; connection: number } & BulkEnd)
  | { type: 'hashed'; hash: number; isDone: boolean }
  | { type: 'digest'; hash: number; digest: string }

/** TLS delivers 16 KiB at a time. */
const READ_BYTES = 64 * 1024
/** Large enough for the bitmap of the largest blob. */
const ANSWER_BYTES_MAX = 1024 * 1024
/** The response before a run is a length or a refusal. The main thread decodes it without a turn. */
const RUN_ANSWER_BYTES_MAX = 1024
/** A varint of a length below 2^28. */
const PREFIX_BYTES_MAX = 4
/** Far longer than writing a piece takes, so the thread that held the lock must be gone. */
const TURN_MS_MAX = 250

/** A third of the normal CPU share, so that the main thread and whatever unpacks the data come first. Free if a core is idle. */
const NICER_BY = 5

/** How often connections are checked for stalls and overhead. */
const LOOK_MS = 250
/**
 * What TLS may add to the data between two looks; full records add 1/700. Tiny records and key updates would otherwise keep a thread busy that other
 * peers' connections share.
 */
const OVERHEAD = { bytes: 32 * 1024, share: 1 / 16, bytesPerRequest: 128 }

/** Per-file write locks, shared between threads. */
const turns = new Int32Array(workerData as SharedArrayBuffer)
const port = parentPort
const connections = new Map<number, Connection>()
/** Running hashes of files. */
const hashes = new Map<number, Hash>()
/** Small enough for the CPU cache, where hashing is fastest. */
const readBack = Buffer.allocUnsafeSlow(PIECE_BYTES)

giveWay()

function tell(message: FromBulkWorker): void {
  port?.postMessage(message)
}

port?.on('message', (message: ToBulkWorker) => {
  // This ends only the thread.
  if (message.type === 'stop') process.exit()
  if ('hash' in message) {
    hashFile(message)
    return
  }
  const { connection } = message
  if (message.type === 'open') {
    connections.set(connection, new Connection(connection, message))
    return
  }
  // It may have been closed while the message was on its way.
  const target = connections.get(connection)
  if (message.type === 'get') target?.get(message)
  else if (message.type === 'ask') target?.ask(message.request)
  else if (message.type === 'go-on') target?.goOn(message.isCompressed)
  else if (message.type === 'skip') target?.skip()
  else target?.close({ why: 'closed', reason: 'no longer needed' })
})

function giveWay(): void {
  // Only Linux has per-thread priorities; elsewhere this would slow down the whole agent.
  if (process.platform !== 'linux') return
  try {
    setPriority(Math.min(getPriority() + NICER_BY, constants.priority.PRIORITY_LOW))
  } catch {
    // A sandbox may forbid it, as the systemd unit of earlier releases does.
  }
}

function hashFile(message: Extract<ToBulkWorker, { hash: number }>): void {
  const made = hashes.get(message.hash) ?? createHash('sha256')
  hashes.delete(message.hash)
  if (message.type === 'digest') tell({ type: 'digest', hash: message.hash, digest: made.digest('hex') })
  if (message.type !== 'hash') return
  hashes.set(message.hash, made)
  const { fd, offset, length } = message
  let at = 0
  try {
    for (let count = 1; at < length && count > 0; at += count) {
      count = readSync(fd, readBack, 0, Math.min(readBack.byteLength, length - at), offset + at)
      made.update(readBack.subarray(0, count))
    }
  } catch {
    // The main thread retries and sees the error itself.
  }
  tell({ type: 'hashed', hash: message.hash, isDone: at >= length })
}

/** Serialises writes to a file. The kernel would do that too, but with a spin lock that wastes a core the sender needs. */
function writeInTurn(fd: number, bytes: Uint8Array, offset: number): void {
  const at = fd % turns.length
  while (Atomics.compareExchange(turns, at, 0, 1) !== 0 && Atomics.wait(turns, at, 1, TURN_MS_MAX) !== 'timed-out');
  try {
    write(fd, bytes, offset)
  } finally {
    Atomics.store(turns, at, 0)
    Atomics.notify(turns, at, 1)
  }
}

function write(fd: number, bytes: Uint8Array, offset: number): void {
  for (let done = 0; done < bytes.byteLength;)
    done += writeSync(fd, bytes, done, bytes.byteLength - done, offset + done)
}

/** A blob that is received whole. */
class WholeFile {
  readonly #fd: number
  readonly #digest: string
  readonly #hash = createHash('sha256')

  constructor({ path, digest }: { path: string; digest: string }) {
    this.#fd = openSync(path, 'wx', 0o600)
    this.#digest = digest
  }

  write(bytes: Uint8Array, offset: number): void {
    this.#hash.update(bytes)
    write(this.#fd, bytes, offset)
  }

  /** Call once. @returns whether the digest matches. */
  end(): boolean {
    this.close()
    return this.#hash.digest('hex') === this.#digest
  }

  close(): void {
    closeSync(this.#fd)
  }
}

class Connection {
  readonly #connection: number
  readonly #socket: TLSSocket
  /** Outstanding requests; undefined stands for one with a single-frame response. */
  readonly #asked: (Get | undefined)[] = []
  readonly #piece = Buffer.allocUnsafeSlow(PIECE_BYTES)
  readonly #looking: Disposable
  /** Time of the last progress, or of the first request after being idle. */
  #movedMs = performance.now()
  #filledBytes = 0
  /** The piece being received, in the oldest run; undefined between responses. */
  #index: number | undefined
  /** Whether each piece of the current run is a frame. */
  #isCompressed = false
  /** The destination, if the current run is a whole blob. */
  #whole: WholeFile | undefined
  /** The response frame being read: first its length prefix, then its payload. */
  #prefix = { value: 0, bytes: 0 }
  #payload: { bytes: Uint8Array; filled: number } | undefined
  /** Bytes buffered while the main thread inspects a response. */
  #held: Buffer[] = []
  /** Bytes on the wire at the last look, and how many more the data and requests since then account for. */
  #wireBytes = 0
  #earnedBytes = 0
  #isHeld = false
  #isOpen = false
  #isClosed = false

  constructor(connection: number, terms: Address & TlsTerms) {
    const { host, port, identity, key, suites, group, openMs, quietMs, pieceMs } = terms
    this.#connection = connection
    // Node's types omit `onread` for TLS.
    const onread = {
      buffer: Buffer.allocUnsafeSlow(READ_BYTES),
      callback: (count: number, bytes: Uint8Array) => {
        this.#earnedBytes += count * (1 + OVERHEAD.share)
        return this.#read(bytes.subarray(0, count))
      },
    }
    const options: ConnectionOptions & { noDelay: boolean; onread: typeof onread } = {
      host,
      port,
      noDelay: true,
      // Trust only the pre-shared key: any certificate is rejected unread.
      secureContext: contextWithoutCertificates({
        minVersion: 'TLSv1.3',
        maxVersion: 'TLSv1.3',
        ciphers: suites,
        ecdhCurve: group,
        ca: [],
      }),
      rejectUnauthorized: true,
      checkServerIdentity: () => new Error('the peer presented a certificate instead of the pre-shared key'),
      pskCallback: () => ({ psk: key, identity }),
      timeout: openMs,
      onread,
    }
    this.#socket = connect(options)
    this.#socket.once('secureConnect', () => this.#opened(quietMs))
    this.#socket.on('timeout', () => this.#quiet())
    this.#looking = every(LOOK_MS, () => {
      this.#checkOverhead()
      this.#checkStalled(pieceMs)
    })
    this.#socket.on('error', (error) => this.close({ why: 'lost', reason: error.message }))
    this.#socket.on('close', () => this.close({ why: 'lost', reason: 'the peer closed it' }))
  }

  get(run: Get): void {
    this.#write(run.request, run)
  }

  ask(request: Uint8Array): void {
    this.#write(request, undefined)
  }

  goOn(isCompressed: boolean): void {
    this.#isCompressed = isCompressed
    this.#begin(this.#asked[0])
    this.#release()
  }

  skip(): void {
    this.#asked.shift()
    this.#release()
  }

  #release(): void {
    const held = Buffer.concat(this.#held)
    this.#isHeld = false
    this.#held = []
    if (this.#read(held)) this.#socket.resume()
  }

  /** Reports the end once. Nothing is written to any file afterwards. */
  close(end: BulkEnd): void {
    if (this.#isClosed) return
    this.#isClosed = true
    this.#looking[Symbol.dispose]()
    connections.delete(this.#connection)
    this.#socket.destroy()
    this.#leaveWhole()
    tell({ type: 'closed', connection: this.#connection, ...end })
  }

  #opened(quietMs: number): void {
    const { authorized } = this.#socket
    const hasCertificate = Object.keys(this.#socket.getPeerCertificate() ?? {}).length > 0
    if (!authorized || !this.#socket.isSessionReused() || hasCertificate) {
      this.close({ why: 'lost', reason: 'the other end did not prove that it has the key' })
      return
    }
    this.#isOpen = true
    this.#socket.setTimeout(quietMs)
    tell({ type: 'open', connection: this.#connection })
  }

  #quiet(): void {
    const isWaiting = this.#asked.length > 0 && !this.#isHeld
    if (isWaiting || !this.#isOpen) this.close({ why: 'lost', reason: 'timed out waiting for data' })
  }

  /** Catches peers that evade the idle timeout by trickling bytes. */
  #checkStalled(pieceMs: number): void {
    const isLate = performance.now() - this.#movedMs > pieceMs
    if (isLate && this.#asked.length > 0 && !this.#isHeld) this.close({ why: 'lost', reason: 'the peer is too slow' })
  }

  #checkOverhead(): void {
    if (this.#isHeld) return
    const wireBytes = wireBytesRead(this.#socket) ?? this.#wireBytes
    if (wireBytes - this.#wireBytes > this.#earnedBytes + OVERHEAD.bytes)
      this.close({ why: 'lost', reason: 'the peer sends too many TLS records for its data' })
    this.#wireBytes = wireBytes
    this.#earnedBytes = 0
  }

  #write(request: Uint8Array, run: Get | undefined): void {
    this.#earnedBytes += OVERHEAD.bytesPerRequest
    if (this.#asked.length === 0) this.#movedMs = performance.now()
    this.#asked.push(run)
    this.#socket.write(request)
  }

  /** @returns whether to keep reading. */
  #read(bytes: Uint8Array): boolean {
    if (this.#isClosed) return false
    try {
      return this.#take(bytes)
    } catch (error) {
      this.close({ why: 'lost', reason: error instanceof Error ? error.message : String(error) })
      return false
    }
  }

  #take(bytes: Uint8Array): boolean {
    for (let at = 0; at < bytes.byteLength;) {
      if (this.#isHeld) {
        // TLS delivers already decrypted data even when paused.
        this.#held.push(Buffer.from(bytes.subarray(at)))
        return false
      }
      if (this.#isClosed) return false
      const index = this.#isCompressed ? undefined : this.#index
      at += index === undefined ? this.#takeFrame(bytes, at) : this.#takePiece(bytes, at, index)
    }
    return !this.#isHeld && !this.#isClosed
  }

  #takeFrame(bytes: Uint8Array, at: number): number {
    if (this.#asked.length === 0) throw new Error('the peer sent unsolicited data')
    if (this.#payload === undefined) return this.#takePrefix(bytes[at] ?? 0)
    const payload = this.#payload
    const part = bytes.subarray(at, at + payload.bytes.byteLength - payload.filled)
    payload.bytes.set(part, payload.filled)
    payload.filled += part.byteLength
    if (payload.filled < payload.bytes.byteLength) return part.byteLength
    this.#payload = undefined
    if (this.#index === undefined) this.#answered(payload.bytes)
    else {
      const { sizeBytes } = this.#asked[0] as Get
      this.#takePiece(decompressPiece(payload.bytes, pieceBytes(sizeBytes, this.#index)), 0, this.#index)
    }
    return part.byteLength
  }

  #takePrefix(byte: number): number {
    const prefix = this.#prefix
    prefix.value |= (byte & 0x7f) << (7 * prefix.bytes++)
    if (byte < 0x80) {
      const answerBytesMax = this.#asked[0] === undefined ? ANSWER_BYTES_MAX : RUN_ANSWER_BYTES_MAX
      const bytesMax = this.#isCompressed ? PIECE_BYTES : answerBytesMax
      if (prefix.value > bytesMax || prefix.value === 0) throw new Error('invalid response length')
      this.#payload = { bytes: new Uint8Array(prefix.value), filled: 0 }
      this.#prefix = { value: 0, bytes: 0 }
    } else if (prefix.bytes === PREFIX_BYTES_MAX) throw new Error('a frame length over four bytes')
    return 1
  }

  #answered(payload: Uint8Array): void {
    this.#movedMs = performance.now()
    const run = this.#asked[0]
    if (run !== undefined && Buffer.compare(payload, run.answer) === 0) {
      this.#begin(run)
      return
    }
    if (run === undefined) this.#asked.shift()
    else this.#isHeld = true
    tell({ type: 'answer', connection: this.#connection, payload, isOfRun: run !== undefined })
  }

  #begin(run: Get | undefined): void {
    this.#index = run?.from
    if (run === undefined || !('path' in run.place)) return
    try {
      this.#whole = new WholeFile(run.place)
    } catch (error) {
      this.#closeOf(error)
    }
  }

  #takePiece(bytes: Uint8Array, at: number, index: number): number {
    const run = this.#asked[0] as Get
    const length = pieceBytes(run.sizeBytes, index)
    const part = bytes.subarray(at, at + length - this.#filledBytes)
    this.#piece.set(part, this.#filledBytes)
    this.#filledBytes += part.byteLength
    if (this.#filledBytes === length) this.#endPiece(run, index, length)
    return part.byteLength
  }

  #endPiece(run: Get, index: number, length: number): void {
    const piece = this.#piece.subarray(0, length)
    const { place } = run
    if ('hashes' in place && !isPiece(piece, place.hashes, index - run.from)) {
      this.close({ why: 'wrong', reason: `piece ${index} does not match its advertised hash` })
      return
    }
    const isLast = index + 1 === run.from + run.count
    try {
      if ('fd' in place) writeInTurn(place.fd, piece, index * PIECE_BYTES)
      else this.#whole?.write(piece, index * PIECE_BYTES)
    } catch (error) {
      this.#closeOf(error)
      return
    }
    if (isLast && this.#whole !== undefined && !this.#endWhole()) return
    this.#filledBytes = 0
    this.#movedMs = performance.now()
    if (isLast) this.#asked.shift()
    this.#isCompressed &&= !isLast
    this.#index = isLast ? undefined : index + 1
    // Verified pieces are reported one by one, without delay.
    if ('hashes' in place) tell({ type: 'pieces', connection: this.#connection, from: index, count: 1 })
    else if (isLast) tell({ type: 'pieces', connection: this.#connection, from: run.from, count: run.count })
  }

  /** @returns whether the blob is the one that was asked for. */
  #endWhole(): boolean {
    const whole = this.#whole
    this.#whole = undefined
    if (whole?.end() === true) return true
    this.close({ why: 'wrong', reason: 'the blob does not match the requested digest' })
    return false
  }

  #leaveWhole(): void {
    try {
      this.#whole?.close()
    } catch {
      // It is dropped anyway.
    }
    this.#whole = undefined
  }

  /** Closes after a local failure. */
  #closeOf(error: unknown): void {
    const { code, message } = error as NodeJS.ErrnoException
    this.close({ why: 'disk', reason: message, code })
  }
}
