/**
 * Connects members through a third member when they cannot reach each other. This node uses relays, and acts as one unless that is disabled. Wire
 * format: protocols/relay/spec.md.
 *
 * The protocol runs on a network's streams, so strangers are never used or served. A relay never dials: it forwards only to directly connected members,
 * and only for members with the `relay:use` grant.
 */

import { setTimeout as delay } from 'node:timers/promises'
import type { Stream } from '@libp2p/interface'
import { WireError } from '../../../../protocols/error.ts'
import {
  decodeRelayAnswer,
  decodeRelayRequest,
  encodeRelayAnswer,
  encodeRelayRequest,
  RELAY_GUEST_PROTOCOL,
  RELAY_PROTOCOL,
  RELAY_WORD_BYTES_MAX,
  type RelayAnswer,
  type RelayRequest,
} from '../../../../protocols/relay/exchange.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { peerIdOf, publisherOf } from '../../credentials/keys/peer-id.ts'
import { closedSignal } from '../limits/closed-streams.ts'
import type { Streams } from '../streams.ts'
import { Prelude } from '../transports/prelude.ts'
import type { RelayTransport } from './relay-transport.ts'
import { splice } from './splice.ts'

/** A relay asks the other end, and answers: two round trips. */
const EXCHANGE_MS_MAX = 5_000
/** Noise, hello and yamux through the relay. */
const ACCEPT_MS_MAX = 10_000
/** Connections relayed at once. Each may buffer two yamux windows, on top of the cost of its traffic. */
const CARRIED_MAX = 128
/** Divided among the windows of relayed connections, in each direction. A window that is already larger shrinks as it is used. */
const WINDOWS_BYTES = 64 * 1024 * 1024
/** The share of one member, and also the number of streams that one relay may open to this node. */
const PER_MEMBER_MAX = 32
/** Relays that are tried for one peer: those that it names, and some that may know it. */
const TRIED_MAX = 6
/** Head start for each relay before the next is tried in parallel. */
const NEXT_MS = 400

type Opener = Pick<Streams, 'openStream'>

export type RelayNetwork = {
  scope: Streams
  /** Whether a member may use this node as a relay. */
  mayUse: (peerId: string) => boolean
  isMember: (peerId: string) => boolean
  /** Whether a member may invite others. */
  issues: (peerId: string) => boolean
  /** The relays that a member advertises. */
  relaysOf: (peerId: string) => readonly string[]
}

/** An authorised relay request. */
type Joining = {
  /** Its id. */
  network: string
  from: string
  /** The member whose grant applies: the requester, or the inviter of a guest. */
  by: string
  request: RelayRequest
  say: (answer: RelayAnswer) => Promise<void>
  signal: AbortSignal
}

/** The host, as far as it is needed here. */
type RelayedHost = Opener & {
  readonly relayTransport: RelayTransport
  isConnected(peerId: string): boolean
  isDirect(peerId: string): boolean
  connectDirect(peerId: string, signal: AbortSignal): Promise<void>
  dialRelayed(relay: string, peer: string, signal: AbortSignal): Promise<void>
  useRelays(relays: Pick<Relays, 'knows' | 'reach'>): void
}

export type RelaysOptions = {
  host: RelayedHost
  /** Whether to act as a relay. */
  carries: boolean
  log: Log
}

export class Relays implements AsyncDisposable {
  readonly #options: RelaysOptions
  readonly #networks = new Map<string, RelayNetwork>()
  /** Active and pending relayed streams. */
  readonly #carried = new Map<Stream, Pick<Joining, 'network' | 'by'>>()
  /** Relays at which this node is a guest, by target peer. */
  readonly #guestAt = new Map<string, string>()
  /** One attempt per peer at a time. */
  readonly #reaching = new Map<string, Promise<void>>()
  readonly #stopping = new AbortController()

  constructor(options: RelaysOptions) {
    this.#options = options
    const { host } = options
    host.useRelays(this)
    host.relayTransport.use((relay, peer, signal) => this.#carry(relay, peer, signal))
  }

  /** Offers and uses relaying in a network until disposed. */
  async serve(id: string, network: RelayNetwork): Promise<AsyncDisposable> {
    this.#networks.set(id, network)
    await network.scope.handle(
      RELAY_PROTOCOL,
      (stream, peerId) => this.#answer(stream, peerId, () => ({ network: id, by: peerId })),
      {
        maxInboundStreams: PER_MEMBER_MAX,
      },
    )
    return {
      [Symbol.asyncDispose]: async () => {
        this.#networks.delete(id)
        await network.scope.unhandle(RELAY_PROTOCOL)
      },
    }
  }

  /** Call after a policy change: stops relaying for members that lost the grant. */
  recheck(id: string): void {
    const changed = this.#networks.get(id)
    for (const [stream, { network, by }] of this.#carried)
      if (network === id && changed?.mayUse(by) === false) stream.abort(new Error('the grant relay:use was withdrawn'))
  }

  /** Connections that this node relays for others. */
  get carriedCount(): number {
    return this.#carried.size
  }

  /** Whether any relay might reach the peer. */
  knows(peerId: string): boolean {
    return this.#waysTo(peerId).length > 0
  }

  /** Connects to a member through the first relay that succeeds. @throws {AgentError} `not-found` if none does */
  async reach(peerId: string, signal: AbortSignal): Promise<void> {
    const limited = AbortSignal.any([signal, this.#stopping.signal])
    const known = this.#reaching.get(peerId)
    if (known !== undefined) return await untilAborted(known, limited)
    const reaching = this.#reach(peerId, limited)
    this.#reaching.set(peerId, reaching)
    try {
      await reaching
    } finally {
      this.#reaching.delete(peerId)
    }
  }

  /** Whether a member has the grant to use this node as a relay. */
  mayUse(id: string, peerId: string): boolean {
    return this.#networks.get(id)?.mayUse(peerId) === true
  }

  /** Whether to admit a guest with a pass from this member. */
  admitsGuestOf(id: string, peerId: string): boolean {
    return (
      this.#networks.get(id)?.issues(peerId) === true && this.#refusal(id, { by: peerId, to: peerId }) === undefined
    )
  }

  /** As relay: connects a guest to its inviter, and to no other peer. */
  async carryGuest(stream: Stream, guest: string, id: string, peerId: string): Promise<void> {
    const isAdmitted = this.admitsGuestOf(id, peerId)
    await this.#answer(stream, guest, (request) =>
      isAdmitted && request.ask === 'to' && peerIdOf(request.peer) === peerId ? { network: id, by: peerId } : 'refused',
    )
  }

  /** As guest: connects to a member through the relay that has let this node in. */
  async reachAsGuest(relay: string, peerId: string, signal: AbortSignal): Promise<void> {
    this.#guestAt.set(peerId, relay)
    try {
      await this.#options.host.dialRelayed(relay, peerId, signal)
    } finally {
      this.#guestAt.delete(peerId)
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    for (const stream of this.#carried.keys()) stream.abort(new Error('this node has stopped relaying'))
  }

  async #reach(peerId: string, signal: AbortSignal): Promise<void> {
    const tries: { over: AbortController; dialled: Promise<void> }[] = []
    const isThere = () => this.#options.host.isConnected(peerId)
    try {
      for (const relay of this.#waysTo(peerId)) {
        const over = new AbortController()
        const dialled = this.#options.host
          .dialRelayed(relay, peerId, AbortSignal.any([signal, over.signal]))
          // The successful dial may still be finishing and must not be aborted.
          .then(() => void tries.splice(tries.indexOf(attempt), 1))
        const attempt = { over, dialled }
        tries.push(attempt)
        const failed = dialled.catch(() => undefined)
        await Promise.race([failed, delay(NEXT_MS, undefined, { signal, ref: false })])
        if (isThere()) return
      }
      await Promise.any(tries.map(({ dialled }) => dialled))
    } catch (cause) {
      signal.throwIfAborted()
      if (!isThere()) throw new AgentError('not-found', `no relay can reach ${peerId}`, { cause })
    } finally {
      for (const { over } of tries) over.abort()
    }
  }

  /** Those that the peer names, then members that are connected and may know it. */
  #waysTo(peerId: string): string[] {
    const ways = new Set<string>()
    const networks = [...this.#networks.values()].filter(({ isMember }) => isMember(peerId))
    for (const { relaysOf, isMember } of networks)
      for (const relay of relaysOf(peerId)) if (isMember(relay)) ways.add(relay)
    for (const { scope } of networks)
      for (const relay of scope.connected()) if (this.#options.host.isDirect(relay)) ways.add(relay)
    ways.delete(peerId)
    return [...ways].slice(0, TRIED_MAX)
  }

  /** A stream that ends at the peer, by a network in which both are members. Each is tried, so that one's policy or limit does not decide for the others. */
  async #carry(relay: string, peer: string, signal: AbortSignal): Promise<Stream> {
    const shared = [...this.#networks.values()].filter(({ isMember }) => isMember(relay) && isMember(peer))
    // One hop only: two relays that tried to reach each other through each other would loop forever.
    if (shared.length > 0) await this.#options.host.connectDirect(relay, signal)
    for (const network of shared) {
      try {
        return accepted(await ask(network.scope, relay, { ask: 'to', peer }, signal), relay, peer)
      } catch (error) {
        if (signal.aborted || network === shared.at(-1)) throw error
      }
    }
    if (this.#guestAt.get(peer) === relay) {
      const asked = ask(this.#options.host, relay, { ask: 'to', peer }, signal, RELAY_GUEST_PROTOCOL)
      return accepted(await asked, relay, peer)
    }
    throw new AgentError('not-found', `${relay} and ${peer} do not share a network with this node`)
  }

  /** `grounds` gives the network and the member whose grant covers a request. */
  async #answer(
    stream: Stream,
    peerId: string,
    grounds: (request: RelayRequest) => Pick<Joining, 'network' | 'by'> | 'refused',
  ): Promise<void> {
    const prelude = new Prelude(stream)
    const signal = withTimeout(EXCHANGE_MS_MAX, this.#stopping.signal)
    const request = decodeRelayRequest(await prelude.read(signal, RELAY_WORD_BYTES_MAX))
    const say = (answer: RelayAnswer) => prelude.write(encodeRelayAnswer(answer), signal)
    if (request === 'unknown') await say('unknown')
    else {
      const ground = grounds(request)
      const other = peerIdOf(request.peer)
      if (ground !== 'refused' && request.ask === 'from') return await this.#accept(stream, prelude, peerId, other, say)
      const refusal =
        ground === 'refused' ? ground : this.#refusal(ground.network, { by: ground.by, to: other, from: peerId })
      if (refusal === undefined && ground !== 'refused')
        return await this.#join(stream, prelude, { ...ground, from: peerId, request, say, signal })
      await say(refusal ?? 'refused')
    }
    prelude.release()
    await stream.close({ signal })
  }

  /** As relay: the reason to refuse a request, if any. */
  #refusal(id: string, { by, to, from }: { by: string; to: string; from?: string }): RelayAnswer | undefined {
    const network = this.#networks.get(id)
    if (!this.#options.carries || !network?.mayUse(by)) return 'refused'
    if (to === from || !network.scope.connected().includes(to) || !this.#options.host.isDirect(to)) return 'absent'
    const own = [...this.#carried.values()].filter((carried) => carried.by === by).length
    return this.#carried.size >= CARRIED_MAX || own >= PER_MEMBER_MAX ? 'busy' : undefined
  }

  /** As relay: forwards until both ends close. The slot is reserved before the target is contacted. */
  async #join(stream: Stream, prelude: Prelude, { network, from, by, request, say, signal }: Joining): Promise<void> {
    this.#carried.set(stream, { network, by })
    let other: Stream | undefined
    try {
      // Otherwise an asker that resets its streams would hold slots that no limit of its own counts.
      const limited = AbortSignal.any([signal, closedSignal(stream)])
      const to = await this.#open(network, from, peerIdOf(request.peer), limited)
      if (typeof to === 'string') {
        await say(to)
        prelude.release()
        await stream.close({ signal })
        return
      }
      other = to
      await say('ok')
      const spliced = splice(stream, other, () => WINDOWS_BYTES / this.#carried.size)
      prelude.release()
      const bytes = await spliced
      this.#options.log.debug({ peerId: from, bytes }, 'relay.carried')
    } catch (error) {
      other?.abort(error as Error)
      throw error
    } finally {
      this.#carried.delete(stream)
    }
  }

  /** As relay: a stream to the target, or the reason for failure. */
  async #open(id: string, from: string, to: string, signal: AbortSignal): Promise<Stream | RelayAnswer> {
    const scope = this.#networks.get(id)?.scope
    if (scope === undefined) return 'absent'
    try {
      const { stream, answer } = await ask(scope, to, { ask: 'from', peer: from }, signal)
      if (answer === 'ok') return stream
      stream.abort(new Error(answer))
      return answer === 'busy' ? 'busy' : 'refused'
    } catch (error) {
      signal.throwIfAborted()
      this.#options.log.debug({ peerId: to, reason: reasonOf(error) }, 'relay.connect_failed')
      return 'absent'
    }
  }

  /** As target: upgrades the stream to a connection. */
  async #accept(
    stream: Stream,
    prelude: Prelude,
    relay: string,
    peer: string,
    say: (answer: RelayAnswer) => Promise<void>,
  ): Promise<void> {
    await say('ok')
    prelude.release()
    const signal = withTimeout(ACCEPT_MS_MAX, this.#stopping.signal)
    await this.#options.host.relayTransport.accept(stream, relay, peer, signal)
  }
}

/** @throws {AgentError} `not-found` when it was refused */
function accepted({ stream, answer }: { stream: Stream; answer: RelayAnswer }, relay: string, peer: string): Stream {
  if (answer === 'ok') return stream
  stream.abort(new Error(answer))
  throw new AgentError('not-found', `${relay} refused to relay to ${peer}: ${answer}`)
}

/** One request and its answer, on a new stream; what follows on it is not read. */
async function ask(
  scope: Opener,
  to: string,
  request: { ask: 'to' | 'from'; peer: string },
  outer: AbortSignal,
  protocol = RELAY_PROTOCOL,
): Promise<{ stream: Stream; answer: RelayAnswer }> {
  const signal = withTimeout(EXCHANGE_MS_MAX, outer)
  const key = publisherOf(request.peer)
  if (key === undefined) throw new WireError('refused', 'a peer without an Ed25519 key')
  const stream = await scope.openStream(to, protocol, signal)
  try {
    const prelude = new Prelude(stream)
    await prelude.write(encodeRelayRequest({ ask: request.ask, peer: key }), signal)
    const answer = decodeRelayAnswer(await prelude.read(signal, RELAY_WORD_BYTES_MAX))
    prelude.release()
    return { stream, answer }
  } catch (error) {
    stream.abort(error as Error)
    throw error
  }
}
