/**
 * Limits what is buffered for all strangers together, since a hundred connections that each keep to their own limits could hold gigabytes. Above the
 * limit, the address range that holds the most loses its fullest connection. Members are not counted.
 */
import type { Connection, MessageStream, Stream } from '@libp2p/interface'
import type { Gate } from '../admission/gate.ts'
import { groupOf } from '../connections.ts'

/** Twenty-four of the largest yamux windows. Garbage can triple this, and systemd throttles the agent at 1 GB. */
export const STRANGERS_BYTES_MAX = 192 * 1024 * 1024
/** Buffers are measured when input arrives, so an idle agent pays nothing, and at most this often. */
const MEASURE_MS_MIN = 100

/** Private in libp2p's types, but present in 3.x. Only yamux has a channel and a decoder. */
type Internals = {
  maConn: MessageStream
  muxer?: { maConn?: MessageStream; decoder?: { buffer: { byteLength: number } } }
}
type Usage = { connection: Connection; group: string; bytes: number }

const otherBuffers = new WeakMap<MessageStream, (() => number)[]>()

export class StrangersMemory {
  readonly #gate: Pick<Gate, 'isMember'>
  /** The address range of each open connection. */
  readonly #groups = new Map<Connection, string>()
  #measuredMs = Number.NEGATIVE_INFINITY

  constructor(gate: Pick<Gate, 'isMember'>) {
    this.#gate = gate
  }

  /** Counts the connection whenever its peer is a stranger. */
  watch(connection: Connection): void {
    if (connection.status !== 'open') return
    this.#groups.set(connection, groupOf(connection))
    const { maConn } = connection as unknown as Internals
    maConn.addEventListener('close', () => this.#groups.delete(connection), { once: true })
    maConn.addEventListener('message', () => {
      if (performance.now() - this.#measuredMs < MEASURE_MS_MIN) return
      this.#measuredMs = performance.now()
      this.#makeRoom()
    })
  }

  #makeRoom(): void {
    let usages = [...this.#groups]
      .filter(([{ remotePeer }]) => !this.#gate.isMember(remotePeer.toString()))
      .map(([connection, group]) => ({ connection, group, bytes: bytesOf(connection) }))
    while (totalOf(usages) > STRANGERS_BYTES_MAX) {
      const leaving = Map.groupBy(usages, ({ group }) => group)
        .values()
        .reduce((most, range) => (totalOf(range) > totalOf(most) ? range : most))
        .reduce((most, one) => (one.bytes > most.bytes ? one : most))
      leaving.connection.abort(new RangeError('too much is buffered for strangers'))
      usages = usages.filter((one) => one !== leaving)
    }
  }
}

/** Counts a buffer that holds a stream's data outside the stream, for as long as the stream is open. */
export function countBuffer(stream: Stream, sizeBytes: () => number): void {
  otherBuffers.set(stream, [...(otherBuffers.get(stream) ?? []), sizeBytes])
}

function bytesOf(connection: Connection): number {
  const { maConn, muxer } = connection as unknown as Internals
  let bytes = muxer?.decoder?.buffer.byteLength ?? 0
  for (const stream of [maConn, muxer?.maConn, ...connection.streams]) {
    if (stream === undefined) continue
    bytes += stream.readBufferLength + stream.writeBufferLength
    for (const sizeBytes of otherBuffers.get(stream) ?? []) bytes += sizeBytes()
  }
  return bytes
}

function totalOf(usages: readonly Usage[]): number {
  return usages.reduce((total, { bytes }) => total + bytes, 0)
}
