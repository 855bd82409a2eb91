/**
 * Joins networks with tokens, given either by the user or, on unattended machines, in a file.
 *
 * A token from the file is retried until it works: the issuer may start later than this node, or be too busy to answer. Even a refused token is
 * retried, with growing backoff, since a node that is shutting down looks like one that does not know the token.
 *
 * An issuer behind a NAT cannot be dialled until its network has a relay. So a node that cannot reach it waits for it to dial instead
 * (`agent invite dial`), and then presents the token on that connection.
 */

import { setTimeout as delay } from 'node:timers/promises'
import { aborted } from 'node:util'
import { WireError } from '../../../protocols/error.ts'
import { FALSE_SECRET, INVITER_FAULT } from '../../../protocols/hello/hello.ts'
import { hexOf } from '../../../protocols/hex.ts'
import { sameBytes } from '../../../protocols/membership/statement.ts'
import type { Token } from '../../../protocols/membership/token.ts'
import { untilAborted, withTimeout } from '../../base/abort.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { backoffMs } from '../../base/loop.ts'
import type { Networks } from '../../engine/credentials/joined-networks.ts'
import { peerIdOf } from '../../engine/credentials/keys/peer-id.ts'
import type { Membership } from '../../engine/credentials/membership.ts'
import { toMemberName } from '../../engine/credentials/names/member-names.ts'
import type { Gate } from '../../engine/mesh/admission/gate.ts'
import { refusalIn } from '../../engine/mesh/admission/refusals.ts'
import type { Host } from '../../engine/mesh/host.ts'
import type { Reach } from '../../engine/mesh/nat/reach.ts'
import { stateAfter } from '../../engine/mesh/peering/bootstraps.ts'
import type { Guests } from '../../engine/mesh/relay/guests.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { type Line, readJoinFile, readToken, type UsedTokens } from './join-file.ts'
import { dialAdvice, isOutOfReach, whereabouts } from './whereabouts.ts'

/** Covers the dial, the hello and the issuer's disk write. */
const JOIN_MS_MAX = 20_000
/** As many hellos as can time out within that deadline. */
const ATTEMPTS_MAX = 5
/** Backoff for tokens from the file. */
const RETRY = { firstMs: 1_000, longestMs: 60_000 }
/** Backoff after a refusal, which is rarely temporary. */
const REFUSED = { firstMs: 60_000, longestMs: 3_600_000 }
/** Names of the errors that streams fail with when their connection closes. */
const LOST = new Set([
  'ConnectionClosedError',
  'ConnectionClosingError',
  'MuxerClosedError',
  'StreamAbortedError',
  'StreamResetError',
])
/** Peers that the new certificate is presented to concurrently; each hello takes a few milliseconds. */
const SHOWN_AT_ONCE = 4
/** For an inviter whose addresses are all private ones of another LAN, as seen from the Internet. A route there, if any, answers sooner. */
const UNLIKELY_MS_MAX = 5_000
/** How long a machine that could not reach its inviter waits to be dialled. */
const WAIT_MS_MAX = 3_600_000
/** A file of another kind has a fault in every line. */
const FAULTS_SHOWN_MAX = 3
/** Stands for the id of the network that a faulty line was meant to name. */
const UNKNOWN_NETWORK = 'unknown'

export type JoiningDeps = {
  gate: Pick<Gate, 'join' | 'refresh' | 'useDoor'>
  host: Pick<Host, 'peerId' | 'connected' | 'isConnected' | 'onPeer'>
  reach: Pick<Reach, 'addresses'>
  guests: Pick<Guests, 'reach'>
  networks: Pick<Networks, 'get' | 'first' | 'expect' | 'chooseName'>
  used: Pick<UsedTokens, 'has' | 'add'>
  /** The name that this node asks for. */
  name: string
  log: Log
  /** Waits between attempts. */
  rest?: (ms: number, signal: AbortSignal) => Promise<unknown>
}

/** A token that the user gave, whose inviter has yet to dial this node. */
type Waiting = { token: Token; stop: AbortController; joined: Promise<Membership> }

export class Joining implements AsyncDisposable {
  readonly #deps: JoiningDeps
  readonly #stopping = new AbortController()
  readonly #work = new Set<Promise<void>>()
  /** Why tokens from the file failed, by their position in it. */
  readonly #troubles = new Map<string, { token: Token; reason: string; next?: string }>()
  /** By the inviter's peer id. */
  readonly #waiting = new Map<string, Waiting>()
  /** The file's first line, while its network is still to become the default. */
  #awaitedDefault: Line | undefined
  #fileFaults: Warning[] = []

  constructor(deps: JoiningDeps) {
    this.#deps = deps
  }

  /**
   * Resolves when this node has joined and the membership is stored.
   *
   * @throws {AgentError} `usage` for an invalid token, `not-allowed` with the issuer's reason, `unavailable` when the issuer is unreachable.
   * This node then goes on waiting for the issuer to dial it.
   */
  async join(text: string, wished: string | undefined, signal: AbortSignal, networkName?: string): Promise<Membership> {
    const token = readToken(text)
    const awaited = this.#deps.networks.first() === undefined ? this.#awaitedDefault : undefined
    if (awaited !== undefined && !sameBytes(awaited.token.network, token.network))
      throw new AgentError('failed', `this machine must first join its default network, from ${awaited.place}`, {
        next: '`agent status` shows why it has not. If you no longer want that network, remove the line and restart the agent.',
      })
    const earlier = this.#waiting.get(peerIdOf(token.issuer))
    earlier?.stop.abort(new AgentError('cancelled', 'another `agent join` has taken over'))
    await earlier?.joined.catch(() => undefined)
    const attempt = async (until: AbortSignal, msMax?: number) => {
      using _name =
        networkName === undefined ? undefined : this.#deps.networks.chooseName(hexOf(token.network), networkName)
      return await this.#join(token, wished, until, msMax)
    }
    try {
      return await attempt(signal, isOutOfReach(token, this.#deps.reach.addresses()) ? UNLIKELY_MS_MAX : JOIN_MS_MAX)
    } catch (cause) {
      if (!isUnreached(cause) || token.expires <= Date.now()) throw cause
      this.#waitForInviter(token, attempt)
      const lines = [cause.message, whereabouts(token), ...dialAdvice(token, this.#deps.reach.addresses())]
      const next = 'This machine waits up to an hour for that, and then joins by itself.'
      throw new AgentError('unavailable', lines.join('\n'), { cause, next })
    }
  }

  /** Resolves when the inviter, which `join` could not reach, has dialled this node and let it in. @throws {AgentError} as `join`; `not-found` */
  async joined(text: string, signal: AbortSignal): Promise<Membership> {
    const token = readToken(text)
    const waiting = this.#waiting.get(peerIdOf(token.issuer))
    if (waiting !== undefined) return await untilAborted(waiting.joined, signal)
    const membership = this.#isMember(token) ? this.#deps.networks.get(hexOf(token.network)) : undefined
    if (membership !== undefined) return membership
    throw new AgentError('not-found', 'this machine is not waiting for that inviter', {
      next: 'Run `agent join` again.',
    })
  }

  /**
   * Reads the tokens in a file, one per line, optionally after `NAME=`. Returns a function that starts joining with them, skipping networks that this node is in or has left. On a node that is in none, the other
   * networks wait for the first line's, which becomes the default.
   *
   * A fault becomes a warning. Its network is still expected, so that neither a stranger nor a later line takes that network's place.
   */
  readFile(path: string): () => void {
    const { networks, used, log } = this.#deps
    const isNew = networks.first() === undefined
    const entries = readJoinFile(path).filter(
      (one) => !('token' in one) || networks.get(hexOf(one.token.network)) || !used.has(one.token),
    )
    for (const one of entries) {
      if ('token' in one) networks.expect(hexOf(one.token.network))
      // People delete a token once it has been used.
      else if (isNew || !one.isGone) networks.expect(UNKNOWN_NETWORK)
    }
    const lines = entries.filter((one) => 'token' in one)
    const isHeld = isNew && lines.length > 0 && lines[0] !== entries[0]
    const faults = entries.filter((one) => 'message' in one).slice(0, FAULTS_SHOWN_MAX)
    this.#fileFaults = faults.map(({ message, next }, at) => ({
      code: 'join.failed',
      message,
      next: isHeld && at === 0 ? `${next} The other lines wait, because the first names the default network.` : next,
    }))
    for (const { message } of faults) log.warn({ reason: message }, 'join.failed')
    if (isHeld) return () => undefined
    if (isNew) this.#awaitedDefault = lines[0]
    return () => this.#joinAll(lines)
  }

  #joinAll(lines: readonly Line[]): void {
    const [first] = lines
    if (first === undefined) return
    const { networks } = this.#deps
    const hasDefault = networks.first() !== undefined
    const { now = [], later = [] } = Object.groupBy(lines, ({ token }) =>
      hasDefault || sameBytes(token.network, first.token.network) ? 'now' : 'later',
    )
    const started = now.map((line) => this.#joinSomeTime(line))
    const joined = Promise.race(started).then(() => {
      this.#awaitedDefault = undefined
    })
    for (const work of started) this.#begin(work)
    for (const line of later) this.#begin(this.#joinSomeTime(line, joined))
  }

  /** Repeats the hello with all connected peers, after this node has entered or left a network without a token. */
  present(): void {
    this.#begin(this.#show([...this.#deps.host.connected()]))
  }

  warnings(): Warning[] {
    const failed = [...this.#troubles]
      .filter(([, { token }]) => !this.#isMember(token))
      .map(([place, { reason, next }]) => ({
        code: 'join.failed',
        message: `could not join with the token in ${place}: ${reason}`,
        next:
          next ??
          'Check that the inviting node is running and reachable, or replace the token with a new one from `agent invite` and restart the agent.',
      }))
    const waiting = [...this.#waiting.values()]
      .filter(({ token }) => !this.#isMember(token))
      .map(({ token }) => ({
        code: 'join.waiting',
        message: 'this machine could not reach the one that invited it, and waits to be dialled',
        next: dialAdvice(token, this.#deps.reach.addresses()).join(' '),
      }))
    return [...this.#fileFaults, ...failed, ...waiting]
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.all(this.#work)
  }

  #isMember({ network }: Token): boolean {
    const membership = this.#deps.networks.get(hexOf(network))
    return membership !== undefined && membership.fault() === undefined
  }

  async #joinSomeTime({ place, token, networkName }: Line, after?: Promise<void>): Promise<void> {
    const { networks, log } = this.#deps
    const id = hexOf(token.network)
    using choice = new DisposableStack()
    try {
      // At once, so that a faster inviter cannot take the name.
      if (networkName !== undefined && networks.get(id) === undefined) choice.use(networks.chooseName(id, networkName))
    } catch (error) {
      const next = 'Change that line, or leave the network that has its name. Then restart the agent.'
      this.#troubles.set(place, { token, reason: reasonOf(error), next })
      log.warn({ place, reason: reasonOf(error) }, 'join.failed')
      // Later lines must not take the place of the default network.
      await aborted(this.#stopping.signal, this)
      return
    }
    await after
    await this.#keepTrying(place, token)
  }

  async #keepTrying(place: string, token: Token): Promise<void> {
    const { name, log, rest = restFor } = this.#deps
    const { signal } = this.#stopping
    let [failures, refusals] = [0, 0]
    using _door = this.#admitInviter(token)
    while (!signal.aborted) {
      try {
        if (!this.#isMember(token)) await this.#join(token, name, signal)
        this.#deps.used.add(token)
        this.#troubles.delete(place)
        return
      } catch (error) {
        if (signal.aborted) return
        const reason = reasonOf(error)
        this.#troubles.set(place, { token, reason, ...(isUnreached(error) && { next: `${error.next}` }) })
        log.warn({ place, reason }, 'join.failed')
        const isRefused = error instanceof AgentError && error.code === 'not-allowed'
        const pauseMs = isRefused ? backoffMs(REFUSED, ++refusals) : backoffMs(RETRY, ++failures)
        const restMs = pauseMs * (0.5 + Math.random())
        using arrival = this.#arrivalOf(token)
        await Promise.race([rest(restMs, signal).catch(() => undefined), ...(isRefused ? [] : [arrival.promise])])
      }
    }
  }

  #waitForInviter(token: Token, attempt: (signal: AbortSignal) => Promise<Membership>): void {
    const issuer = peerIdOf(token.issuer)
    const stop = new AbortController()
    const signal = AbortSignal.any([stop.signal, this.#stopping.signal])
    const late = new AgentError('failed', 'the inviting node has not dialled this one', {
      next: 'Run `agent join` again.',
    })
    const wait = async () => {
      using _door = this.#admitInviter(token)
      using _deadline = setTimeout(() => stop.abort(late), Math.min(WAIT_MS_MAX, token.expires - Date.now())).unref()
      using arrival = this.#arrivalOf(token)
      if (!this.#deps.host.isConnected(issuer)) await untilAborted(arrival.promise, signal)
      // The user may have joined with another token meanwhile.
      const membership = this.#isMember(token) ? this.#deps.networks.get(hexOf(token.network)) : undefined
      return membership ?? (await attempt(signal))
    }
    const joined = wait().finally(() => this.#waiting.get(issuer)?.stop === stop && this.#waiting.delete(issuer))
    this.#waiting.set(issuer, { token, stop, joined })
    const failed = (error: unknown) => this.#deps.log.warn({ peerId: issuer, reason: reasonOf(error) }, 'join.failed')
    this.#begin(joined.then(() => undefined, failed))
  }

  /** Until disposed. With the open network off on either side, the inviter would be turned away as a stranger. */
  #admitInviter({ issuer, network }: Token): Disposable {
    return this.#deps.gate.useDoor({
      admits: (pass) => sameBytes(pass.issuer, issuer) && sameBytes(pass.network, network),
    })
  }

  /** `promise` resolves when the inviter next dials this node. */
  #arrivalOf({ issuer }: Token): { promise: Promise<void> } & Disposable {
    const { promise, resolve } = Promise.withResolvers<void>()
    const inviter = peerIdOf(issuer)
    const stop = this.#deps.host.onPeer(
      (peerId, direction) => peerId === inviter && direction === 'inbound' && resolve(),
    )
    return { promise, [Symbol.dispose]: stop }
  }

  async #join(token: Token, wished: string | undefined, signal: AbortSignal, msMax = JOIN_MS_MAX): Promise<Membership> {
    const { gate, guests, host, networks } = this.#deps
    const issuer = peerIdOf(token.issuer)
    if (issuer === host.peerId)
      throw new AgentError('usage', 'this node made the token itself', { next: 'Use it on the other machine.' })
    const name = toMemberName(wished ?? '')
    const limited = withTimeout(JOIN_MS_MAX, signal)
    const dial = async () => {
      using arrival = this.#arrivalOf(token)
      await Promise.race([guests.reach(token, issuer, withTimeout(msMax, limited)), arrival.promise])
    }
    const show = async (attempts = 1): Promise<unknown> => {
      try {
        return await gate.join(token, issuer, dial, limited, name)
      } catch (error) {
        if (limited.aborted || attempts === ATTEMPTS_MAX || !isLate(error)) throw error
        return await show(attempts + 1)
      }
    }
    try {
      await show()
    } catch (cause) {
      signal.throwIfAborted()
      const refused = refusalIn(cause)
      if (refused !== undefined && !isLate(cause)) throw reasonIn(refused)
      if (stateAfter(reasonOf(cause)) === 'wrong-peer')
        throw new AgentError('failed', 'the inviting node cannot be reached: another node answers at its address', {
          cause,
          next: `If it has moved or has a new key, get a new token there with \`agent invite\`. ${whereabouts(token)}`,
        })
      const own = this.#deps.reach.addresses()
      const why = isOutOfReach(token, own) ? 'it has only private addresses' : reasonOf(cause)
      throw new AgentError('unavailable', `the inviting node cannot be reached: ${why}`, {
        cause,
        next: [whereabouts(token), ...dialAdvice(token, own)].join(' '),
      })
    }
    const membership = networks.get(hexOf(token.network))
    if (membership === undefined) throw new AgentError('failed', 'this node left the network while joining it')
    this.#begin(this.#show(host.connected().filter((peerId) => peerId !== issuer)))
    return membership
  }

  /** Presents the new certificate to other connected peers, which may be members too. */
  async #show(peerIds: string[]): Promise<void> {
    const { gate, log } = this.#deps
    const showNext = async () => {
      for (let peerId = peerIds.pop(); peerId !== undefined; peerId = peerIds.pop()) {
        try {
          await gate.refresh(peerId, this.#stopping.signal)
        } catch (error) {
          log.debug({ peerId, reason: reasonOf(error) }, 'certificate.present_failed')
        }
      }
    }
    await Promise.all(Array.from({ length: SHOWN_AT_ONCE }, showNext))
  }

  /** Tracks work that disposal waits for. The work must not reject. */
  #begin(work: Promise<void>): void {
    const settled = work.finally(() => this.#work.delete(settled))
    this.#work.add(settled)
  }
}

/** Unwraps the issuer's reason, or this node's own, from the connection error around it. */
function reasonIn(refused: AgentError): AgentError {
  const { cause } = refused
  if (cause instanceof AgentError) return cause
  if (!(cause instanceof WireError)) return refused
  return new AgentError('not-allowed', cause.message, { cause, next: adviceFor(cause.message) })
}

function adviceFor(refusal: string): string {
  if (refusal === FALSE_SECRET) return 'Someone may have taken over that node. Get a token from another machine.'
  if (refusal.startsWith(INVITER_FAULT))
    return 'Get a token from another machine. If the root key has undone that revocation, leave the network here first.'
  return 'A new token comes from `agent invite` on the inviting machine. If this machine was revoked, see `agent status`.'
}

function isUnreached(error: unknown): error is AgentError {
  return error instanceof AgentError && error.code === 'unavailable'
}

function restFor(ms: number, signal: AbortSignal): Promise<unknown> {
  return delay(ms, undefined, { signal, ref: false })
}

/** Not a refusal: the hello timed out because one side was busy, or was sent on a duplicate connection that was then closed. */
function isLate(error: unknown): boolean {
  const cause = refusalIn(error)?.cause
  if ([error, cause].some((one) => one instanceof Error && LOST.has(one.name))) return true
  if (cause instanceof WireError) return cause.code === 'timeout' || cause.code === 'closed'
  return cause instanceof DOMException && cause.name === 'TimeoutError'
}
