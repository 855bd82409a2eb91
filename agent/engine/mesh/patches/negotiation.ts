/**
 * Limits multistream-select, for the encrypter, the muxer and every stream, in both directions. libp2p has no option
 * for that, and answers any number of proposals without yielding to the event loop.
 */
import type { Connection, Libp2p, Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import { privateMembers } from '../../../base/private-members.ts'
import { countBuffer } from '../limits/buffer-totals.ts'
import { readVarint } from '../limits/protobuf.ts'
import { muxerOf } from './connection.ts'
import { checkInput } from './message-streams.ts'

/** Headers and protocol names. Gossip, which tries the most versions, needs five. */
const WORDS_MAX = 16
/** The longest protocol name that libp2p reads, and the size of its length. */
export const WORD_BYTES_MAX = 1_024
const PREFIX_BYTES_MAX = 2

type Components = {
  upgrader: { _performUpgrade(raw: unknown, direction: unknown, options: object): Promise<Connection> }
  events: { dispatchEvent(event: CustomEvent<unknown>): boolean }
  registrar: { getProtocols(): string[] }
}

/** Call this once, before the host starts. */
export function limitNegotiation(node: Libp2p): void {
  const { upgrader, events, registrar } = privateMembers<{ components: Components }>('libp2p', node, {
    components: {
      upgrader: { _performUpgrade: 'function' },
      events: { dispatchEvent: 'function' },
      registrar: { getProtocols: 'function' },
    },
  }).components
  const upgrade = upgrader._performUpgrade.bind(upgrader)
  upgrader._performUpgrade = (raw, direction, options) => upgrade(raw, direction, limited(options))
  // A listener would be too late: identify's comes first, and opens a stream.
  const dispatch = events.dispatchEvent.bind(events)
  events.dispatchEvent = (event) => {
    if (event.type === 'connection:open') {
      const connection = event.detail as Connection
      const open = connection.newStream.bind(connection)
      connection.newStream = (protocols, options) => open(protocols, limited(options))
      muxerOf(connection).addEventListener('stream', ({ detail }) => checkProposals(detail, registrar.getProtocols()))
    }
    return dispatch(event)
  }
}

/** libp2p passes these options on to its reader, which takes a RangeError to mean that it needs another byte. */
function limited(options: object | undefined): object {
  const readLength = lengthReader()
  const lengthDecoder = (prefix: { subarray(): Uint8Array }) => {
    const length = readLength(prefix.subarray())
    if (length === undefined) throw new RangeError('an incomplete length')
    return length.value
  }
  return { ...options, lengthDecoder }
}

/** Inbound streams take no options, so this reads ahead of libp2p, up to the proposal that it will accept. */
function checkProposals(stream: Stream, protocols: readonly string[]): void {
  const readLength = lengthReader()
  let pending: Buffer | undefined = Buffer.alloc(0)
  let length: ReturnType<typeof readVarint>
  // libp2p's reader keeps all input until it has sent its reply, which the peer can delay.
  let readBytes = 0
  countBuffer(stream, () => (stream.protocol ? 0 : readBytes))
  checkInput(stream, (data) => {
    readBytes += data.byteLength
    if (pending !== undefined) pending = Buffer.concat([pending, data.subarray()])
    while (pending !== undefined) {
      length ??= readLength(pending)
      if (length === undefined) return
      const end = length.end + length.value
      if (end > pending.byteLength) return
      const word: string = pending.toString('utf8', length.end, end).trimEnd()
      pending = protocols.includes(word) ? undefined : pending.subarray(end)
      length = undefined
    }
  })
}

/** Reads and counts the length prefixes of one negotiation. The result is undefined while a prefix is incomplete. */
function lengthReader(): (bytes: Uint8Array) => ReturnType<typeof readVarint> {
  let words = 0
  return (bytes) => {
    const length = readVarint(bytes.subarray(0, PREFIX_BYTES_MAX), 0)
    if (length === undefined && bytes.byteLength < PREFIX_BYTES_MAX) return undefined
    if (length === undefined || length.value > WORD_BYTES_MAX)
      throw new WireError('too-large', 'a protocol name is too long')
    if (++words > WORDS_MAX) throw new WireError('too-large', 'too many protocols were proposed')
    return length
  }
}
