/**
 * A loopback DNS server, over UDP and TCP (RFC 7766), for the zones in dns-zone.ts. The local resolver is configured to send it only those zones. It
 * refuses everything else, so the user's other lookups never go through the agent.
 */

import { createSocket, type RemoteInfo, type Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import type { Log } from '../../base/log.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import { sendTo } from '../../base/udp.ts'
import { UnreadBytes } from '../../base/unread-bytes.ts'
import { listenError } from '../../linux/sockets/bound-sockets.ts'
import { adoptUdp, guardUdpPort } from '../../linux/sockets/exclusive-ports.ts'
import type { Warning } from '../api/schemas.ts'
import { ConnectionLimit } from '../http/connection-limit.ts'
import { listen } from '../http/listener.ts'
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
} from './message.ts'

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

/** Returns the encoded response, or undefined to send none. */
export type Responder = (query: Query, isUdp: boolean) => Promise<Uint8Array | undefined>

export class DnsServer implements AsyncDisposable {
  /** `127.0.0.1:7453`. */
  address = { host: '', port: 0 }
  readonly warnings: Warning[] = []
  readonly #respond: Responder
  readonly #log: Log
  readonly #stack = new AsyncDisposableStack()
  readonly #connections = new ConnectionLimit(CONNECTIONS_MAX)
  #inFlight = 0

  private constructor(respond: Responder, log: Log) {
    this.#respond = respond
    this.#log = log
  }

  /**
   * Listens until disposed.
   *
   * @throws {AgentError} `taken` when the port is in use.
   */
  static async start(place: HttpAddress, respond: Responder, log: Log): Promise<DnsServer> {
    for (let tries = 1; ; tries += 1) {
      const server = new DnsServer(respond, log)
      try {
        await server.#listenTcp(place)
        await server.#listenUdp(place.fds?.udp)
        return server
      } catch (cause) {
        await server[Symbol.asyncDispose]()
        // A port that is free for TCP may be taken for UDP.
        const isChosen = place.port === 0 && tries < PORT_TRIES_MAX
        if (!isChosen) throw listenError({ what: 'DNS', flag: '--dns', ...place }, cause)
      }
    }
  }

  get isBusy(): boolean {
    return this.#inFlight > 0
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#stack.disposeAsync()
  }

  async #listenTcp(address: HttpAddress): Promise<void> {
    const listener = await listen({
      address,
      ownership: 'guarded',
      // As over UDP, where a query does not tell its user.
      callers: 'anyone',
      connections: this.#connections,
      serve: (socket) => this.#answerTcp(socket),
      onError: (error) => this.#log.warn({ reason: error.message }, 'dns.failed'),
      log: this.#log,
    })
    this.address = listener.address
    this.#stack.defer(() => {
      for (const socket of this.#connections) socket.destroy()
      return listener.close()
    })
  }

  /** Binds the same port as for TCP, unless systemd has. */
  async #listenUdp(fd: number | undefined): Promise<void> {
    const { host, port } = this.address
    const udp = createSocket(host.includes(':') ? 'udp6' : 'udp4')
    this.#stack.defer(() => void udp.close())
    // Subscribe first: with an inherited descriptor, bind() emits the event synchronously.
    const listening = once(udp, 'listening')
    if (fd === undefined) udp.bind({ address: host, port, exclusive: true })
    else if (!(await adoptUdp(udp, fd))) this.#log.warn({ port }, 'dns.reserve_port_failed')
    await listening
    if (this.#stack.use(await guardUdpPort(udp, fd)).isShared) this.warnings.push(sharedWarning(port))
    udp.on('error', (error) => this.#log.warn({ reason: error.message }, 'dns.failed'))
    udp.on('message', (bytes, from) => this.#receive(udp, bytes, from))
  }

  #receive(udp: UdpSocket, bytes: Uint8Array, from: RemoteInfo): void {
    const send = (reply: Uint8Array | undefined) => reply && sendTo(udp, reply, from)
    if (this.#inFlight >= QUESTIONS_MAX) send(writeUseTcp(bytes))
    else void this.#answer(bytes, true).then(send)
  }

  /** Answers length-prefixed queries one at a time. Unread ones wait in the kernel. */
  async #answerTcp(socket: Socket): Promise<void> {
    const unread = new UnreadBytes()
    socket.setTimeout(IDLE_MS, () => socket.destroy())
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
