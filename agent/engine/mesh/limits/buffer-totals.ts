/**
 * Limits what is buffered for all strangers together, and for all members, since a hundred connections that each keep
 * to their own limits could hold gigabytes.
 *
 * - Strangers: the address range (/24, /48) that holds the most loses its fullest connection.
 * - Members: the member that holds the most loses its fullest stream, so its other transfers and its gossip go on. Open
 *   tunnels have a total of their own (services/tunnels/flows.ts).
 *
 * Known gap: the totals do not shrink on a machine with little memory, and do not count what QUIC has sent without an
 * acknowledgement.
 */
import type { Connection, MessageStream, Stream } from '@libp2p/interface'
import { readAheadBytes } from '../../../../protocols/frame.ts'
import type { Log } from '../../../base/log.ts'
import { siteOf } from '../addresses.ts'
import type { Gate } from '../admission/gate.ts'
import { groupOf } from '../connections.ts'
import { muxerOf, transportOf } from '../patches/connection.ts'

/** Twenty-four of the largest yamux windows. Garbage can triple this, and systemd throttles the agent at 1 GB. */
export const STRANGERS_BYTES_MAX = 192 * 1024 * 1024
/**
 * Twice what a relay holds when all of its receivers are slow (relay/relays.ts). A transfer whose reader keeps up holds
 * next to nothing.
 */
export const MEMBERS_BYTES_MAX = 256 * 1024 * 1024
/** Buffers are measured when input arrives, so an idle agent pays nothing, and at most this often. */
const MEASURE_MS_MIN = 100

/** Aborting the holder frees the bytes. */
type Usage = { holder: Connection | Stream; group: string; bytes: number }

const otherBuffers = new WeakMap<object, (() => number)[]>()
const openTunnels = new WeakSet<object>()

export class BufferTotals {
  readonly #gate: Pick<Gate, 'isMember'>
  readonly #log: Pick<Log, 'warn'>
  /** The address range of each open connection. */
  readonly #groups = new Map<Connection, string>()
  #measuredMs = Number.NEGATIVE_INFINITY

  constructor(gate: Pick<Gate, 'isMember'>, log: Pick<Log, 'warn'>) {
    this.#log = log
    this.#gate = gate
  }

  /** Counts the connection until it closes. */
  watch(connection: Connection): void {
    if (connection.status !== 'open') return
    this.#groups.set(connection, siteOf(groupOf(connection)))
    const transport = transportOf(connection)
    transport.addEventListener('close', () => this.#groups.delete(connection), { once: true })
    transport.addEventListener('message', () => {
      if (performance.now() - this.#measuredMs < MEASURE_MS_MIN) return
      this.#measuredMs = performance.now()
      this.#makeRoom()
    })
  }

  #makeRoom(): void {
    const strangers: Usage[] = []
    const members: Usage[] = []
    for (const [connection, range] of this.#groups) {
      const peerId = connection.remotePeer.toString()
      const usages = usagesOf(connection, peerId)
      if (this.#gate.isMember(peerId)) members.push(...usages)
      else strangers.push({ holder: connection, group: range, bytes: totalOf(usages) })
    }
    for (const { holder } of surplusOf(strangers, STRANGERS_BYTES_MAX))
      holder.abort(new RangeError('too much is buffered for strangers'))
    for (const { holder, group, bytes } of surplusOf(members, MEMBERS_BYTES_MAX)) {
      this.#log.warn({ peerId: group, heldBytes: bytes }, 'member.buffers_full')
      holder.abort(new RangeError('too much is buffered for members'))
    }
  }
}

/** Counts a buffer that holds a stream's data outside the stream, for as long as the stream is open. */
export function countBuffer(stream: Pick<MessageStream, 'readBufferLength'>, sizeBytes: () => number): void {
  otherBuffers.set(stream, [...(otherBuffers.get(stream) ?? []), sizeBytes])
}

/** Stops counting a tunnel's stream when its handshake ends. */
export function leaveToFlows(stream: Stream): void {
  openTunnels.add(stream)
}

/** What must go to keep within `bytesMax`: each time, the fullest holder of the fullest group. */
function* surplusOf(usages: readonly Usage[], bytesMax: number): Generator<Usage> {
  let excessBytes = totalOf(usages) - bytesMax
  if (excessBytes <= 0) return
  const groups = [...Map.groupBy(usages, ({ group }) => group).values()].map((own) => ({
    bytes: totalOf(own),
    fullestLast: own.sort((a, b) => a.bytes - b.bytes),
  }))
  while (excessBytes > 0) {
    const group = groups.reduce((most, one) => (one.bytes > most.bytes ? one : most))
    const leaving = group.fullestLast.pop()
    if (leaving === undefined) return
    group.bytes -= leaving.bytes
    excessBytes -= leaving.bytes
    yield leaving
  }
}

/** The connection's own buffers, and each stream's. */
function usagesOf(connection: Connection, group: string): Usage[] {
  const { maConn: channel, decoder } = muxerOf(connection)
  const ownBytes = bytesOf(transportOf(connection)) + bytesOf(channel) + (decoder?.buffer.byteLength ?? 0)
  const streams = connection.streams.filter((stream) => !openTunnels.has(stream))
  return [
    { holder: connection, group, bytes: ownBytes },
    ...streams.map((holder) => ({ holder, group, bytes: bytesOf(holder) })),
  ]
}

function bytesOf(stream: MessageStream | undefined): number {
  if (stream === undefined) return 0
  let bytes = stream.readBufferLength + stream.writeBufferLength + readAheadBytes(stream)
  for (const sizeBytes of otherBuffers.get(stream) ?? []) bytes += sizeBytes()
  return bytes
}

function totalOf(usages: readonly Pick<Usage, 'bytes'>[]): number {
  return usages.reduce((total, { bytes }) => total + bytes, 0)
}
