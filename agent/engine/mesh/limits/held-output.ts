/** Makes what a connection's streams send wait for its turn. It hooks in below the protocols, since most of them have a small request with a large response. */
import type { Connection, Stream, StreamMuxer } from '@libp2p/interface'
import { PIECES_PROTOCOL } from '../../../../protocols/pieces/exchange.ts'
import { RELAY_GUEST_PROTOCOL } from '../../../../protocols/relay/exchange.ts'
import { closedSignal } from './closed-streams.ts'

/** Sent in one turn. Everybody waits until it is paid off. */
export const TURN_BYTES_MAX = 4 * 1024
/** Charged for each turn: the headers of IP, TCP, Noise and yamux. */
const FRAMING_BYTES = 100

export type OutputLimit = {
  appliesTo(peerId: string): boolean
  /** Resolves when `bytes` may be sent. Rejects only with the signal's reason. */
  turn(peerId: string, bytes: number, signal: AbortSignal): Promise<void>
  /** Whether this much of the open network's gossip may be passed on now, to any peer. If so, it is counted. */
  mayRelay(bytes: number): boolean
}

/** Private in libp2p's types, but present in 3.x. */
type Data = { byteLength: number; sublist(from: number, to: number): Data }
type Sending = Stream & { sendData(data: Data): { sentBytes: number; canSendMore: boolean } }

/** An early stream is both listed and announced. */
const held = new WeakSet<Stream>()

export function holdOutput(connection: Connection, limitOf: () => OutputLimit | undefined): void {
  const { muxer } = connection as unknown as { muxer?: StreamMuxer<Sending> }
  if (muxer === undefined) return
  const peerId = connection.remotePeer.toString()
  for (const stream of muxer.streams) hold(stream, peerId, limitOf)
  muxer.addEventListener('stream', ({ detail }) => hold(detail, peerId, limitOf))
  const create = muxer.createStream.bind(muxer)
  muxer.createStream = async (options) => {
    const stream = await create(options)
    hold(stream, peerId, limitOf)
    return stream
  }
}

function hold(stream: Sending, peerId: string, limitOf: () => OutputLimit | undefined): void {
  if (held.has(stream)) return
  held.add(stream)
  const send = stream.sendData.bind(stream)
  let allowedBytes = 0
  let isWaiting = false
  let closed: AbortSignal | undefined
  const wait = async (limit: OutputLimit, bytes: number) => {
    isWaiting = true
    closed ??= closedSignal(stream)
    await limit.turn(peerId, bytes + FRAMING_BYTES, closed)
    isWaiting = false
    allowedBytes = bytes
    stream.dispatchEvent(new Event('drain'))
  }
  stream.sendData = (data) => {
    if (isWaiting) return { sentBytes: 0, canSendMore: false }
    const limit = limitOf()
    if (!limit?.appliesTo(peerId) || isExempt(stream)) return send(data)
    if (allowedBytes === 0) {
      wait(limit, Math.min(data.byteLength, TURN_BYTES_MAX - FRAMING_BYTES)).catch(() => undefined)
      return { sentBytes: 0, canSendMore: false }
    }
    const sent = send(data.sublist(0, Math.min(data.byteLength, allowedBytes)))
    allowedBytes -= sent.sentBytes
    return sent
  }
}

/** The piece server takes its own turns, a guest is about to be a member, and this node decides when it proposes a protocol. */
function isExempt({ protocol, direction }: Stream): boolean {
  return protocol === '' ? direction === 'outbound' : protocol === PIECES_PROTOCOL || protocol === RELAY_GUEST_PROTOCOL
}
