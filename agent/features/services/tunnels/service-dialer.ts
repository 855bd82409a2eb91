/**
 * Opens tunnels to services. Instances are tried in the order given by balance.ts, moving on as soon as one fails. If one is slow, the next is tried
 * in parallel and the first to open wins, so a node that died silently costs only a fraction of a second.
 *
 * If none opens, and one is missing only because its agent may be restarting, a stream waits for news of the service and tries again. Datagrams
 * never wait, since they would arrive stale.
 */
import { BoundedMap } from '../../../../protocols/bounded-map.ts'

import { WireError } from '../../../../protocols/error.ts'
import {
  ANSWER_BYTES_MAX,
  type Carrier,
  decodeTunnelAnswer,
  encodeTunnelRequest,
  TUNNEL_PROTOCOL,
  type TunnelRequest,
} from '../../../../protocols/tunnel/tunnel.ts'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { allowHint } from '../../../engine/credentials/missing-right.ts'
import { refusalIn } from '../../../engine/mesh/admission/refusals.ts'
import type { Streams } from '../../../engine/mesh/streams.ts'
import { CreditStream } from '../../../engine/tunnels/credit-stream.ts'
import { Datagrams, joinDatagrams } from '../../../engine/tunnels/datagrams.ts'
import { TunnelStream } from '../../../engine/tunnels/tunnel-stream.ts'
import { serviceName } from '../internal-names.ts'
import type { Instances } from '../offers/instances.ts'
import { AWAY_MS_MAX, type Instance, isUsable, preferAllowed, type ServiceSource } from '../services.ts'
import type { Acceptor } from './acceptor.ts'
import { order } from './balance.ts'
import type { DatagramTunnel, Target, Tunnel, TunnelDialer } from './dialer.ts'
import type { Flow, Flows } from './flows.ts'
import { localDatagrams, localStream } from './local.ts'
import { StreamPool } from './stream-pool.ts'
import { type Destination, TunnelLimit } from './tunnel-limit.ts'

/** Allows for a round trip and the application's accept. After this, the next instance is tried in parallel. */
const PATIENCE_MS = 750
/** Per instance, including the time to dial its node, but not the wait behind other tunnels that are opening. */
const OPEN_MS_MAX = 8_000
/** How long later dials rank an instance last after it failed or was too slow. */
const FAILED_MS = 5_000
/** Above this many remembered failures, the oldest are forgotten. */
const FAILED_MAX = 1_000
/** Unhealthy instances that one dial tries when there are no others. They take turns. */
const ILL_TRIED_MAX = 3
/** Reasons listed in the error when no instance opens. */
const REASONS_MAX = 3
/** From this many tunnels being opened at once, an error blames their number for a timeout. */
const BACKLOG_MIN = 32

/** What the dialer needs from a network. */
export type RoutedNetwork = ServiceSource & {
  readonly instances: Pick<Instances, 'away' | 'watch'>
  /** Whether this node may connect to the instance, going by the local policy and certificates. */
  mayUse(instance: Instance): boolean
  /** Whether the instance's node may still offer it to this one. */
  mayOffer(instance: Instance): boolean
  /** This node's name in the network. */
  ownName(): string
  /** Why this node is no longer a member, if it is not. */
  lapse(): AgentError | undefined
  /** This node's zone in the network. */
  zone(): string | undefined
  openStream: Streams['openStream']
  readonly acceptor: Pick<Acceptor, 'connectLocal' | 'connectLocalDatagrams'>
}

export type DialerOptions = {
  /** This node's peer id. */
  self: string
  network: (name: string) => RoutedNetwork | undefined
  /** How a connected peer is reached. */
  pathOf: (peerId: string) => string
  flows: Flows
  patienceMs?: number
  awayMs?: number
}

/** Opens a tunnel to one instance. `onTurn` is called when the attempt has stopped waiting behind others. */
type Open<T> = (network: RoutedNetwork, instance: Instance, signal: AbortSignal, onTurn?: () => void) => Promise<T>
type Opened<T> = { tunnel: T; stream: Flow['stream'] }
type Accepted = { stream: TunnelStream; hasCredit: boolean }
/** A failed attempt. `isRefused` means that a grant is missing, and `isMissing` that the node did not respond or no longer has the offer. */
type Failure = { instance: Instance; reason: string; isRefused: boolean; isMissing: boolean }

export class ServiceDialer implements TunnelDialer, Disposable {
  /** Also counts the tunnels to ports of containers. */
  readonly limit = new TunnelLimit()
  readonly #options: DialerOptions
  /** Instances to avoid, with the performance.now() time at which that ends. */
  readonly #failed = new BoundedMap<string, number>(FAILED_MAX)
  readonly #pool = new StreamPool()
  /** Streams that are being opened. */
  #opening = 0

  constructor(options: DialerOptions) {
    this.#options = options
  }

  async open(target: Target, signal: AbortSignal): Promise<Tunnel> {
    this.#opening++
    try {
      return await this.#open(target, signal)
    } catch (cause) {
      if (!isTimeout(cause)) throw cause
      const message = `no tunnel to ${serviceName(target)} opened in time${this.#backlog()}`
      throw new AgentError('failed', message, { cause, next: '`agent trace` shows which step is slow.' })
    } finally {
      this.#opening--
    }
  }

  /** A likely reason for a timeout. */
  #backlog(): string {
    if (this.#opening < BACKLOG_MIN) return ''
    return ` (${this.#opening} connections are being opened at once, which is more than the machines can keep up with)`
  }

  async #open(target: Target, signal: AbortSignal): Promise<Tunnel> {
    const open = this.#counted('tcp', this.#openStream.bind(this))
    const untilMs = performance.now() + (this.#options.awayMs ?? AWAY_MS_MAX)
    for (;;) {
      const network = this.#network(target.network)
      const news = Promise.withResolvers<undefined>()
      // The news may come during the attempt.
      using _watching = network.instances.watch(target.service, () => news.resolve(undefined))
      const failures: Failure[] = []
      try {
        return await this.#first(target, signal, open, failures)
      } catch (error) {
        const awaited = awaitedOf(target, network, failures)
        const leftMs = untilMs - performance.now()
        if (awaited === undefined || leftMs <= 0 || signal.aborted) throw error
        using _counted = this.limit.reserve(this.#destinationOf(awaited))
        if ((await soonest([news.promise], leftMs, signal)) === 'late') throw error
        signal.throwIfAborted()
      }
    }
  }

  openDatagrams(target: Target, signal: AbortSignal): Promise<DatagramTunnel> {
    return this.#first(target, signal, this.#counted('udp', this.#openDatagrams.bind(this)))
  }

  [Symbol.dispose](): void {
    this.#pool[Symbol.dispose]()
  }

  /** The instances to try, in order. @throws {AgentError} `not-found`, `failed` */
  candidates(target: Target): Instance[] {
    const { network: name, service, sticky } = target
    const network = this.#network(name)
    const all = preferAllowed(network.instances.of(service, target.node).filter((one) => isMeant(target, one)))
    const shown = serviceName(target)
    if (all.length === 0) {
      throw new AgentError('not-found', `no member offers ${shown}`, {
        next: '`agent service ls` shows the available services.',
      })
    }
    const failedLately = (instance: Instance) => (this.#failed.get(keyOf(instance)) ?? 0) > performance.now()
    const ordered = order(all, { self: this.#options.self, zone: network.zone(), sticky, failedLately })
    if (ordered.length > 0) return ordered
    // Their nodes repeat the health check when asked, so a restarted application is reachable at once.
    const ill = all.filter(({ state }) => state === 'ill')
    const askedMs = (instance: Instance) => this.#failed.get(keyOf(instance)) ?? 0
    if (ill.length > 0) return ill.sort((a, b) => askedMs(a) - askedMs(b)).slice(0, ILL_TRIED_MAX)
    const states = all.map(({ node: on, state }) => `${state} on ${on}`).slice(0, REASONS_MAX)
    throw new AgentError('failed', `${shown} is not accepting connections: ${states.join(', ')}`, {
      next: 'Run `agent service show` on its node for the reason.',
    })
  }

  /** Returns the first tunnel that opens and cancels the other attempts. Adds those that fail to `failures`. */
  async #first<T extends { destroy?: () => unknown; close?: () => void }>(
    target: Target,
    signal: AbortSignal,
    open: Open<T>,
    failures: Failure[] = [],
  ): Promise<T> {
    const waiting = this.candidates(target)
    const network = this.#network(target.network)
    const over = new AbortController()
    const tries = new Set<Promise<T | undefined>>()
    const outer = AbortSignal.any([signal, over.signal])
    const { patienceMs = PATIENCE_MS } = this.#options
    let latest: { instance: Instance; askedMs: number } | undefined
    const start = () => {
      const instance = waiting.shift()
      if (instance === undefined) return
      const attempt = { instance, askedMs: Number.POSITIVE_INFINITY }
      latest = attempt
      const onTurn = () => {
        attempt.askedMs = performance.now()
      }
      const trying: Promise<T | undefined> = open(network, instance, outer, onTurn)
        .then(
          (opened) => this.#opened(instance, opened, over.signal),
          (error: unknown) => {
            if (!outer.aborted) failures.push(this.#noteFailure(instance, error))
            return undefined
          },
        )
        .finally(() => tries.delete(trying))
      tries.add(trying)
    }
    start()
    while (tries.size > 0 && !signal.aborted) {
      const opened = await soonest(tries, waiting.length > 0 ? patienceMs : undefined, signal)
      if (opened !== undefined && opened !== 'late') {
        over.abort(new AgentError('cancelled', 'another instance responded first'))
        return opened
      }
      // Keep concurrent dials from waiting for the slow instance too. A local backlog says nothing about it.
      if (opened === 'late' && latest && performance.now() - latest.askedMs > patienceMs / 2)
        this.#avoid(latest.instance)
      if (opened === 'late' || tries.size === 0) start()
    }
    over.abort(new AgentError('cancelled', 'the dial was abandoned'))
    signal.throwIfAborted()
    throw network.lapse() ?? failureOf(target, failures, network.ownName())
  }

  /** Closes the tunnel and returns undefined if another attempt has already won. */
  #opened<T extends { destroy?: () => unknown; close?: () => void }>(
    instance: Instance,
    opened: T,
    over: AbortSignal,
  ): T | undefined {
    this.#failed.delete(keyOf(instance))
    if (!over.aborted) return opened
    if (opened.destroy !== undefined) opened.destroy()
    else opened.close?.()
    return undefined
  }

  #noteFailure(instance: Instance, error: unknown): Failure {
    const isRefused = error instanceof AgentError && error.code === 'not-allowed'
    // This node's own limit says nothing about the instance.
    const isOverLimit = error instanceof AgentError && error.code === 'limit'
    if (!isRefused && !isOverLimit) this.#avoid(instance)
    const isMissing =
      instance.peerId === this.#options.self
        ? error instanceof AgentError && error.code === 'not-found'
        : !isRefused && !isOverLimit && !wasDeclined(error)
    const reason = isTimeout(error) ? `it did not respond in time${this.#backlog()}` : reasonOf(error)
    return { instance, reason, isRefused, isMissing }
  }

  #avoid(instance: Instance): void {
    this.#failed.set(keyOf(instance), performance.now() + FAILED_MS)
  }

  async #openStream(network: RoutedNetwork, instance: Instance, signal: AbortSignal): Promise<Opened<Tunnel>> {
    if (instance.peerId === this.#options.self) {
      const socket = await network.acceptor.connectLocal(instance.service, signal)
      return { tunnel: Object.assign(socket, { instance, path: 'local' }), stream: localStream(socket) }
    }
    const opened = await this.#openRemote(network, instance, 'tcp', signal)
    const stream = opened.hasCredit ? new CreditStream(opened.stream) : opened.stream
    return { tunnel: Object.assign(stream, { instance, path: opened.path }), stream }
  }

  async #openDatagrams(
    network: RoutedNetwork,
    instance: Instance,
    signal: AbortSignal,
  ): Promise<Opened<DatagramTunnel>> {
    if (instance.peerId === this.#options.self) {
      const { near, far, stream } = localDatagrams(instance)
      joinDatagrams(await network.acceptor.connectLocalDatagrams(instance.service), far)
      return { tunnel: near, stream }
    }
    const { stream, path } = await this.#openRemote(network, instance, 'udp', signal)
    return { tunnel: Object.assign(new Datagrams(stream), { instance, path }), stream }
  }

  /** Opens a stream to a remote application. @throws {AgentError} `not-allowed` with the missing grant; other errors pass through */
  async #openRemote(
    network: RoutedNetwork,
    instance: Instance,
    carrier: Carrier,
    signal: AbortSignal,
  ): Promise<Accepted & { path: string }> {
    const { peerId, service, node } = instance
    const open = (limited: AbortSignal) => network.openStream(peerId, TUNNEL_PROTOCOL, limited)
    const request = { service, carrier }
    const pooled = this.#pool.take(`${network.name} ${peerId}`, open)
    const fresh = async () => await handshake(new TunnelStream(await open(signal)), request, signal)
    const accepted =
      (pooled && (await handshake(pooled, request, signal).catch(noAnswer))) ??
      (await fresh().catch(noAnswer)) ??
      (await fresh())
    // The member must not get the client's data by ignoring the policy. It is asked first, so that an honest one audits the attempt.
    if (!network.mayUse(instance)) {
      const refusal = new AgentError(
        'not-allowed',
        `${network.ownName()} does not have service:connect ${service} on ${node}`,
      )
      accepted.stream.destroy(refusal)
      throw refusal
    }
    return { ...accepted, path: this.#options.pathOf(peerId) }
  }

  /** Every tunnel opens through this: it counts towards the limit, and is tracked as a flow. */
  #counted<T extends { path: string }>(carrier: Carrier, open: Open<Opened<T>>): Open<T> {
    return async (routed, instance, signal, onTurn) => {
      const { network, service, peerId, node } = instance
      const { tunnel, stream } = await this.limit.open(this.#destinationOf(instance), signal, () => {
        onTurn?.()
        return open(routed, instance, withTimeout(OPEN_MS_MAX, signal))
      })
      const [{ path }, mayServe] = [tunnel, () => routed.mayOffer(instance) && routed.mayUse(instance)]
      this.#options.flows.add({ direction: 'out', network, service, peerId, node, carrier, path, stream, mayServe })
      return tunnel
    }
  }

  #destinationOf({ peerId, service }: Instance): Destination {
    return { peerId: peerId === this.#options.self ? undefined : peerId, service }
  }

  #network(name: string): RoutedNetwork {
    const network = this.#options.network(name)
    if (network !== undefined) return network
    throw new AgentError('not-found', `this node is not in a closed network called ${JSON.stringify(name)}`, {
      next: '`agent network ls` shows its networks.',
    })
  }
}

/** Sends the request and returns the stream once the peer has accepted it. */
async function handshake(stream: TunnelStream, request: TunnelRequest, signal: AbortSignal): Promise<Accepted> {
  try {
    const credit = request.carrier === 'tcp' && stream.needsCredit
    stream.writeFrame(encodeTunnelRequest({ ...request, ...(credit && { credit }) }))
    const answer = decodeTunnelAnswer(await stream.readFrame(ANSWER_BYTES_MAX, signal))
    if (answer.error === 'refused') throw new AgentError('not-allowed', answer.why)
    if (answer.error === 'absent') throw new AgentError('not-found', answer.why || answer.error)
    if (answer.error !== undefined) throw new WireError('refused', answer.why || answer.error)
    stream.begin()
    return { stream, hasCredit: credit && answer.credit === true }
  } catch (error) {
    stream.destroy(error as Error)
    throw error
  }
}

/** The stream may have closed because its connection was already dead, which says nothing about the instance. */
function noAnswer(error: unknown): undefined {
  if (error instanceof WireError && error.code === 'closed') return undefined
  throw error
}

/** Whether the node responded to the request with an error, or the connection to it was refused admission. */
function wasDeclined(error: unknown): boolean {
  if (error instanceof WireError) return error.code === 'refused'
  return error instanceof AgentError && refusalIn(error.cause) !== undefined
}

function isTimeout(error: unknown): boolean {
  return error instanceof Error && error.name === 'TimeoutError'
}

function isMeant({ node, admits }: Target, instance: Instance): boolean {
  return (node === undefined || instance.node === node) && (admits?.(instance) ?? true)
}

/** An instance that is worth waiting for. */
function awaitedOf(target: Target, network: RoutedNetwork, failures: readonly Failure[]): Instance | undefined {
  const missing = failures.flatMap(({ instance, isMissing }) => (isMissing && isUsable(instance) ? [instance] : []))
  return [...missing, ...network.instances.away(target.service, target.node)].find(
    (one) => one.proto !== 'udp' && isMeant(target, one) && network.mayUse(one),
  )
}

function keyOf({ network, service, peerId }: Instance): string {
  return `${network} ${service} ${peerId}`
}

/** The result of the first attempt to settle, or `late` after `ms`. */
async function soonest<T>(
  tries: Iterable<Promise<T | undefined>>,
  ms: number | undefined,
  signal: AbortSignal,
): Promise<T | undefined | 'late'> {
  const { promise, resolve } = Promise.withResolvers<T | undefined | 'late'>()
  using _timer = ms === undefined ? undefined : setTimeout(() => resolve('late'), ms)
  using _aborting = onAbort(signal, () => resolve(undefined))
  return await Promise.race([promise, ...tries])
}

function failureOf({ network, service }: Target, failures: readonly Failure[], ownName: string): AgentError {
  const reasons = failures.slice(0, REASONS_MAX).map(({ instance, reason }) => `${instance.node}: ${reason}`)
  const shown = serviceName({ service, network })
  if (failures.length > 0 && failures.every(({ isRefused }) => isRefused)) {
    return new AgentError('not-allowed', `${shown} may not be used from this node: ${failures[0]?.reason}`, {
      next: allowHint(ownName, service, network),
    })
  }
  return new AgentError('failed', `no instance of ${shown} can be reached: ${reasons.join('; ')}`, {
    next: '`agent service show` shows their health, and `agent trace` shows which step fails.',
  })
}
