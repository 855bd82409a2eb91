/**
 * Admission control. No connection opens, in either direction, before the hello (protocols/hello/spec.md) has succeeded. The hello runs on the secure
 * channel before the muxer exists, so until then libp2p knows nothing of the peer and runs no protocol with it. A connection is closed as soon as the
 * reason for admitting it ends: a certificate expires, a key is revoked, or this node leaves the network. That includes memberships which the peer has
 * stopped presenting, since what it opened as a member may still be open.
 *
 * libp2p needs two hooks: `connectionEncrypters: [gate.secure(noise())]` runs the hello, and `connectionGater: gate.gater()` refuses connections without
 * one. A transport with built-in encryption and streams (QUIC) passes only the second hook. It must supply the connection's first stream for the hello
 * (`streamed`), or it is refused.
 */

import {
  type Connection,
  type ConnectionEncrypter,
  type ConnectionGater,
  type MessageStream,
  type MultiaddrConnection,
  type PeerId,
  type SecureConnectionOptions,
  type Stream,
  type StreamHandler,
  type StreamHandlerOptions,
  serviceCapabilities,
} from '@libp2p/interface'
import { peerIdFromString } from '@libp2p/peer-id'
import { WireError } from '../../../../protocols/error.ts'
import {
  type Admission,
  answer,
  type Door,
  type Greeting,
  greet,
  HELLO_PROTOCOL,
  type HelloOptions,
  type Joined,
  type Party,
  type TokenDesk,
} from '../../../../protocols/hello/hello.ts'
import type { Refused } from '../../../../protocols/hello/messages.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import type { Member } from '../../../../protocols/membership/certificate.ts'
import type { Pass } from '../../../../protocols/membership/pass.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import type { Token } from '../../../../protocols/membership/token.ts'
import { NAME_PATTERN } from '../../../../protocols/membership/words.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Listeners } from '../../../base/listeners.ts'
import type { Log } from '../../../base/log.ts'
import { every } from '../../../base/loop.ts'
import { peerIdOf, publisherOf } from '../../credentials/keys/peer-id.ts'
import { exchange } from '../requests.ts'
import {
  type Dialler,
  deliverRevocation,
  isOutdated,
  type Live,
  lossOf,
  type OwnChains,
  ownChains,
} from './admitted.ts'
import { exchangeHello, HELLO_MS_MAX, onFirstStream } from './exchange.ts'
import { JoinAttempt } from './join-attempt.ts'
import { type Refusal, refusal, refusalIn, without } from './refusals.ts'

/** How often certificates are checked for expiry. Revocations take effect immediately (`recheck`). */
const CHECK_MS = 1_000
/** Attempts to present a token. The connection manager, which also dials the issuer, backs off further after each refusal. */
const SHOW_TRIES_MAX = 3
/** Hellos repeated per check after the clock was corrected; each takes a few milliseconds. */
const REPEATS_MAX = 8
/** The pause before such a hello is tried again. Longer than HELLO_MS_MAX, so that attempts do not overlap. */
const REPEAT_MS_MIN = 10_000

type Direction = Connection['direction']

export type GateOptions = {
  party: Party
  desk?: TokenDesk
  /** Stores the membership obtained with a token; `party.networks()` includes it afterwards. */
  joined?(joined: Joined, inviter: string): Promise<void> | void
  /** Whether a peer's membership does not count yet. Call `reconsider` when that changes. */
  isHeldBack?(network: Uint8Array, peerId: string): boolean
  /** Called for each admitted connection, and again when its proven memberships change. */
  onAdmitted?(peerId: string, admission: Admission, direction: Direction): void
  /** Called for each connection that is refused or cut. */
  onRefused?(refusal: Refusal): void
  log: Log
}

/** The libp2p components that the gate uses. */
export type GateComponents = {
  connectionManager: Dialler & { getConnections(peer: PeerId): Connection[] }
  registrar: {
    handle(protocol: string, handler: StreamHandler, options: StreamHandlerOptions): Promise<void>
    unhandle(protocol: string): Promise<void>
  }
}

type Greeted = { greeting: Greeting | Admission; own: OwnChains; greetedMs: number }
/** How the hello on a connection went. */
type Outcome = { peerId: string } & (Greeted | { error: AgentError; why: string })

/** A guest's connection. */
export type Guest = {
  readonly peerId: string
  readonly pass: Pass
  readonly address: MultiaddrConnection['remoteAddr']
  readonly sinceMs: number
  cut(why: string): void
}

type OpenFirst = (signal: AbortSignal) => Promise<Stream>

export class Gate implements Disposable {
  readonly #options: GateOptions
  readonly #log: Log
  /** Keyed by raw connection. */
  readonly #outcomes = new WeakMap<MessageStream, Outcome>()
  /** Natively multiplexed connections whose hello has not started. */
  readonly #awaitingHello = new WeakMap<MessageStream, OpenFirst>()
  readonly #live = new Map<string, Live[]>()
  /** Tokens to present, by issuer key. */
  readonly #joining = new Map<string, JoinAttempt>()
  /** When this process joined each network, by its id, from performance.now(). */
  readonly #joinedMs = new Map<string, number>()
  /** The networks' `reprieves` at the last check, and when they last grew, from performance.now(). */
  #undone = { count: 0, ms: 0 }
  readonly #listeners = new Listeners<[peerId: string]>()
  /** Passes to present to relays, by the relay's peer id. */
  readonly passes = new Map<string, Pass>()
  readonly #doors = new Set<Door>()
  #connections: GateComponents['connectionManager'] | undefined
  #checks: Disposable | undefined

  constructor(options: GateOptions) {
    this.#options = options
    this.#log = options.log
  }

  /** For libp2p's `connectionEncrypters`: wraps an encrypter so that the hello follows its handshake. */
  secure<Components>(
    make: (components: Components) => ConnectionEncrypter,
  ): (components: Components) => ConnectionEncrypter {
    return (components) => {
      const inner = make(components)
      const secured = async (direction: Direction, raw: MessageStream, options?: SecureConnectionOptions) => {
        const secured = await (direction === 'inbound'
          ? inner.secureInbound(raw, options)
          : inner.secureOutbound(raw, options))
        this.#outcomes.set(raw, await this.#hello(direction, secured.remotePeer, secured.connection, options?.signal))
        return secured
      }
      return Object.assign(
        {
          protocol: inner.protocol,
          secureInbound: (raw: MessageStream, options?: SecureConnectionOptions) => secured('inbound', raw, options),
          secureOutbound: (raw: MessageStream, options?: SecureConnectionOptions) => secured('outbound', raw, options),
        },
        { [serviceCapabilities]: ['@libp2p/connection-encryption'] },
      )
    }
  }

  /** For natively multiplexed transports: registers how to get the first stream, which carries the hello. */
  streamed(raw: MultiaddrConnection, first: OpenFirst): void {
    this.#awaitingHello.set(raw, first)
  }

  /** For libp2p's `connectionGater`: admits only connections whose hello succeeded. */
  gater(): Required<Pick<ConnectionGater, 'denyInboundEncryptedConnection' | 'denyOutboundEncryptedConnection'>> {
    return {
      denyInboundEncryptedConnection: async (peer, raw) => {
        await this.#helloOnFirst('inbound', peer, raw)
        return this.#refusalOf('inbound', peer, raw) !== undefined
      },
      denyOutboundEncryptedConnection: async (peer, raw) => {
        await this.#helloOnFirst('outbound', peer, raw)
        const error = this.#refusalOf('outbound', peer, raw)
        // Throwing passes the reason to the caller of dial.
        if (error !== undefined) throw error
        return false
      },
    }
  }

  /** For libp2p's `services`: allows the hello to be repeated on admitted connections. */
  readonly service = ({
    connectionManager,
    registrar,
  }: GateComponents): { start(): Promise<void>; stop(): Promise<void> } => {
    this.#connections = connectionManager
    return {
      start: () =>
        registrar.handle(HELLO_PROTOCOL, (stream, connection) => this.#answerAgain(stream, connection), {
          maxInboundStreams: 1,
          maxOutboundStreams: 1,
          runOnLimitedConnection: true,
        }),
      stop: () => registrar.unhandle(HELLO_PROTOCOL),
    }
  }

  /** Adds a rule for admitting guests, until disposed: strangers that are to be relayed to a member, or an inviter that this node waits for. */
  useDoor(door: Door): Disposable {
    this.#doors.add(door)
    return { [Symbol.dispose]: () => this.#doors.delete(door) }
  }

  /** The open connections admitted only to be relayed to this member. */
  guestsOf(issuer: Uint8Array): Guest[] {
    return [...this.#live.values()].flat().flatMap((live) => {
      const { peerId, raw, sinceMs, admission } = live
      const { guest: pass, members } = admission
      if (pass === undefined || members.length > 0 || !sameBytes(pass.issuer, issuer)) return []
      if (raw.status !== 'open') return []
      return [{ peerId, pass, address: raw.remoteAddr, sinceMs, cut: (why: string) => this.#cut(live, why) }]
    })
  }

  /** What a connected peer proved; undefined if it is not admitted. */
  admitted(peerId: string): Admission | undefined {
    return this.#live.get(peerId)?.at(-1)?.admission
  }

  /** Whether a connected peer shares a closed network with this node. */
  readonly isMember = (peerId: string): boolean => (this.admitted(peerId)?.members.length ?? 0) > 0

  /** Returns a test of whether a member has been revoked since. For one that is not connected now, only its key is known, and not its issuer. */
  revocationTest(peerId: string): () => boolean {
    const { party } = this.#options
    const members = this.admitted(peerId)?.members ?? []
    const key = publisherOf(peerId)
    return () => {
      if (this.isMember(peerId)) return false
      if (members.length > 0) return members.every((one) => party.revocations(one.network).faultOf(one) !== undefined)
      return key === undefined || party.networks().some(({ network }) => party.revocations(network).isRevoked(key))
    }
  }

  /** A peer's membership in the network; undefined if it is not a connected member. */
  memberOf(network: Uint8Array, peerId: string): Member | undefined {
    if (this.#options.isHeldBack?.(network, peerId)) return undefined
    return this.admitted(peerId)?.members.find((member) => sameBytes(member.network, network))
  }

  /** Reports when a peer's memberships are proven or change, possibly before the connection is usable. Returns an unsubscribe function. */
  onProven(listener: (peerId: string) => void): () => void {
    return this.#listeners.add(listener)
  }

  /** Reports all connected peers to the listeners of `onProven`. */
  reconsider(): void {
    for (const peerId of this.#live.keys()) this.#listeners.emit(peerId)
  }

  /** Connected members of the network. */
  membersOf(network: Uint8Array): { peerId: string; member: Member }[] {
    return [...this.#live.keys()].flatMap((peerId) => {
      const member = this.memberOf(network, peerId)
      return member === undefined ? [] : [{ peerId, member }]
    })
  }

  /**
   * Synchronously cuts every connection that has lost a membership, and returns how many. A peer with other grounds for admission can reconnect. Call
   * this after learning of a revocation or leaving a network. Peers cut by a revocation are dialled once more so that the hello delivers it: no member
   * talks to them any more, so they would not learn of it otherwise.
   */
  recheck(): number {
    const lost = [...this.#live.values()].flat().map((live) => ({ live, loss: lossOf(live, this.#options.party) }))
    const cut = lost.filter(({ loss }) => loss !== undefined)
    for (const { live, loss } of cut) this.#cut(live, loss?.why ?? '', loss?.member)
    const uninformed = cut.filter(({ loss }) => loss?.isRevoked).map(({ live }) => live.peerId)
    for (const peerId of new Set(uninformed)) void deliverRevocation(peerId, this.#connections, this.#log)
    return cut.length
  }

  /** Cuts the connections of a peer. */
  cut(peerId: string, why: string): void {
    for (const live of this.#live.get(peerId) ?? []) this.#cut(live, why)
  }

  /**
   * Repeats the hello after this node joined a network or renewed its certificate. Open streams are unaffected.
   *
   * @throws {AgentError} `not-allowed` with the peer's reason; any stream error
   */
  async refresh(peerId: string, signal: AbortSignal): Promise<Admission> {
    const [connection] = this.#connections?.getConnections(peerIdFromString(peerId)) ?? []
    if (connection === undefined) throw new AgentError('not-found', `${peerId} is not connected`)
    const limited = withTimeout(HELLO_MS_MAX, signal)
    const greetedMs = performance.now()
    const stream = await connection.newStream(HELLO_PROTOCOL, { signal: limited, runOnLimitedConnection: true })
    try {
      return await exchange(stream, limited, async (frames) => {
        const greeting = await this.#greet(this.#helloOptions(connection.remotePeer, frames, limited))
        const refused = await greeting.afterwards
        const admission = without(greeting, refused)
        this.#replace(peerId, admission, refused)
        for (const live of this.#live.get(peerId) ?? []) live.greetedMs = greetedMs
        return admission
      })
    } catch (cause) {
      throw refusal(peerId, cause)
    }
  }

  /**
   * Joins a network by dialling the token's issuer, or by repeating the hello if it is connected. Resolves once the membership is stored. `wished` is
   * the requested member name.
   *
   * @throws {AgentError} `not-allowed` with the issuer's reason; `usage` for an invalid name; any error of `dial`
   */
  async join(
    token: Token,
    issuer: string,
    dial: () => Promise<unknown>,
    signal: AbortSignal,
    wished?: string,
  ): Promise<Joined> {
    if (wished !== undefined && !NAME_PATTERN.test(wished))
      throw new AgentError('usage', `"${wished.slice(0, 80)}" cannot be the name of a member`)
    const key = hexOf(token.issuer)
    if (this.#joining.has(key))
      throw new AgentError('taken', 'a join with another token from the same node is in progress')
    const attempt = new JoinAttempt({ token, wished, store: (joined) => this.#options.joined?.(joined, issuer) })
    this.#joining.set(key, attempt)
    try {
      await this.#show(attempt, issuer, dial, signal)
      const joined = await attempt.outcome().catch((cause: unknown) => Promise.reject(refusal(issuer, cause)))
      if (joined === undefined) throw new AgentError('failed', 'the token could not be presented to the inviting node')
      this.#joinedMs.set(hexOf(token.network), performance.now())
      return joined
    } finally {
      this.#joining.delete(key)
    }
  }

  [Symbol.dispose](): void {
    this.#checks?.[Symbol.dispose]()
    this.#checks = undefined
  }

  /** Runs the hello on a new secure channel. Never rejects: the connection gater reads the outcome. */
  async #hello(
    direction: Direction,
    peer: PeerId,
    channel: MessageStream,
    outer: AbortSignal | undefined,
  ): Promise<Outcome> {
    const peerId = peer.toString()
    const own = ownChains(this.#options.party)
    const greetedMs = performance.now()
    const result = await exchangeHello({
      channel,
      direction,
      outer,
      greet: async (frames, signal) => this.#greet(this.#helloOptions(peer, frames, signal)),
      answer: async (frames, signal) => this.#answer(this.#helloOptions(peer, frames, signal)),
    })
    if ('greeting' in result) return { peerId, greeting: result.greeting, own, greetedMs }
    return failed(peer, result.cause)
  }

  /** Runs the hello on the first stream, if it is still pending. */
  async #helloOnFirst(direction: Direction, peer: PeerId, raw: MultiaddrConnection): Promise<void> {
    const first = this.#awaitingHello.get(raw)
    if (first === undefined || !this.#awaitingHello.delete(raw)) return
    const say = (stream: Stream) => this.#hello(direction, peer, stream, undefined)
    this.#outcomes.set(raw, await onFirstStream(raw, first, say).catch((cause: unknown) => failed(peer, cause)))
  }

  /** The gater's verdict: undefined if the connection is admitted. */
  #refusalOf(direction: Direction, peer: PeerId, raw: MultiaddrConnection): AgentError | undefined {
    const peerId = peer.toString()
    const outcome = this.#outcomes.get(raw)
    if (outcome !== undefined && 'greeting' in outcome && outcome.peerId === peerId && raw.status === 'open') {
      this.#admit(direction, raw, outcome.peerId, outcome)
      return undefined
    }
    const hasFailed = outcome !== undefined && 'error' in outcome
    const why = hasFailed ? outcome.why : 'the connection ended during the hello, or came without one'
    this.#reportRefused({ peerId, address: raw.remoteAddr.toString(), direction, wasIn: false, why })
    return hasFailed ? outcome.error : refusal(peerId, new Error(why))
  }

  #admit(direction: Direction, raw: MultiaddrConnection, peerId: string, { greeting, own, greetedMs }: Greeted): void {
    const { open, members, faults, guest } = greeting
    const sinceMs = this.#options.party.now()
    const live: Live = {
      peerId,
      direction,
      raw,
      sinceMs,
      admission: { open, members, faults, guest },
      proven: new Map(),
      own,
      greetedMs,
      repeatMs: 0,
    }
    this.#live.set(peerId, [...(this.#live.get(peerId) ?? []), live])
    this.#remember(peerId, members)
    raw.addEventListener('close', () => this.#forget(live), { once: true })
    this.#checks ??= every(CHECK_MS, () => this.#check())
    this.#reportAdmitted(live)
    if (!('afterwards' in greeting)) return
    greeting.afterwards.then(
      (refused) => {
        if (refused.length > 0) this.#replace(peerId, without(greeting, refused), refused)
      },
      (error: unknown) => {
        // A close by either side is not a refusal.
        if (!(error instanceof WireError && error.code === 'closed')) this.#cut(live, reasonOf(error))
      },
    )
  }

  #check(): void {
    this.recheck()
    const { party } = this.#options
    const count = party.networks().reduce((sum, { network }) => sum + party.revocations(network).reprieves, 0)
    this.#undone = { count, ms: count > this.#undone.count ? performance.now() : this.#undone.ms }
    // A peer that a delegate's revocation had made a stranger, or that takes this node for one, may still be connected.
    const isUndone = (live: Live) =>
      live.greetedMs < this.#undone.ms && live.admission.members.length < party.networks().length
    const due = [...this.#live.values()]
      .flat()
      .filter(
        (live) =>
          performance.now() >= live.repeatMs && (isOutdated(live, party) || this.#predatesJoin(live) || isUndone(live)),
      )
    // Otherwise peers that always refuse would take every turn.
    due.sort((a, b) => a.repeatMs - b.repeatMs)
    for (const live of due.slice(0, REPEATS_MAX)) void this.#repeat(live)
  }

  /** Without this, a machine that booted with a wrong clock would stay a stranger for as long as the open network keeps it connected. */
  async #repeat(live: Live): Promise<void> {
    live.repeatMs = performance.now() + REPEAT_MS_MIN
    const own = ownChains(this.#options.party)
    try {
      await this.refresh(live.peerId, AbortSignal.timeout(HELLO_MS_MAX))
      live.own = own
    } catch (error) {
      this.#log.debug({ peerId: live.peerId, reason: reasonOf(error) }, 'hello.failed')
    }
  }

  /** When both sides dial during a join, the connection that stays may be one whose hello did not know the new network. */
  #predatesJoin({ greetedMs, admission: { members } }: Live): boolean {
    return this.#joinedMs
      .entries()
      .some(([id, ms]) => ms > greetedMs && !members.some(({ network }) => hexOf(network) === id))
  }

  #forget(live: Live): void {
    const rest = (this.#live.get(live.peerId) ?? []).filter((one) => one !== live)
    if (rest.length > 0) this.#live.set(live.peerId, rest)
    else this.#live.delete(live.peerId)
    // The remaining connection may have proven something else.
    if (rest.length > 0) this.#listeners.emit(live.peerId)
    if (this.#live.size === 0) this[Symbol.dispose]()
  }

  #helloOptions(peer: PeerId, frames: HelloOptions['frames'], signal: AbortSignal): HelloOptions {
    return { party: this.#options.party, peer: keyOf(peer), frames, signal }
  }

  /** Presents the token, and retries if the dial merged with one already under way without it. */
  async #show(attempt: JoinAttempt, issuer: string, dial: () => Promise<unknown>, signal: AbortSignal): Promise<void> {
    for (let tries = 1; !attempt.isShown && tries <= SHOW_TRIES_MAX; tries++) {
      try {
        if (this.admitted(issuer) === undefined) await dial()
        else await this.refresh(issuer, signal)
      } catch (error) {
        if (signal.aborted) throw error
        if (!attempt.isShown && (refusalIn(error) === undefined || tries === SHOW_TRIES_MAX)) throw error
      }
    }
  }

  #answer(options: HelloOptions): Promise<Admission> {
    const { desk } = this.#options
    return answer({
      ...options,
      desk,
      door: { admits: (pass) => this.#doors.values().some((one) => one.admits(pass)) },
    })
  }

  /** The dialler's hello, with a token if one is pending for this peer. */
  async #greet(options: HelloOptions): Promise<Greeting> {
    const attempt = this.#joining.get(hexOf(options.peer))
    if (attempt !== undefined) return await attempt.greet(options)
    return await greet({ ...options, pass: this.passes.get(peerIdOf(options.peer)) })
  }

  async #answerAgain(stream: Stream, connection: Connection): Promise<void> {
    const peer = connection.remotePeer
    const signal = AbortSignal.timeout(HELLO_MS_MAX)
    try {
      await exchange(stream, signal, async (frames) => {
        this.#replace(peer.toString(), await this.#answer(this.#helloOptions(peer, frames, signal)), [])
      })
    } catch (error) {
      this.#log.debug({ peerId: peer.toString(), reason: reasonOf(error) }, 'hello.failed')
    }
  }

  /** Updates a peer's admission. `refused` lists our certificates that it rejected. */
  #replace(peerId: string, { open, members, faults, guest }: Admission, refused: Refused): void {
    this.#remember(peerId, members)
    for (const live of this.#live.get(peerId) ?? []) {
      live.admission = { open, members, faults, guest }
      if (members.length > 0 || open || guest !== undefined) this.#reportAdmitted(live)
      else this.#cut(live, `the peer refused our certificate: ${refused.map(({ fault }) => fault).join(', ')}`)
    }
  }

  /** Rights go by peer, so a membership that one connection has proven can be used on the others. */
  #remember(peerId: string, members: readonly Member[]): void {
    for (const { proven } of this.#live.get(peerId) ?? [])
      for (const member of members) proven.set(hexOf(member.network), member)
  }

  #cut(live: Live, why: string, lost?: Member): void {
    const error = new AgentError('not-allowed', why)
    live.raw.abort(error)
    const { peerId, direction, raw, proven } = live
    const [first] = proven.values()
    const whose = { member: lost ?? first, hasLost: lost !== undefined }
    this.#reportRefused({ peerId, address: raw.remoteAddr.toString(), direction, wasIn: true, ...whose, why })
  }

  #reportAdmitted({ peerId, direction, admission }: Live): void {
    const networks = admission.members.length
    this.#log.debug({ peerId, direction, networks, open: admission.open }, 'hello.admitted')
    this.#options.onAdmitted?.(peerId, admission, direction)
    this.#listeners.emit(peerId)
  }

  #reportRefused(refusal: Refusal): void {
    this.#log.debug({ ...refusal, member: refusal.member?.name }, refusal.wasIn ? 'connection.cut' : 'hello.refused')
    this.#options.onRefused?.(refusal)
  }
}

/** The raw key of a peer id. Nodes have Ed25519 keys, since they sign records and certificates with them. */
function keyOf(peer: PeerId): Uint8Array {
  if (peer.type !== 'Ed25519') throw new WireError('refused', `a peer with a key of type ${peer.type}`)
  return peer.publicKey.raw
}

function failed(peer: PeerId, cause: unknown): Outcome {
  const peerId = peer.toString()
  return { peerId, error: refusal(peerId, cause), why: reasonOf(cause) }
}
