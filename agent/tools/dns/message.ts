/**
 * Parses DNS queries and writes responses (RFC 1035; EDNS: RFC 6891). Queries are parsed strictly and by hand, because a library would accept
 * arbitrary bytes in names, and records that do not belong in a query. Responses are encoded by dns-packet and truncated to fit the transport.
 */
import { type Answer, AUTHORITATIVE_ANSWER, encode, type Packet, TRUNCATED_RESPONSE } from 'dns-packet'
import type { UnreadBytes } from '../../base/unread-bytes.ts'

/** No record of ours lives longer. */
export const TTL_SECONDS_MAX = 300
/** In a response for the system's resolver, besides EDNS. The work of systemd-resolved grows with the square: a thousand take it a second. */
export const RESOLVER_RECORDS_MAX = 64
/** RFC 6891, section 6.2.3. */
const UDP_BYTES_PLAIN = 512
/** The advertised payload size. It fits any network, though loopback could carry more. */
const UDP_BYTES_MAX = 1_232
const HEADER_BYTES = 12
const LABEL_BYTES_MAX = 63
const NAME_BYTES_MAX = 255
const OPT = 41
const CLASS_IN = 1
/** The opcode and RD (RFC 1035, section 4.1.1). */
const ECHOED_FLAGS = 0x7900
/** AA, TC, RD and the response code. Of the others, our responses set only QR. */
const VARYING_FLAGS = 0x070f
/** The data of each type: so many bytes, then names, then bytes again. TXT has any length. */
const LAYOUTS = {
  A: [4, 0, 0],
  AAAA: [16, 0, 0],
  NS: [0, 1, 0],
  PTR: [0, 1, 0],
  SRV: [6, 1, 0],
  SOA: [0, 2, 20],
} as const

export const RCODE = { ok: 0, format: 1, failed: 2, noName: 3, notImplemented: 4, refused: 5, version: 16 } as const
export type Rcode = (typeof RCODE)[keyof typeof RCODE]

/** RFC 1035, section 3.2.2; RFC 3596; RFC 2782. Other types get an empty answer. */
const TYPES = new Map([
  [1, 'A'],
  [2, 'NS'],
  [6, 'SOA'],
  [12, 'PTR'],
  [16, 'TXT'],
  [28, 'AAAA'],
  [33, 'SRV'],
  [255, 'ANY'],
] as const)
export type QuestionType = typeof TYPES extends Map<number, infer T> ? T | 'other' : never

export type Query = {
  id: number
  /** The RD flag, echoed in the response. */
  isRecursive: boolean
  /** As the client wrote it, without the trailing dot. */
  name: string
  type: QuestionType
  /** The client's UDP payload size. Undefined without EDNS. */
  udpBytes: number | undefined
  /** The raw question section, echoed in the response. */
  question: Uint8Array
  /** The whole message. */
  bytes: Uint8Array
}

/** The error response for an invalid message, or `drop` for responses and noise, which must not be answered. */
export type Malformed = { rcode: Rcode; id: number; question: Uint8Array; flags: number; hasEdns: boolean } | 'drop'

export type Reply = {
  rcode: Rcode
  answers: Answer[]
  authorities: Answer[]
  additionals: Answer[]
  /** An extended error text (RFC 8914), which dig displays. */
  explanation?: string
}

export type RecordSummary = { name: string; type: QuestionType; ttlSeconds: number; target: string | undefined }

export function emptyReply(rcode: Rcode): Reply {
  return { rcode, answers: [], authorities: [], additionals: [] }
}

/** Frames a message for TCP. */
export function withLength(message: Uint8Array): Buffer {
  return Buffer.concat([Uint8Array.of(message.byteLength >> 8, message.byteLength & 0xff), message])
}

/** The next message of a TCP stream, once it is complete. */
export function takeMessage(unread: UnreadBytes): Buffer | undefined {
  const length = 2 + (unread.bytes.length < 2 ? 0 : unread.bytes.readUInt16BE(0))
  return unread.bytes.length < length ? undefined : unread.take(length).subarray(2)
}

export function readQuery(bytes: Uint8Array): { query: Query } | { malformed: Malformed } {
  if (bytes.byteLength < HEADER_BYTES) return { malformed: 'drop' }
  const view = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  const [id, flags, questions, answers, authorities, additionals] = Array.from({ length: 6 }, (_, nth) =>
    view.readUInt16BE(nth * 2),
  ) as [number, number, number, number, number, number]
  if ((flags & 0x8000) !== 0) return { malformed: 'drop' }
  const isRecursive = (flags & 0x0100) !== 0
  const fault = (rcode: Rcode, question = view.subarray(0, 0), hasEdns = false) => ({
    malformed: { rcode, id, question, flags, hasEdns },
  })
  if ((flags & 0x7800) !== 0) return fault(RCODE.notImplemented)
  if (questions !== 1 || answers !== 0 || authorities !== 0) return fault(RCODE.format)
  const named = readName(view, HEADER_BYTES)
  if (named === undefined || view.byteLength < named.end + 4) return fault(RCODE.format)
  const end = named.end + 4
  const question = view.subarray(HEADER_BYTES, end)
  const extra = readAdditionals(view, end, additionals)
  if (extra === undefined) return fault(RCODE.format)
  const hasEdns = extra.version !== undefined
  if (hasEdns && extra.version !== 0) return fault(RCODE.version, question, hasEdns)
  // Names with other bytes cannot be ours, and their text form would be ambiguous.
  if (view.readUInt16BE(named.end + 2) !== CLASS_IN || named.name === undefined)
    return fault(RCODE.refused, question, hasEdns)
  const type = TYPES.get(view.readUInt16BE(named.end) as 1) ?? 'other'
  return { query: { id, isRecursive, name: named.name, type, udpBytes: extra.udpBytes, question, bytes } }
}

/** Whether the bytes have the form of a query, even if it is refused. */
export function isWellFormed(bytes: Uint8Array): boolean {
  const read = readQuery(bytes)
  return 'query' in read || (read.malformed !== 'drop' && read.malformed.question.byteLength > 0)
}

/** The records of all sections except EDNS. Undefined unless this is a response to the query, with few enough records, only our types, and uncompressed names. */
export function readRecords({ id, question }: Query, response: Buffer): RecordSummary[] | undefined {
  let at = HEADER_BYTES + question.byteLength
  if (!response.subarray(HEADER_BYTES, at).equals(question)) return undefined
  const word = (offset: number) => response.readUInt16BE(offset)
  if (word(0) !== id || (word(2) & ~VARYING_FLAGS) !== 0x8000 || word(4) !== 1) return undefined
  const records: RecordSummary[] = []
  for (let left = word(6) + word(8) + word(10); left > 0; left -= 1) {
    const { name, end = 0 } = readName(response, at) ?? {}
    if (name === undefined || response.byteLength < end + 10) return undefined
    at = end + 10 + word(end + 8)
    if (word(end) === OPT && name === '' && left === 1) break
    if (at > response.byteLength || records.length === RESOLVER_RECORDS_MAX) return undefined
    const type = TYPES.get(word(end) as 1)
    if (type === undefined || type === 'ANY' || word(end + 2) !== CLASS_IN) return undefined
    const names = type === 'TXT' ? [] : namesIn(response.subarray(end + 10, at), LAYOUTS[type])
    if (names === undefined) return undefined
    // An SOA record ends with the lifetime of negative answers.
    const ttlSeconds = Math.max(response.readUInt32BE(end + 4), type === 'SOA' ? response.readUInt32BE(at - 4) : 0)
    records.push({ name, type, ttlSeconds, target: names[0] })
  }
  return at === response.byteLength ? records : undefined
}

/** Undefined unless the data has exactly this layout. */
function namesIn(data: Buffer, [before, count, after]: readonly [number, number, number]): string[] | undefined {
  const names: string[] = []
  let at = before
  while (names.length < count) {
    const named = readName(data, at)
    if (named?.name === undefined) return undefined
    names.push(named.name)
    at = named.end
  }
  return at + after === data.byteLength ? names : undefined
}

/** Compression pointers are invalid: a question has nothing to point back to. `name` is undefined unless it uses only host name characters. */
function readName(view: Buffer, start: number): { name: string | undefined; end: number } | undefined {
  const labels: string[] = []
  let at = start
  for (;;) {
    const length = view[at]
    if (length === undefined || length > LABEL_BYTES_MAX || at + 1 + length > view.byteLength) return undefined
    if (at + 1 + length - start > NAME_BYTES_MAX) return undefined
    if (length === 0) break
    labels.push(view.toString('latin1', at + 1, at + 1 + length))
    at += 1 + length
  }
  const isPlain = labels.every((label) => /^[0-9A-Za-z_-]+$/.test(label))
  return { name: isPlain ? labels.join('.') : undefined, end: at + 1 }
}

/** Finds the EDNS record: at most one, named as the root. Other records, such as TSIG, are skipped. */
function readAdditionals(view: Buffer, start: number, count: number) {
  let found: { udpBytes: number; version: number } | undefined
  let at = start
  for (let nth = 0; nth < count; nth += 1) {
    const named = readName(view, at)
    if (named === undefined || view.byteLength < named.end + 10) return undefined
    const type = view.readUInt16BE(named.end)
    if (type === OPT) {
      if (found !== undefined || named.name !== '') return undefined
      found = { udpBytes: view.readUInt16BE(named.end + 2), version: view[named.end + 5] ?? 0 }
    }
    at = named.end + 10 + view.readUInt16BE(named.end + 8)
    if (at > view.byteLength) return undefined
  }
  return { udpBytes: found?.udpBytes, version: found?.version }
}

/** Encodes a response. One that is too large for UDP is truncated, so that the client retries over TCP. */
export function writeReply(query: Query, reply: Reply, isUdp: boolean): Uint8Array {
  const { id, isRecursive, udpBytes } = query
  const isOurs = reply.rcode === RCODE.ok || reply.rcode === RCODE.noName
  const flags = (isOurs ? AUTHORITATIVE_ANSWER : 0) | (isRecursive ? 0x0100 : 0) | (reply.rcode & 0x0f)
  const opt = udpBytes === undefined ? [] : [optOf(reply)]
  const { answers, authorities, additionals } = reply
  const limit = isUdp ? Math.min(Math.max(udpBytes ?? 0, UDP_BYTES_PLAIN), UDP_BYTES_MAX) : 0xffff
  const whole = encoded(query, { id, flags, answers, authorities, additionals: [...additionals, ...opt] })
  if (whole.byteLength <= limit) return whole
  const lean = encoded(query, { id, flags, answers, authorities, additionals: opt })
  if (lean.byteLength <= limit) return lean
  return encoded(query, { id, flags: flags | TRUNCATED_RESPONSE, additionals: opt })
}

/** Encodes the error response to an invalid query. Undefined if the query is to be dropped. */
export function writeFault(malformed: Malformed): Uint8Array | undefined {
  if (malformed === 'drop') return undefined
  const { id, question, rcode, flags, hasEdns } = malformed
  const header = Buffer.alloc(HEADER_BYTES)
  header.writeUInt16BE(id, 0)
  header.writeUInt16BE(0x8000 | (flags & ECHOED_FLAGS) | (rcode & 0x0f), 2)
  header.writeUInt16BE(question.byteLength > 0 ? 1 : 0, 4)
  if (!hasEdns) return Buffer.concat([header, question])
  // The upper bits of the code go into an EDNS record.
  header.writeUInt16BE(1, 10)
  const opt = Buffer.from([0, 0, OPT, UDP_BYTES_MAX >> 8, UDP_BYTES_MAX & 0xff, rcode >> 4, 0, 0, 0, 0, 0])
  return Buffer.concat([header, question, opt])
}

/** Encodes an empty, truncated response, which makes the client retry over TCP. An invalid query gets its usual error, or a resolver would wait. */
export function writeUseTcp(bytes: Uint8Array): Uint8Array | undefined {
  const read = readQuery(bytes)
  if ('malformed' in read) return writeFault(read.malformed)
  const { id, isRecursive } = read.query
  // glibc discards an empty response that is not authoritative, before it looks for truncation.
  return encoded(read.query, { id, flags: AUTHORITATIVE_ANSWER | TRUNCATED_RESPONSE | (isRecursive ? 0x0100 : 0) })
}

/** Echoes the question byte for byte, preserving its case. dns-packet encodes the rest. */
function encoded({ question }: Query, packet: Packet): Uint8Array {
  const bytes = Buffer.from(encode({ ...packet, type: 'response' }))
  bytes.writeUInt16BE(1, 4)
  return Buffer.concat([bytes.subarray(0, HEADER_BYTES), question, bytes.subarray(HEADER_BYTES)])
}

/** Extended DNS errors: RFC 8914, section 2; 0 is "other". */
function optOf({ explanation }: Reply): Answer {
  const text = explanation === undefined ? undefined : Buffer.concat([Buffer.alloc(2), Buffer.from(explanation)])
  const options = text === undefined ? [] : [{ code: 15, data: text }]
  return { type: 'OPT', name: '.', udpPayloadSize: UDP_BYTES_MAX, flags: 0, options } as unknown as Answer
}
