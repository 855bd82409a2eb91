/**
 * The DNS server of a subnet (RFC 1035). It tells each container what its hosts file says, and passes its other questions on to its own servers, or
 * to the machine's. It keeps no cache, so one container cannot poison another's answers.
 */
import { createSocket } from 'node:dgram'
import { getServers } from 'node:dns'
import { once } from 'node:events'
import { connect, createServer, isIPv4, isIPv6, type Socket } from 'node:net'
import type { Plan } from './greeting.ts'

const HEADER_BYTES = 12
const TYPE = { a: 1, ptr: 12, aaaa: 28 }
const CLASS_INTERNET = 1
/** A recursive reply; the first is also authoritative. */
const FLAGS = { answer: 0x8480, failure: 0x8082, isReply: 0x8000, opcode: 0x7800, recursionDesired: 0x0100 }
const TTL_SECONDS = 10
/** So that a reply fits into 512 bytes. */
const ANSWERS_MAX = 8
const SERVER_MS_MAX = 2_000
const IDLE_MS_MAX = 10_000
const PENDING_PER_CONTAINER_MAX = 256
const TCP_CONNECTIONS_MAX = 256

type Client = Pick<Plan['containers'][number], 'hosts' | 'servers'>
type Question = { name: string; type: number; end: number }

export class DnsServer implements Disposable {
  readonly #port: number
  readonly #stack = new DisposableStack()
  #clients = new Map<string, Client>()
  readonly #pending = new Map<string, number>()

  private constructor(port: number) {
    this.#port = port
  }

  /** `port` is also that of the servers that it asks. */
  static async start(address: string, port = 53): Promise<DnsServer> {
    const server = new DnsServer(port)
    const udp = createSocket('udp4').on('message', (query, from) => {
      void server.#reply(query, from.address, false).then((reply) => {
        if (reply !== undefined && from.port > 0) udp.send(reply, from.port, from.address, () => undefined)
      })
    })
    const tcp = createServer({ allowHalfOpen: true }, (socket) => void server.#serve(socket))
    tcp.maxConnections = TCP_CONNECTIONS_MAX
    for (const one of [udp, tcp]) server.#stack.defer(() => void one.close())
    await Promise.all([once(udp.bind(port, address), 'listening'), once(tcp.listen(port, address), 'listening')])
    return server
  }

  [Symbol.dispose](): void {
    this.#stack.dispose()
  }

  follow({ containers }: Plan): void {
    this.#clients = new Map(containers.map((one) => [one.address, one]))
  }

  async #serve(socket: Socket): Promise<void> {
    socket.on('error', () => undefined).setTimeout(IDLE_MS_MAX, () => socket.destroy())
    try {
      for await (const query of framesOf(socket)) {
        const reply = await this.#reply(query, socket.remoteAddress ?? '', true)
        if (reply === undefined) break
        await new Promise((resolve) => socket.write(framed(reply), resolve))
      }
    } catch {
      // Its client has gone.
    }
    socket.destroy()
  }

  /** Never rejects. */
  async #reply(query: Buffer, from: string, isTcp: boolean): Promise<Buffer | undefined> {
    const question = questionOf(query)
    const pending = this.#pending.get(from) ?? 0
    if (question === undefined) return undefined
    const { hosts = '', servers = getServers() } = this.#clients.get(from) ?? {}
    const own = answerFrom(hosts, query)
    if (own !== undefined || pending >= PENDING_PER_CONTAINER_MAX) return own
    this.#pending.set(from, pending + 1)
    let reply: Buffer | undefined
    for (const server of servers) reply ??= await relay(query, server, this.#port, isTcp).catch(() => undefined)
    this.#pending.set(from, (this.#pending.get(from) ?? 1) - 1)
    return reply ?? replyTo(query, question, FLAGS.failure, [])
  }
}

/** The reply that a hosts file gives; undefined if it lacks the name, or the query is malformed. */
export function answerFrom(hosts: string, query: Buffer): Buffer | undefined {
  const question = questionOf(query)
  if (question === undefined) return undefined
  const { name, type } = question
  const lines = hosts.split('\n').map((line) => line.toLowerCase().split(' '))
  const addresses = lines.flatMap(([address = '', ...names]) => (names.includes(name) ? address : []))
  const reverse = name.endsWith('.in-addr.arpa') && name.split('.').slice(0, -2).reverse().join('.')
  const [, host] = lines.find(([address]) => address === reverse) ?? []
  if (addresses.length === 0 && host === undefined) return undefined
  const values = {
    [TYPE.a]: addresses.filter(isIPv4).map((one) => Buffer.from(one.split('.').map(Number))),
    [TYPE.aaaa]: addresses.filter(isIPv6).map(ipv6),
    [TYPE.ptr]: host === undefined ? [] : [labelsOf(host)],
  }
  return replyTo(query, question, FLAGS.answer, (values[type] ?? []).slice(0, ANSWERS_MAX))
}

function questionOf(query: Buffer): Question | undefined {
  if (query.byteLength < HEADER_BYTES || query.readUInt16BE(4) !== 1) return undefined
  if ((query.readUInt16BE(2) & (FLAGS.isReply | FLAGS.opcode)) !== 0) return undefined
  const labels: string[] = []
  let at = HEADER_BYTES
  for (let length = query[at]; length; length = query[at]) {
    if (length > 63 || at > 255 + HEADER_BYTES) return undefined
    labels.push(query.toString('latin1', at + 1, at + 1 + length))
    at += 1 + length
  }
  if (at + 5 > query.byteLength) return undefined
  return { name: labels.join('.').toLowerCase(), type: query.readUInt16BE(at + 1), end: at + 5 }
}

function replyTo(query: Buffer, { type, end }: Question, flags: number, values: Buffer[]): Buffer {
  const counts = [1, values.length, 0, 0]
  const head = words(query.readUInt16BE(0), flags | (query.readUInt16BE(2) & FLAGS.recursionDesired), ...counts)
  // Each record points to the name in the question.
  const records = values.flatMap((value) => [
    words(0xc000 | HEADER_BYTES, type, CLASS_INTERNET, 0, TTL_SECONDS, value.byteLength),
    value,
  ])
  return Buffer.concat([head, query.subarray(HEADER_BYTES, end), ...records])
}

/** Each query has a socket of its own, with a random port. */
async function relay(query: Buffer, server: string, port: number, isTcp: boolean): Promise<Buffer | undefined> {
  const signal = AbortSignal.timeout(SERVER_MS_MAX)
  if (isTcp) {
    const socket = connect({ host: server, port, signal }).on('error', () => undefined)
    socket.write(framed(query))
    for await (const reply of framesOf(socket)) return reply
    return undefined
  }
  await using socket = createSocket(isIPv6(server) ? 'udp6' : 'udp4').on('error', () => undefined)
  socket.connect(port, server)
  await once(socket, 'connect', { signal })
  socket.send(query)
  return ((await once(socket, 'message', { signal })) as [Buffer])[0]
}

async function* framesOf(socket: Socket): AsyncGenerator<Buffer> {
  let rest = Buffer.alloc(0)
  for await (const chunk of socket) {
    rest = Buffer.concat([rest, chunk])
    while (rest.byteLength >= 2 && rest.byteLength >= 2 + rest.readUInt16BE()) {
      yield rest.subarray(2, 2 + rest.readUInt16BE())
      rest = rest.subarray(2 + rest.readUInt16BE())
    }
  }
}

function framed(message: Buffer): Buffer {
  return Buffer.concat([words(message.byteLength), message])
}

function labelsOf(name: string): Buffer {
  return Buffer.concat([...name.split('.'), ''].map((label) => Buffer.from([label.length, ...Buffer.from(label)])))
}

function ipv6(address: string): Buffer {
  // A URL writes an embedded IPv4 address as two groups.
  const plain = new URL(`http://[${address}]`).hostname.slice(1, -1)
  const [head = [], tail = []] = plain.split('::').map((part) => part.split(':').filter(Boolean))
  const groups = [...head, ...Array<string>(8 - head.length - tail.length).fill('0'), ...tail]
  return words(...groups.map((group) => Number.parseInt(group, 16)))
}

function words(...values: number[]): Buffer {
  return Buffer.from(Uint16Array.from(values).buffer).swap16()
}
