/**
 * A loopback DNS server, over UDP and TCP (RFC 7766), for the zones in dns-zone.ts. The local resolver is configured to send it only those zones. It
 * refuses everything else, so the user's other lookups never go through the agent.
 */

import { createSocket, type RemoteInfo, type Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import { createServer, type Server, type Socket } from 'node:net'
import type { Log } from '../../../base/log.ts'
import { sendTo } from '../../../base/udp.ts'
import { UnreadBytes } from '../../../base/unread-bytes.ts'
import { listenError } from '../../../linux/sockets/bound-sockets.ts'
import { adoptUdp, guardPort, guardUdpPort } from '../../../linux/sockets/exclusive-ports.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { HttpAddress } from '../../../tools/config/values.ts'
import {
  emptyReply,
  isWellFormed,
  type Query,
  RCODE,
  readQuery,
  takeMessage,
  withLength,
  writeFault,
  writeReply,
  writeUseTcp,
} from '../../../tools/dns/message.ts'
import { ConnectionLimit } from '../../../tools/http/connection-limit.ts'
import { isFlooding, takeTurn } from '../../../tools/http/user-turns.ts'

/** A resolver keeps one or two. */
const CONNECTIONS_MAX = 64
/** RFC 7766, section 6.2.3: a few seconds, so that clients can reuse the connection. */
const IDLE_MS = 10_000
/** The limit of the TCP length prefix. */
const MESSAGE_BYTES_MAX = 0xffff
/** Attempts to find a free port when port 0 is configured. */
const PORT_TRIES_MAX = 8
/** Concurrent queries. Further UDP queries are told to use TCP. */
const QUESTIONS_MAX = 512
/** UDP queries from one socket. Further ones are dropped before they are parsed, so that the kernel's queue keeps room for others. */
const SENDER_PER_SECOND_MAX = 500
/** UDP queries from all sockets. Further ones are told to use TCP, which is shared by user: a datagram does not tell its user. */
const ALL_PER_SECOND_MAX = 2_000
/** The account that UDP queries count towards. Those beyond its part of a turn are told to use TCP too. */
const ALL_SENDERS = -2

/** Returns the encoded response, or undefined to send none. */
export type Responder = (query: Query, isUdp: boolean) => Promise<Uint8Array | undefined>

export class DnsServer implements AsyncDisposable {
  /** `127.0.0.1:7453`. */
  readonly address: { host: string; port: number }
  readonly warnings: Warning[] = []
  readonly #respond: Responder
  readonly #log: Log
  readonly #udp: UdpSocket
  readonly #tcp: Server
  readonly #guard: Disposable
  readonly #connections = new ConnectionLimit(CONNECTIONS_MAX)
  #inFlight = 0
  /** The UDP queries that were taken in the current second. */
  #taken = { untilMs: 0, count: 0, bySender: new Map<string, number>() }

  private constructor(
    respond: Responder,
    address: HttpAddress,
    udp: UdpSocket,
    tcp: Server,
    guard: Disposable,
    log: Log,
  ) {
    this.#respond = respond
    this.address = address
    this.#udp = udp
    this.#tcp = tcp
    this.#guard = guard
    this.#log = log
  }

  /**
   * Listens until disposed.
   *
   * @throws {AgentError} `taken` when the port is in use.
   */
  static async start(place: HttpAddress, respond: Responder, log: Log): Promise<DnsServer> {
    for (let tries = 1; ; tries += 1) {
      try {
        return await DnsServer.#bind(place, respond, log)
      } catch (cause) {
        // A port that is free for TCP may be taken for UDP.
        const isChosen = place.port === 0 && tries < PORT_TRIES_MAX
        if (!isChosen) throw listenError({ what: 'DNS', flag: '--dns', ...place }, cause)
      }
    }
  }

  static async #bind({ host, port, fds }: HttpAddress, respond: Responder, log: Log): Promise<DnsServer> {
    const tcp = createServer({ noDelay: true, allowHalfOpen: true })
    const udp = createSocket(host.includes(':') ? 'udp6' : 'udp4')
    try {
      await once(tcp.listen({ host, port, fd: fds?.tcp, exclusive: true }), 'listening')
      const bound = tcp.address() as { address: string; port: number }
      // Subscribe first: with an inherited descriptor, bind() emits the event synchronously.
      const listening = once(udp, 'listening')
      if (fds?.udp === undefined) udp.bind({ address: bound.address, port: bound.port, exclusive: true })
      else if (!(await adoptUdp(udp, fds.udp))) log.warn({ port: bound.port }, 'dns.reserve_port_failed')
      await listening
      const guard = new DisposableStack()
      guard.use(await guardPort(tcp, fds, log))
      const { isShared } = guard.use(await guardUdpPort(udp, fds?.udp))
      const server = new DnsServer(respond, { host: bound.address, port: bound.port }, udp, tcp, guard, log)
      if (isShared) server.warnings.push(sharedWarning(bound.port))
      server.#listen()
      return server
    } catch (cause) {
      tcp.close()
      udp.close()
      throw cause
    }
  }

  get isBusy(): boolean {
    return this.#inFlight > 0
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const socket of this.#connections) socket.destroy()
    this.#udp.close()
    this.#guard[Symbol.dispose]()
    await new Promise((resolve) => this.#tcp.close(resolve))
  }

  #listen(): void {
    this.#tcp.on('error', (error) => this.#log.warn({ reason: error.message }, 'dns.failed'))
    this.#udp.on('error', (error) => this.#log.warn({ reason: error.message }, 'dns.failed'))
    this.#udp.on('message', (bytes, from) => this.#receive(bytes, from))
    this.#tcp.on('connection', (socket) => {
      this.#connections.add(socket, socket)
      socket.on('error', () => undefined)
      socket.setTimeout(IDLE_MS, () => socket.destroy())
      void this.#answerTcp(socket)
    })
  }

  #receive(bytes: Uint8Array, from: RemoteInfo): void {
    const nowMs = performance.now()
    if (nowMs >= this.#taken.untilMs) this.#taken = { untilMs: nowMs + 1_000, count: 0, bySender: new Map() }
    const { bySender } = this.#taken
    const sender = `${from.address} ${from.port}`
    const own = bySender.get(sender) ?? 0
    if (own >= SENDER_PER_SECOND_MAX) return
    if (own > 0 || bySender.size < ALL_PER_SECOND_MAX) bySender.set(sender, own + 1)
    const send = (reply: Uint8Array | undefined) => reply && sendTo(this.#udp, reply, from)
    const isBusy = this.#inFlight >= QUESTIONS_MAX || isFlooding(ALL_SENDERS)
    if (++this.#taken.count > ALL_PER_SECOND_MAX || isBusy) send(writeUseTcp(bytes))
    else void this.#answer(bytes, true).then(send)
  }

  /** Answers length-prefixed queries one at a time. Unread ones wait in the kernel. */
  async #answerTcp(socket: Socket): Promise<void> {
    const unread = new UnreadBytes()
    try {
      // A client that has finished asking may still be reading.
      for await (const chunk of socket.iterator({ destroyOnReturn: false }) as AsyncIterable<Buffer>) {
        unread.append(chunk)
        for (let message = takeMessage(unread); message !== undefined; message = takeMessage(unread)) {
          const reply = await this.#answer(message, false)
          if (reply === undefined || reply.byteLength > MESSAGE_BYTES_MAX) return void socket.destroy()
          // A client that does not read blocks only itself: the idle timeout covers writes too.
          if (!socket.write(withLength(reply))) await drained(socket)
          // Stop at the first invalid message: a web page could smuggle a query in the body of an HTTP request.
          if (!isWellFormed(message)) return socket.destroySoon()
          // One chunk can hold thousands of queries.
          await takeTurn(socket)
          if (socket.destroyed) return
        }
      }
      socket.end()
    } catch {
      socket.destroy()
    }
  }

  async #answer(bytes: Uint8Array, isUdp: boolean): Promise<Uint8Array | undefined> {
    const read = readQuery(bytes)
    if ('malformed' in read) return writeFault(read.malformed)
    this.#inFlight += 1
    try {
      return await this.#respond(read.query, isUdp)
    } catch (error) {
      this.#log.error({ err: error, name: read.query.name }, 'dns.failed')
      return writeReply(read.query, emptyReply(RCODE.failed), isUdp)
    } finally {
      this.#inFlight -= 1
    }
  }
}

function sharedWarning(port: number): Warning {
  return {
    code: 'dns.port-shared',
    message: `another program had UDP port ${port} when the agent started: it can forge the agent's DNS answers there`,
    next: `Find it with \`sudo ss -uanp 'sport = :${port}'\` and stop it, or change \`dns\` in the configuration. Then restart the agent.`,
  }
}

function drained(socket: Socket): Promise<void> {
  return new Promise((resolve) => {
    const done = () => {
      socket.off('drain', done)
      socket.off('close', done)
      resolve()
    }
    socket.once('drain', done)
    socket.once('close', done)
  })
}
