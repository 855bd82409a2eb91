/**
 * Reports to members the source address of their datagrams. It plays the role of a STUN server, but with our own wire format
 * (protocols/reflect/spec.md). It needs two UDP ports of its own, because native code owns QUIC's socket.
 *
 * Strangers and former members get no reply: a request must use a key that a member obtained over a stream.
 */

import { randomBytes } from 'node:crypto'
import { createSocket, type RemoteInfo, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv6 } from 'node:net'
import type { Stream } from '@libp2p/interface'
import { hexOf } from '../../../../protocols/hex.ts'
import {
  answerQuestion,
  decodeReflectRequest,
  encodeReflectAnswer,
  encodeReflectSeen,
  type Place,
  QUESTION_ID_AT,
  questionId,
  REFLECT_ANSWERS_MAX,
  REFLECT_KEY_MS_MAX,
  REFLECT_PROTOCOL,
  REFLECT_WORD_BYTES_MAX,
  type ReflectKey,
  type ReflectOffer,
  type ReflectRequest,
} from '../../../../protocols/reflect/reflect.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { sendTo } from '../../../base/udp.ts'
import { limitDatagrams } from '../limits/datagram-limit.ts'
import type { Streams } from '../streams.ts'
import { Prelude } from '../transports/prelude.ts'

/** One round trip of a few bytes. */
const EXCHANGE_MS_MAX = 5_000
/** One key per client, with room for a fleet that starts at once. */
const KEYS_MAX = 1_024
/** Per connection; a client needs one. */
const STREAMS_MAX = 2
/** Per second: enough for a whole site starting behind one NAT. Further requests are dropped. */
const ANSWERS_PER_ADDRESS_MAX = 64
/** Addresses tracked per second; further ones get no reply in that second. */
const ADDRESSES_MAX = 4_096
/** A second port reveals symmetric NATs. */
const PORTS = 2
/** A port may be free on one address but taken on another. */
const PORT_TRIES_MAX = 5

export type StunServerOptions = {
  /** IP addresses to listen on. */
  hosts: readonly string[]
  /** The first port; the second is one lower. If a port is taken or 0, the system picks one, and members learn it with their key. */
  port: number
  /** Where a peer's last QUIC connection came from. */
  quicFrom?: (peerId: string) => Place | undefined
  log: Log
  /** For tests. */
  now?: () => number
}

type Given = ReflectKey & { peerId: string; isMember: (peerId: string) => boolean; untilMs: number; left: number }

export class StunServer implements AsyncDisposable {
  readonly #now: () => number
  readonly #quicFrom: NonNullable<StunServerOptions['quicFrom']>
  readonly #sockets: Socket[] = []
  #ports: number[] = []
  /** By their ids, oldest first. */
  readonly #keys = new Map<string, Given>()
  /** Answers to each address in this second. */
  readonly #answered = new Map<string, number>()
  #secondMs = 0

  private constructor({ quicFrom = () => undefined, now = Date.now }: StunServerOptions) {
    this.#quicFrom = quicFrom
    this.#now = now
  }

  /** Resolves once it listens. If it cannot, it refuses all requests. */
  static async start(options: StunServerOptions): Promise<StunServer> {
    const server = new StunServer(options)
    try {
      for (let nth = 0; nth < PORTS && options.hosts.length > 0; nth++) {
        const port = options.port === 0 ? 0 : options.port - nth
        server.#ports.push(await server.#listen(options, port))
      }
      options.log.info({ ports: server.#ports }, 'stun.listening')
    } catch (error) {
      options.log.warn({ port: options.port, reason: reasonOf(error) }, 'stun.listen_failed')
      server.#close()
    }
    return server
  }

  /** Empty if it is not listening. */
  get ports(): readonly number[] {
    return this.#ports
  }

  /** Issues keys to members of a network until disposed. `isMember` is checked again for each request. */
  async serve(
    scope: Pick<Streams, 'handle' | 'unhandle'>,
    isMember: (peerId: string) => boolean,
  ): Promise<AsyncDisposable> {
    await scope.handle(REFLECT_PROTOCOL, (stream, peerId) => this.#answer(stream, peerId, isMember), {
      maxInboundStreams: STREAMS_MAX,
    })
    return { [Symbol.asyncDispose]: () => scope.unhandle(REFLECT_PROTOCOL) }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#close()
  }

  #close(): void {
    for (const socket of this.#sockets.splice(0)) socket.close()
    this.#ports = []
    this.#keys.clear()
  }

  async #answer(stream: Stream, peerId: string, isMember: (peerId: string) => boolean): Promise<void> {
    const prelude = new Prelude(stream)
    const signal = AbortSignal.timeout(EXCHANGE_MS_MAX)
    const request = decodeReflectRequest(await prelude.read(signal, REFLECT_WORD_BYTES_MAX))
    await prelude.write(this.#wordsFor(request, peerId, isMember), signal)
    prelude.release()
    await stream.close({ signal })
  }

  #wordsFor(request: ReflectRequest | 'unknown', peerId: string, isMember: (peerId: string) => boolean): Uint8Array {
    if (request === 'key') return encodeReflectAnswer(this.#offer(peerId, isMember))
    const place = request === 'quic' ? this.#quicFrom(peerId) : undefined
    return (place && encodeReflectSeen(place)) ?? encodeReflectAnswer(request === 'quic' ? 'absent' : 'unknown')
  }

  #offer(peerId: string, isMember: (peerId: string) => boolean): ReflectOffer | 'off' | 'busy' {
    if (this.#ports.length === 0) return 'off'
    const nowMs = this.#now()
    for (const [id, one] of this.#keys)
      if (one.peerId === peerId || one.untilMs <= nowMs || one.left <= 0) this.#keys.delete(id)
    if (this.#keys.size >= KEYS_MAX) return 'busy'
    const key = { id: randomBytes(8), key: randomBytes(32) }
    const untilMs = nowMs + REFLECT_KEY_MS_MAX
    this.#keys.set(hexOf(key.id), { ...key, peerId, isMember, untilMs, left: REFLECT_ANSWERS_MAX })
    return { ...key, ports: this.#ports }
  }

  readonly #question = (socket: Socket, bytes: Uint8Array, from: RemoteInfo): void => {
    const id = questionId(bytes)
    const key = id === undefined ? undefined : this.#keys.get(id)
    if (key === undefined || key.left <= 0 || key.untilMs <= this.#now() || !key.isMember(key.peerId)) return
    const answer = answerQuestion(key, bytes, from)
    if (answer === undefined || !this.#hasRoom(from.address)) return
    key.left--
    // The client retries if sending fails.
    sendTo(socket, answer, from)
  }

  #hasRoom(address: string): boolean {
    const secondMs = Math.floor(this.#now() / 1_000)
    if (secondMs !== this.#secondMs) this.#answered.clear()
    this.#secondMs = secondMs
    const count = this.#answered.get(address) ?? 0
    if (count >= ANSWERS_PER_ADDRESS_MAX || (count === 0 && this.#answered.size >= ADDRESSES_MAX)) return false
    this.#answered.set(address, count + 1)
    return true
  }

  /** One port for all addresses: the one wanted, or one that the system chooses. */
  async #listen({ hosts, log }: StunServerOptions, wanted: number): Promise<number> {
    for (let tries = 1; ; tries++) {
      const sockets: Socket[] = []
      let port = tries === 1 ? wanted : 0
      try {
        for (const host of hosts) {
          const socket = createSocket({ type: isIPv6(host) ? 'udp6' : 'udp4', ipv6Only: isIPv6(host) })
          sockets.push(socket)
          socket.on('error', () => undefined)
          socket.bind({ address: host, port, exclusive: true })
          await once(socket, 'listening')
          port = socket.address().port
          limitDatagrams(socket, { ids: { at: QUESTION_ID_AT, list: () => this.#keys.keys() }, log })
          socket.on('message', (bytes, from) => this.#question(socket, bytes, from))
          socket.unref()
        }
        this.#sockets.push(...sockets)
        return port
      } catch (error) {
        for (const socket of sockets) socket.close()
        if (tries >= PORT_TRIES_MAX) throw error
      }
    }
  }
}
