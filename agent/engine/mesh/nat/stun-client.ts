/**
 * Asks members for this node's external UDP address and infers the NAT type from their answers. It plays the role of a STUN client, but with our own
 * wire format (protocols/reflect/spec.md). Nothing is cached.
 *
 * Known gap: a member of any network can lie, and so push this node's connections in all networks onto a relay.
 */

import { randomBytes } from 'node:crypto'
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { isIPv4, isIPv6 } from 'node:net'
import { networkInterfaces } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import {
  decodeReflectAnswer,
  decodeReflectSeen,
  encodeQuestion,
  encodeReflectRequest,
  type Place,
  REFLECT_PROTOCOL,
  REFLECT_WORD_BYTES_MAX,
  type ReflectOffer,
  type ReflectRequest,
  readReflection,
} from '../../../../protocols/reflect/reflect.ts'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { sendTo } from '../../../base/udp.ts'
import { isPublicHost } from '../addresses.ts'
import { limitDatagrams } from '../limits/datagram-limit.ts'
import type { Streams } from '../streams.ts'
import { Prelude } from '../transports/prelude.ts'

/** Two servers are enough to distinguish NAT types, but some may be unreachable over UDP. */
const SERVERS_MAX = 4
/** Timeout for requesting a key. */
const EXCHANGE_MS_MAX = 3_000
/** Members to dial over QUIC to learn its source address. */
const TOUCHED_MAX = 2
const TOUCH_MS_MAX = 2_000
/** Datagrams get lost: the retransmission interval and the overall timeout. */
const AGAIN_MS = 200
const ANSWER_MS_MAX = 1_500
/** This many external answers determine the NAT type; the remaining servers then get a short grace period. */
const ANSWERS_ENOUGH = 2
const LAST_MS = 150

/** One server's answer for one socket. */
type Mapping = {
  /** The server's peer id. */
  readonly server: string
  /** The server's endpoint. */
  readonly asked: Place
  /** The source endpoint that it observed. */
  readonly seen: Place
  readonly rttMs: number
}

/**
 * - `none`: no NAT; peers see the machine's own address and port
 * - `endpoint-independent`: the socket has the same external endpoint for all destinations, so it can be announced
 * - `symmetric`: it has a different one for each destination
 * - `no-udp`: there are servers, but none answered
 * - `unknown`: there are no servers, or only one answer, which is inconclusive
 */
export type NatKind = 'none' | 'endpoint-independent' | 'symmetric' | 'no-udp' | 'unknown'

export type StunResult = {
  readonly kind: NatKind
  /** The port of the requesting socket. */
  readonly localPort: number
  /** The external endpoint; undefined if it is unknown or varies by destination. */
  readonly seen: Place | undefined
  readonly mappings: readonly Mapping[]
  /** The number of members that offered the service. */
  readonly servers: number
}

export type StunClientOptions = {
  /** The networks whose members may be asked. */
  scopes: () => readonly Pick<Streams, 'connected' | 'openStream'>[]
  /** The address at the other end of a direct connection. */
  hostOf: (peerId: string) => string | undefined
  /** Opens an extra QUIC connection to a peer, ignoring the outcome. */
  touchQuic: (peerId: string, host: string, signal: AbortSignal) => Promise<void>
  log: Log
}

type Candidate = { scope: Pick<Streams, 'connected' | 'openStream'>; server: string; host: string }
type Asked = { server: string; host: string; offer: ReflectOffer }
type Words<T> = Pick<Candidate, 'scope' | 'server'> & { ask: ReflectRequest; decode: (bytes: Uint8Array) => T }

export class StunClient {
  readonly #options: StunClientOptions

  constructor(options: StunClientOptions) {
    this.#options = options
  }

  /** Uses a temporary socket. IPv4 only: IPv6 has firewalls to pass, but no translated address to learn. */
  async ask(signal: AbortSignal): Promise<StunResult> {
    const socket = await openSocket()
    try {
      return await this.askFrom(socket, signal)
    } finally {
      socket.close()
    }
  }

  /** Uses the caller's bound IPv4 socket, and ignores other traffic on it. */
  async askFrom(socket: Socket, signal: AbortSignal): Promise<StunResult> {
    const asked = await this.#servers(signal)
    const mappings: Mapping[] = []
    const enough = new AbortController()
    const limited = AbortSignal.any([signal, enough.signal])
    const note = (mapping: Mapping | undefined) => {
      if (mapping === undefined) return
      mappings.push(mapping)
      const outside = mappings.filter(({ seen }) => isPublicHost(seen.address))
      // Do not wait long for unreachable servers.
      if (outside.length === ANSWERS_ENOUGH) setTimeout(() => enough.abort(), LAST_MS).unref()
    }
    const questions = asked.flatMap(({ server, host, offer }) =>
      offer.ports.map((port) => ask(socket, { server, offer, place: { address: host, port } }, limited).then(note)),
    )
    await Promise.all(questions)
    signal.throwIfAborted()
    const localPort = socket.address().port
    const { kind, seen } = judge({ mappings, localPort, own: ownAddresses(), servers: asked.length })
    return { kind, localPort, seen, mappings, servers: asked.length }
  }

  /** The external endpoint of QUIC's dialling socket, if known. Native code owns that socket, so we dial a public member and ask what it observed. */
  async quicFrom(signal: AbortSignal): Promise<Place | undefined> {
    const { touchQuic } = this.#options
    const outside = this.#candidates().filter(({ host }) => isPublicHost(host))
    for (const { scope, server, host } of outside.slice(0, TOUCHED_MAX)) {
      await touchQuic(server, host, withTimeout(TOUCH_MS_MAX, signal))
      const place = await this.#request({ scope, server, ask: 'quic', decode: decodeReflectSeen }, signal)
      if (place !== undefined && place !== 'absent') return place
    }
    return undefined
  }

  /** The members that issued a key. */
  async #servers(signal: AbortSignal): Promise<Asked[]> {
    const asked = this.#candidates()
      .slice(0, SERVERS_MAX)
      .map(async ({ scope, server, host }) => {
        const offer = await this.#request({ scope, server, ask: 'key', decode: decodeReflectAnswer }, signal)
        return offer === undefined || typeof offer === 'string' ? [] : [{ server, host, offer }]
      })
    return (await Promise.all(asked)).flat()
  }

  /** Members that are connected directly, public ones first, since they see us from outside all routers. */
  #candidates(): Candidate[] {
    const seen = new Set<string>()
    const known = this.#options.scopes().flatMap((scope) =>
      scope.connected().flatMap((server) => {
        const host = this.#options.hostOf(server)?.replace(/^::ffff:/i, '')
        if (host === undefined || !isIPv4(host) || seen.has(server)) return []
        seen.add(server)
        return [{ scope, server, host }]
      }),
    )
    return known.toSorted((a, b) => Number(isPublicHost(b.host)) - Number(isPublicHost(a.host)))
  }

  /** Undefined if the member does not answer or is too old to support the request. */
  async #request<T>({ scope, server, ask, decode }: Words<T>, outer: AbortSignal): Promise<T | undefined> {
    const signal = withTimeout(EXCHANGE_MS_MAX, outer)
    try {
      const stream = await scope.openStream(server, REFLECT_PROTOCOL, signal)
      try {
        const prelude = new Prelude(stream)
        await prelude.write(encodeReflectRequest(ask), signal)
        const answer = decode(await prelude.read(signal, REFLECT_WORD_BYTES_MAX))
        prelude.release()
        await stream.close({ signal })
        return answer
      } catch (error) {
        stream.abort(error as Error)
        throw error
      }
    } catch (error) {
      outer.throwIfAborted()
      this.#options.log.debug({ peerId: server, reason: reasonOf(error) }, 'stun.request_failed')
      return undefined
    }
  }
}

/** An IPv4 socket on all addresses. */
export async function openSocket(port = 0): Promise<Socket> {
  const socket = createSocket('udp4')
  limitDatagrams(socket)
  // A socket that fails gets no answers.
  socket.on('error', () => undefined)
  socket.bind({ port, exclusive: true })
  await once(socket, 'listening').catch((error: unknown) => {
    socket.close()
    throw error
  })
  return socket
}

type Question = { server: string; offer: ReflectOffer; place: Place }

/** Undefined when no answer came. */
async function ask(socket: Socket, question: Question, outer: AbortSignal): Promise<Mapping | undefined> {
  const { server, offer, place } = question
  const bytes = encodeQuestion(offer, randomBytes(12))
  const answered = new AbortController()
  const signal = withTimeout(ANSWER_MS_MAX, outer, answered.signal)
  const startMs = performance.now()
  let mapping: Mapping | undefined
  const onMessage = (answer: Uint8Array) => {
    const seen = readReflection(offer, bytes, answer)
    if (seen === undefined) return
    mapping = { server, asked: place, seen, rttMs: performance.now() - startMs }
    answered.abort()
  }
  socket.on('message', onMessage)
  try {
    while (!signal.aborted) {
      sendTo(socket, bytes, place)
      await delay(AGAIN_MS, undefined, { signal })
    }
  } catch {
    // An answer, or none in time.
  } finally {
    socket.off('message', onMessage)
  }
  return mapping
}

type Judged = {
  mappings: readonly Pick<Mapping, 'seen' | 'asked'>[]
  localPort: number
  own: ReadonlySet<string>
  servers: number
}

/** Exported for tests. */
export function judge({ mappings, localPort, own, servers }: Judged): Pick<StunResult, 'kind' | 'seen'> {
  if (mappings.length === 0) return { kind: servers > 0 ? 'no-udp' : 'unknown', seen: undefined }
  // Members behind the same NAT see only the private address.
  const outside = mappings.filter(({ seen }) => isPublicHost(seen.address))
  const others = mappings.filter(({ seen }) => !own.has(seen.address))
  const counted = outside.length > 0 ? outside : others.length > 0 ? others : mappings
  const places = new Set(counted.map(({ seen }) => `${seen.address} ${seen.port}`))
  const [first] = counted
  if (first === undefined || places.size > 1) return { kind: 'symmetric', seen: undefined }
  if (own.has(first.seen.address) && first.seen.port === localPort) return { kind: 'none', seen: first.seen }
  return { kind: counted.length > 1 ? 'endpoint-independent' : 'unknown', seen: first.seen }
}

function ownAddresses(): Set<string> {
  const all = Object.values(networkInterfaces()).flatMap((one) => one ?? [])
  return new Set(all.map(({ address }) => address).filter((address) => isIPv4(address) || isIPv6(address)))
}
