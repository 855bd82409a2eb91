/**
 * Accepts tunnels to this node's services in one network, from start() until disposed. It checks the grants, connects to the application and splices
 * the two streams. Wire format: protocols/tunnel/spec.md.
 *
 * A caller without a grant for a name gets the same response whether or not the service exists. When the policy, certificates or offers change,
 * tunnels that are no longer allowed are reset.
 */

import type { Socket as DatagramSocket } from 'node:dgram'
import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import type { Stream } from '@libp2p/interface'
import type { Member } from '../../../../protocols/membership/certificate.ts'
import type { Decision, Subject } from '../../../../protocols/membership/policy.ts'
import {
  decodeTunnelRequest,
  encodeTunnelAnswer,
  REQUEST_BYTES_MAX,
  TUNNEL_PROTOCOL,
  TUNNELS_PER_PEER_MAX,
  type TunnelError,
  type TunnelRequest,
} from '../../../../protocols/tunnel/tunnel.ts'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { addressesOf, dialBy } from '../../../base/lookups.ts'
import { connectUdp } from '../../../base/udp.ts'
import type { AuditFields } from '../../../engine/credentials/audit/audit-events.ts'
import type { Streams } from '../../../engine/mesh/streams.ts'
import { CreditStream } from '../../../engine/tunnels/credit-stream.ts'
import { Datagrams, joinDatagrams } from '../../../engine/tunnels/datagrams.ts'
import { readBeforeFailing, resetAfterDelivery } from '../../../engine/tunnels/last-bytes.ts'
import { splice } from '../../../engine/tunnels/splice.ts'
import { steadySocket } from '../../../engine/tunnels/steady-socket.ts'
import { TunnelStream } from '../../../engine/tunnels/tunnel-stream.ts'
import { type Offer, type Offers, placeOf } from '../offers/offers.ts'
import { metadataReason, type Place } from '../offers/own-ports.ts'
import type { Flow, Flows } from './flows.ts'
import { proxyHeader } from './proxy-protocol.ts'

/** A member may open streams before it needs them. */
const REQUEST_MS_MAX = 30_000
/** If the application's backlog is full, the kernel tries again after 1, 3 and 7 s. The caller tries other instances meanwhile. */
const CONNECT_MS_MAX = 7_500
/** Time for a refused caller to read the reason. */
const REFUSED_MS_MAX = 5_000
/** Grace period at shutdown for tunnels that are about to finish. */
const GRACE_MS_MAX = 500

export type AcceptorOptions = {
  /** This node's peer id. */
  self: string
  scope: Pick<Streams, 'handle' | 'unhandle'>
  membership: {
    readonly name: string
    readonly self: Subject
    decide(from: Subject, to: Subject, verb: string): Decision
    onChange(listener: () => void): () => void
  }
  /** The membership that the peer proved on its connection. */
  memberOf: (peerId: string) => Member | undefined
  /** What applications are told that a caller is called: its peer id, if the name in its certificate is also another's. */
  nameOf: (peerId: string, member: Member) => string
  /** Calls the listener when a peer's proof of membership changes. */
  onProven: (listener: (peerId: string) => void) => () => void
  /** The source address and path of a peer's connection. */
  linkOf: (peerId: string) => { path: string; address: { host: string; port: number } | undefined }
  offers: Pick<Offers, 'get' | 'suspect' | 'probe' | 'onChange'>
  /** Why no service may lead to an address, if so: see own-ports.ts. */
  refusalOf: (place: Place) => string | undefined
  flows: Flows
  audit: { append(fields: AuditFields): void }
  log: Log
}

const NOT_ALLOWED = 'no longer allowed'

type Refusal = { error: TunnelError; why: string }

export class Acceptor implements AsyncDisposable {
  readonly #options: AcceptorOptions
  readonly #stopping = new AbortController()
  readonly #stop: (() => void)[]
  /** The open connections to the agent's own offers. */
  readonly #builtIn = new Set<Socket>()

  private constructor(options: AcceptorOptions) {
    this.#options = options
    const { membership, onProven, offers } = options
    const recheck = () => this.#recheck()
    this.#stop = [membership.onChange(recheck), onProven((peerId) => this.#recheck(peerId)), offers.onChange(recheck)]
  }

  static async start(options: AcceptorOptions): Promise<Acceptor> {
    const acceptor = new Acceptor(options)
    const handler = (stream: Stream, peerId: string) => acceptor.#answer(stream, peerId)
    await options.scope.handle(TUNNEL_PROTOCOL, handler, { maxInboundStreams: TUNNELS_PER_PEER_MAX })
    return acceptor
  }

  /** Stops accepting tunnels, gives open ones a grace period, then resets the rest. */
  async [Symbol.asyncDispose](): Promise<void> {
    const { scope, flows } = this.#options
    await scope.unhandle(TUNNEL_PROTOCOL)
    for (const stop of this.#stop) stop()
    const ended = flows
      .list()
      .flatMap(({ direction, network, stream }) =>
        direction === 'in' && network === this.#options.membership.name
          ? [new Promise<void>((resolve) => void stream.once('close', resolve))]
          : [],
      )
    if (ended.length > 0) {
      const late = Promise.withResolvers<void>()
      const timer = setTimeout(late.resolve, GRACE_MS_MAX)
      await Promise.race([Promise.all(ended), late.promise])
      clearTimeout(timer)
    }
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    this.#cut(() => true, 'the agent is stopping')
  }

  /** Whether a connection that one of the agent's own offers has accepted carries a tunnel. */
  isTunnel({ remoteAddress, remotePort, localPort }: Socket): boolean {
    return this.#builtIn
      .values()
      .some(
        (own) =>
          !own.destroyed &&
          own.localAddress === remoteAddress &&
          own.localPort === remotePort &&
          own.remotePort === localPort,
      )
  }

  /** Connects a local client to the application. @throws {AgentError} `not-found`, `failed` */
  async connectLocal(service: string, signal: AbortSignal): Promise<Socket> {
    const offer = this.#availableOffer(service, 'tcp')
    if ('error' in offer) throw new AgentError(offer.error === 'absent' ? 'not-found' : 'failed', offer.why)
    await this.#expectHealthy(offer)
    const caller = { ...this.#self(), address: { host: '127.0.0.1', port: 0 } }
    const socket = connect({ ...placeOf(offer), ...dialBy(addressesOf), allowHalfOpen: true, noDelay: true })
    await this.#connected(socket, offer, caller, signal)
    return socket
  }

  async connectLocalDatagrams(service: string): Promise<DatagramSocket> {
    const offer = this.#availableOffer(service, 'udp')
    if ('error' in offer) throw new AgentError('failed', offer.why)
    await this.#expectHealthy(offer)
    return await this.#connectDatagrams(offer)
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    const tunnel = new TunnelStream(stream)
    const { signal } = this.#stopping
    const limited = withTimeout(REQUEST_MS_MAX, signal)
    const request = decodeTunnelRequest(await tunnel.readFrame(REQUEST_BYTES_MAX, limited))
    const decided = this.#decide(peerId, request)
    if ('error' in decided) return refuse(tunnel, decided)
    const { offer, member, rule } = decided
    const { membership, flows, linkOf, nameOf } = this.#options
    using room = flows.reserve()
    if (room === undefined) return refuse(tunnel, { error: 'limit', why: 'this node has too many tunnels' })
    const link = linkOf(peerId)
    const flow = {
      direction: 'in' as const,
      network: membership.name,
      service: request.service,
      peerId,
      node: nameOf(peerId, member),
      carrier: request.carrier,
      path: link.path,
      rule,
    }
    const isWithdrawn = () => this.#options.offers.get(request.service) === undefined
    let opened: TunnelStream | CreditStream = tunnel
    const gone = new AbortController()
    tunnel.once('close', () => gone.abort(new Error('the caller disconnected')))
    try {
      await this.#expectHealthy(offer)
      gone.signal.throwIfAborted()
      if (request.carrier === 'udp') {
        const socket = await this.#connectDatagrams(offer)
        this.#open(tunnel)
        joinDatagrams(socket, new Datagrams(tunnel))
      } else {
        const caller = { name: flow.node, peerId, network: membership.name, address: link.address }
        const { socket, readInto } = steadySocket(placeOf(offer))
        await this.#connected(socket, offer, caller, AbortSignal.any([signal, gone.signal]))
        // A tunnel that opens while the agent stops would get no grace period.
        if (isWithdrawn()) {
          socket.destroy()
          throw new Error('it is no longer offered')
        }
        opened = this.#open(tunnel, request.credit)
        void splice(socket, opened, readInto, (error) => resetAfterDelivery(opened, error))
      }
    } catch (error) {
      this.#options.offers.suspect(request.service)
      return refuse(tunnel, {
        error: isWithdrawn() ? 'absent' : 'unreachable',
        why: `${request.service} does not answer on its node: ${reasonOf(error)}`,
      })
    }
    flows.add({ ...flow, stream: opened })
    // The policy or the offer may have changed while connecting to the application.
    if (!this.#isAllowed(peerId, request.service)) opened.destroy(new Error(NOT_ALLOWED))
  }

  #open(tunnel: TunnelStream, credit = false): TunnelStream | CreditStream {
    tunnel.writeFrame(encodeTunnelAnswer({ credit }))
    tunnel.begin()
    return credit ? new CreditStream(tunnel) : tunnel
  }

  #decide(
    peerId: string,
    { service, carrier }: TunnelRequest,
  ): Refusal | { offer: Offer; member: Member; rule: string } {
    const { membership, memberOf, nameOf, audit } = this.#options
    const member = memberOf(peerId)
    if (member === undefined) return { error: 'refused', why: 'not a member' }
    const decision = membership.decide(member, membership.self, `service:connect ${service}`)
    if (!decision.allowed) {
      const name = nameOf(peerId, member)
      audit.append({ event: 'access.refused', network: membership.name, peerId, name, why: decision.missing })
      return { error: 'refused', why: decision.missing }
    }
    const offer = this.#availableOffer(service, carrier)
    return 'error' in offer ? offer : { offer, member, rule: decision.rule.text }
  }

  #availableOffer(service: string, carrier: TunnelRequest['carrier']): Offer | Refusal {
    const offer = this.#options.offers.get(service)
    if (offer === undefined || (offer.proto === 'udp') !== (carrier === 'udp'))
      return { error: 'absent', why: `this node offers no ${service} over ${carrier}` }
    return offer.isDraining ? { error: 'draining', why: `${service} is being drained on this node` } : offer
  }

  /** An unhealthy application may have recovered since its last probe. @throws {AgentError} `failed` */
  async #expectHealthy({ name, state }: Offer): Promise<void> {
    const why = state === 'ill' ? await this.#options.offers.probe(name) : undefined
    if (why !== undefined) throw new AgentError('failed', `it fails its health check: ${why}`)
  }

  async #connected(
    socket: Socket,
    offer: Offer,
    caller: Parameters<typeof proxyHeader>[0],
    signal: AbortSignal,
  ): Promise<void> {
    // Like any tunnel, it can be evicted or reset while nobody uses it.
    socket.on('error', () => undefined)
    await connected(socket, withTimeout(CONNECT_MS_MAX, signal))
    // The agent's own offers lead to its ports on purpose.
    if (offer.endedBy === undefined)
      this.#expectApplication(
        offer,
        { host: socket.remoteAddress ?? '', port: socket.remotePort ?? offer.port },
        socket,
      )
    else this.#builtIn.add(socket.once('close', () => this.#builtIn.delete(socket)))
    readBeforeFailing(socket)
    if (offer.proxyProtocol) socket.write(proxyHeader(caller, offer))
  }

  async #connectDatagrams(offer: Offer): Promise<DatagramSocket> {
    const place = placeOf(offer)
    const socket = await connectUdp((await addressesOf(place.host))[0].address, place.port)
    const { address: host, port } = socket.remoteAddress()
    this.#expectApplication(offer, { host, port, proto: 'udp' }, socket)
    return socket
  }

  /** Checked after connecting, because ports can be reconfigured and names can resolve differently. @throws {AgentError} `failed`, since no grant would help */
  #expectApplication(offer: Offer, reached: Place, socket: Socket | DatagramSocket): void {
    const fault = this.#options.refusalOf(reached) ?? metadataReason(offer)
    if (fault === undefined) return
    if ('destroy' in socket) socket.destroy()
    else socket.close()
    throw new AgentError('failed', fault)
  }

  #self(): { name: string; peerId: string; network: string } {
    const { name, self } = this.#options.membership
    return { name: self.name, peerId: this.#options.self, network: name }
  }

  /** Resets tunnels that are no longer allowed, for one peer or for all. Draining leaves open tunnels alone. */
  #recheck(only?: string): void {
    const matches = ({ peerId, service }: { peerId: string; service: string }) =>
      (only === undefined || peerId === only) && !this.#isAllowed(peerId, service)
    this.#cut(matches, NOT_ALLOWED)
  }

  #isAllowed(peerId: string, service: string): boolean {
    const { membership, memberOf, offers } = this.#options
    const member = memberOf(peerId)
    if (member === undefined || offers.get(service) === undefined) return false
    return membership.decide(member, membership.self, `service:connect ${service}`).allowed
  }

  #cut(matches: (flow: { peerId: string; service: string }) => boolean, why: string): void {
    const { flows, membership, log } = this.#options
    const isOwn = ({ direction, network, port }: Flow) =>
      direction === 'in' && network === membership.name && port === undefined
    const count = flows.cut((flow) => isOwn(flow) && matches(flow), why)
    if (count > 0) log.info({ count, why }, 'tunnels.reset')
  }
}

/** Sends the refusal and gives the caller time to read it. */
export function refuse(tunnel: TunnelStream, refusal: Refusal): void {
  tunnel.writeFrame(encodeTunnelAnswer(refusal))
  tunnel.begin()
  tunnel.resume()
  tunnel.end()
  const timer = setTimeout(() => tunnel.destroy(), REFUSED_MS_MAX).unref()
  tunnel.once('close', () => clearTimeout(timer))
}

/** Resolves once the socket is connected. Destroys it on failure or abort. */
async function connected(socket: Socket, signal: AbortSignal): Promise<void> {
  using _aborting = onAbort(signal, () => socket.destroy(signal.reason as Error))
  await once(socket, 'connect')
}
