/**
 * Discovers agents on the LAN by multicast DNS (RFC 6762) over IPv4 and IPv6, following libp2p's specification
 * (https://github.com/libp2p/specs/blob/master/discovery/mdns.md) with our own service name.
 *
 * Every response reaches every node, so N nodes querying every 10 s (libp2p's default) cause N x N responses: about 5 MB an hour for 5 idle nodes. A new
 * node's query makes all nodes respond, including itself, so a few queries at startup and rare ones later find the same peers. `ask()` restarts the
 * series when addresses change or no peer is left.
 *
 * Unlike libp2p's module, this sends on every interface in both families and also announces public addresses. A query is answered in its own family.
 * Responses are untrusted: they are bounded here and verified when the peer is dialled.
 *
 * Anyone can announce this node's peer id, so a copy of its key must prove itself. A node that hears its own peer id under another name adds the TXT
 * string `copy=<base64url>` to its responses: its signature over COPY_DOMAIN, the name that it heard, a zero byte and its own name. Names are random
 * for each start, so an old proof is useless.
 */

import { hash, randomBytes } from 'node:crypto'
import type { RemoteInfo, Socket } from 'node:dgram'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { type Answer, AUTHORITATIVE_ANSWER, decode, encode, type Packet } from 'dns-packet'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { cpuMs } from '../../../base/slices.ts'
import type { NodeKey } from '../../credentials/keys/node-key.ts'
import { publisherOf } from '../../credentials/keys/peer-id.ts'
import { hostIn, isLoopback, isNear, isOurs, peerIdIn } from '../addresses.ts'
import { CpuBudget } from '../limits/cpu-budget.ts'
import { type Family, LanSocket } from './lan-socket.ts'

const SERVICE = '_undernet._udp.local'
const TTL_SECONDS = 120

/** A series: a packet may be lost, and a switch port takes a second to forward. */
const SERIES_MS = [0, 1_000, 3_000, 9_000]
/** Between series, for a peer whose questions and our answers were all lost. */
const ASK_EVERY_MS = 10 * 60_000
/** RFC 6762, section 6. Questions in between share one answer. */
const ANSWER_EVERY_MS = 1_000
/** As many as fit a packet; nobody has more. */
const ADDRESSES_MAX = 20
/** One TXT string: RFC 6763, section 6.1. */
const TEXT_BYTES_MAX = 255
const TEXT_PREFIX = 'dnsaddr='
/** RFC 6762, section 17. */
const PACKET_BYTES_MAX = 9_000
/** RFC 1035, section 4.1: the header, and what follows the name in a question and in a record. */
const HEADER_BYTES = 12
const QUESTION_BYTES = 4
const RECORD_BYTES = 10
const NAME_BYTES_MAX = 255
const TYPE_PTR = 12
const TYPE_TXT = 16
/** Questions and records in one packet, and also its TXT strings. An agent's has up to 22. */
const ENTRIES_MAX = 64
/** Compression pointers in one name. The library follows thousands. Agents send none, but repeaters may. */
const POINTERS_MAX = 8
/** Of the CPU time, for one sender and for all. Packets over budget are dropped. */
const SENDER_SHARE = 0.05
const SHARE = 0.15
/** Charged for each packet beyond what is measured: receiving it, checking its sender, and the measuring itself. */
const PACKET_MS = 0.1
const SENDERS_MAX = 1_024
/** A copy that misses two queries is gone. */
const COPY_MS = 2.5 * ASK_EVERY_MS
const COPY_DOMAIN = 'undernet/lan/1/copy\0'

export type Sighting = { peerId: string; addresses: Multiaddr[] }
export type LanOptions = {
  key: Pick<NodeKey, 'peerId' | 'sign'>
  /** The addresses to announce, each with our peer id. */
  addresses: () => string[]
  /** Called for each response, including repeats. */
  heard: (sighting: Sighting, sender: string) => void
  log: Log
}

/** A socket, and when it answered last. */
type End = { readonly socket: LanSocket; answeredMs: number; answerLater: NodeJS.Timeout | undefined }

export class Lan implements AsyncDisposable {
  readonly #options: LanOptions
  readonly #ends: End[] = []
  /** Random for each start, as the specification requires, so it does not identify us. */
  readonly #name = `${randomBytes(16).toString('hex')}.${SERVICE}`
  readonly #budget = new CpuBudget(SHARE)
  readonly #budgets = new Map<string, CpuBudget>()
  #timers: Disposable[] = []
  #copy: { address: string; ms: number } | undefined
  /** For the last machine that announced our peer id. */
  #proof: string | undefined

  private constructor(options: LanOptions) {
    this.#options = options
  }

  /** Starts listening and querying. A failure to listen is logged and does not affect other discovery. */
  static start(options: LanOptions, socket?: Socket): Lan {
    const lan = new Lan(options)
    lan.#open('IPv4', socket)
    lan.#open('IPv6')
    return lan
  }

  /** The address of another machine that recently proved that it has our key. */
  get copyAddress(): string | undefined {
    return this.#copy !== undefined && performance.now() - this.#copy.ms < COPY_MS ? this.#copy.address : undefined
  }

  /** Starts a series of queries on the current interfaces. */
  ask(): void {
    this.#stopTimers()
    this.#timers = SERIES_MS.map((ms) => setTimeout(() => this.#query(), ms).unref())
    this.#timers.push(every(ASK_EVERY_MS, () => this.#query()))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopTimers()
    for (const { answerLater } of this.#ends) clearTimeout(answerLater)
    await Promise.all(this.#ends.map(({ socket }) => socket[Symbol.asyncDispose]()))
  }

  #open(family: Family, given?: Socket): void {
    const { log } = this.#options
    const heard = (bytes: Uint8Array, from: RemoteInfo) => this.#receive(end, bytes, from)
    const socket = new LanSocket({ family, heard, ready: () => this.ask(), log }, given)
    const end: End = { socket, answeredMs: Number.NEGATIVE_INFINITY, answerLater: undefined }
    this.#ends.push(end)
  }

  #stopTimers(): void {
    for (const timer of this.#timers) timer[Symbol.dispose]()
  }

  #query(): void {
    const question = encode({ type: 'query', questions: [{ name: SERVICE, type: 'PTR' }] })
    for (const { socket } of this.#ends) socket.send(question)
  }

  #receive(end: End, bytes: Uint8Array, from: RemoteInfo): void {
    // Nobody pays for a dropped packet, so the cheapest checks come first.
    const own = this.#budgets.get(from.address) ?? new CpuBudget(SENDER_SHARE)
    if (bytes.byteLength > PACKET_BYTES_MAX || own.waitMs > 0 || this.#budget.waitMs > 0) return
    // The port also takes unicast, from anywhere (RFC 6762, section 11).
    if (!isNear(from.address)) return
    if (this.#budgets.size >= SENDERS_MAX) this.#budgets.clear()
    this.#budgets.set(from.address, own)
    const startedMs = cpuMs()
    this.#handle(end, bytes, from)
    const costMs = cpuMs() - startedMs + PACKET_MS
    own.charge(costMs)
    this.#budget.charge(costMs)
  }

  #handle(end: End, bytes: Uint8Array, from: RemoteInfo): void {
    const packet = readPacket(bytes)
    if (packet?.type === 'query' && packet.questions?.some(({ name, type }) => name === SERVICE && type === 'PTR')) {
      this.#answerSoon(end)
    }
    const sighting = packet?.type === 'response' ? readAnswer(packet, this.#name) : undefined
    if (packet === undefined || sighting === undefined) return
    if (sighting.peerId === this.#options.key.peerId) {
      // A router that repeats our earlier responses does not name its own address in them.
      const isCopy = !isOurs(from.address) && sighting.addresses.some((one) => hostIn(one) === from.address)
      if (isCopy) this.#hearCopy(packet, from.address)
      return
    }
    // Only an agent on this machine can mean our loopback.
    const near = isOurs(from.address)
    const addresses = sighting.addresses.filter((address) => near || !isLoopback(address))
    if (addresses.length > 0) this.#options.heard({ peerId: sighting.peerId, addresses }, from.address)
  }

  #hearCopy(packet: Packet, address: string): void {
    const { name = '', texts } = announcementIn(packet)
    // A zero byte in the name would move the separator, so that a proof for one pair of names fits another.
    if (name.includes('\0')) return
    this.#proof = this.#proofFor(name, this.#name)
    // Ed25519 is deterministic, so a copy signs exactly as we would.
    const expected = hash('sha256', this.#proofFor(this.#name, name))
    if (texts.some((text) => hash('sha256', text) === expected)) this.#copy = { address, ms: performance.now() }
  }

  #proofFor(receiver: string, sender: string): string {
    const signature = this.#options.key.sign(Buffer.from(`${COPY_DOMAIN}${receiver}\0${sender}`))
    return `copy=${Buffer.from(signature).toString('base64url')}`
  }

  #answerSoon(end: End): void {
    if (end.answerLater !== undefined) return
    const waitMs = Math.max(0, end.answeredMs + ANSWER_EVERY_MS - performance.now())
    end.answerLater = setTimeout(() => {
      end.answerLater = undefined
      end.answeredMs = performance.now()
      this.#answer(end)
    }, waitMs).unref()
  }

  #answer({ socket }: End): void {
    const texts = this.#options
      .addresses()
      .map((address) => TEXT_PREFIX + address)
      .filter((text) => Buffer.byteLength(text) <= TEXT_BYTES_MAX)
      .slice(0, ADDRESSES_MAX)
    if (texts.length === 0) return
    if (this.#proof !== undefined) texts.push(this.#proof)
    const answers: Answer[] = [{ name: SERVICE, type: 'PTR', class: 'IN', ttl: TTL_SECONDS, data: this.#name }]
    const additionals = texts.map(
      (data): Answer => ({ name: this.#name, type: 'TXT', class: 'IN', ttl: TTL_SECONDS, data }),
    )
    socket.send(encode({ type: 'response', flags: AUTHORITATIVE_ANSWER, answers, additionals }))
  }
}

/** Undefined for what cannot be one of ours. */
export function readPacket(bytes: Uint8Array): Packet | undefined {
  const packet = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength)
  try {
    return isPlain(packet) ? decode(packet) : undefined
  } catch {
    return undefined
  }
}

/**
 * Whether a packet is within the limits and has only the record types that agents send. The library allocates for the counts in the header before it
 * validates them, builds a value for every bit of an NSEC record, and reads on from the end of a name regardless of its record's length.
 *
 * @throws {RangeError} if the packet is truncated
 */
function isPlain(packet: Buffer): boolean {
  const questions = packet.readUInt16BE(4)
  const entries = [6, 8, 10].reduce((sum, at) => sum + packet.readUInt16BE(at), questions)
  if (entries > ENTRIES_MAX) return false
  for (let nth = 0, at = HEADER_BYTES, texts = 0; nth < entries; nth++) {
    at = endOfName(packet, at)
    if (nth < questions) {
      at += QUESTION_BYTES
      continue
    }
    const type = packet.readUInt16BE(at)
    at += RECORD_BYTES
    const end = at + packet.readUInt16BE(at - 2)
    if (type === TYPE_PTR) at = endOfName(packet, at)
    else if (type === TYPE_TXT) while (at < end && texts++ < ENTRIES_MAX) at += 1 + packet.readUInt8(at)
    else return false
    if (at !== end) return false
  }
  return true
}

/** A name ends with an empty label or a two-byte pointer to the rest (RFC 1035, section 4.1.4). @throws {RangeError} */
function endOfName(packet: Buffer, start: number, pointers = 0): number {
  if (pointers > POINTERS_MAX) throw new RangeError('a name has too many pointers')
  for (let at = start; at - start <= NAME_BYTES_MAX;) {
    const length = packet.readUInt8(at++)
    if (length === 0) return at
    if (length >= 0xc0) {
      endOfName(packet, packet.readUInt16BE(at - 1) & 0x3fff, pointers + 1)
      return at + 1
    }
    at += length
  }
  throw new RangeError('a name is too long')
}

/** The peer announced in a response; undefined for other services, our own responses and malformed ones. */
export function readAnswer(packet: Packet, ownName: string): Sighting | undefined {
  const { name, texts } = announcementIn(packet)
  if (name === ownName) return undefined
  const addresses = texts.flatMap((text) => parseText(text) ?? []).slice(0, ADDRESSES_MAX)
  const peerId = addresses[0] === undefined ? undefined : peerIdIn(addresses[0])
  if (peerId === undefined) return undefined
  return { peerId, addresses: addresses.filter((address) => peerIdIn(address) === peerId) }
}

/** The name under which a response announces an agent, and that name's TXT strings. */
function announcementIn(packet: Packet): { name: string | undefined; texts: string[] } {
  const records = [...(packet.answers ?? []), ...(packet.additionals ?? [])]
  const pointer = records.find((record) => record.type === 'PTR' && record.name === SERVICE)
  const name = pointer?.type === 'PTR' ? pointer.data : undefined
  const texts = records.flatMap((record) => (record.type === 'TXT' && record.name === name ? [record.data].flat() : []))
  return { name, texts: texts.map(String) }
}

function parseText(text: string): Multiaddr | undefined {
  if (!text.startsWith(TEXT_PREFIX)) return undefined
  try {
    const address = multiaddr(text.slice(TEXT_PREFIX.length))
    // Another spelling of a connected peer's id would pass for a new peer.
    return publisherOf(peerIdIn(address) ?? '') && address
  } catch {
    return undefined
  }
}
