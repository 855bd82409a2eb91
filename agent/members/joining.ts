/**
 * Joins networks with tokens, given either by the user or, on unattended machines, in a file.
 *
 * A token from the file is retried until it works: the issuer may start later than this node, or be too busy to answer. Even a refused token is
 * retried, with growing backoff, since a node that is shutting down looks like one that does not know the token.
 */
import { readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { aborted } from 'node:util'
import { publicKeyFromRaw } from '@libp2p/crypto/keys'
import { peerIdFromPublicKey } from '@libp2p/peer-id'
import { WireError } from '../../protocols/error.ts'
import { FALSE_SECRET, INVITER_FAULT } from '../../protocols/hello/hello.ts'
import { hexOf } from '../../protocols/hex.ts'
import { sameBytes } from '../../protocols/membership/statement.ts'
import { decodeToken, type Token } from '../../protocols/membership/token.ts'
import { withTimeout } from '../abort.ts'
import type { Warning } from '../api/schemas.ts'
import { AgentError, reasonOf } from '../error.ts'
import { toMemberName } from '../identity/member-names.ts'
import type { Membership } from '../identity/membership.ts'
import type { Networks } from '../identity/networks.ts'
import type { Log } from '../log.ts'
import type { Gate } from '../mesh/admission/gate.ts'
import { refusalIn } from '../mesh/admission/refusals.ts'
import type { Host } from '../mesh/host.ts'
import { stateAfter } from '../mesh/peering/bootstraps.ts'
import type { Guests } from '../mesh/relay/guests.ts'
import { isRelayed } from '../mesh/relay/relay-transport.ts'
import { MEMBERS_KEYS } from './keys.ts'

/** Covers the dial, the hello and the issuer's disk write. */
const JOIN_MS_MAX = 20_000
/** As many hellos as can time out within that deadline. */
const ATTEMPTS_MAX = 5
/** Backoff for tokens from the file. */
const RETRY_FIRST_MS = 1_000
const RETRY_MAX_MS = 60_000
/** Backoff after a refusal, which is rarely temporary. */
const REFUSED_FIRST_MS = 60_000
const REFUSED_MAX_MS = 3_600_000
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
/** A machine is in at most sixteen networks, so a larger file is a mistake. */
const FILE_BYTES_MAX = 128 * 1024
const CREDENTIAL_FILE = `/etc/credstore/${MEMBERS_KEYS.join_file.credential}`

export type JoiningDeps = {
  gate: Pick<Gate, 'join' | 'refresh'>
  host: Pick<Host, 'peerId' | 'connected'>
  guests: Pick<Guests, 'reach'>
  networks: Pick<Networks, 'get' | 'first' | 'expect' | 'chooseName'>
  /** The name that this node asks for. */
  name: string
  log: Log
  /** Waits between attempts. */
  rest?: (ms: number, signal: AbortSignal) => Promise<unknown>
}

type Line = { place: string; token: Token; networkName?: string }

export class Joining implements AsyncDisposable {
  readonly #deps: JoiningDeps
  readonly #stopping = new AbortController()
  readonly #work = new Set<Promise<void>>()
  /** Why tokens from the file failed, by their position in it. */
  readonly #troubles = new Map<string, { token: Token; reason: string; next?: string }>()
  /** The file's tokens whose networks this node has been in, likewise. */
  readonly #used = new Map<string, Token>()
  /** The file's first line, while its network is still to become the default. */
  #awaitedDefault: Line | undefined
  #fileFault: Warning | undefined

  constructor(deps: JoiningDeps) {
    this.#deps = deps
  }

  /**
   * Resolves when this node has joined and the membership is stored.
   *
   * @throws {AgentError} `usage` for an invalid token, `not-allowed` with the issuer's reason, `failed` when the issuer is unreachable
   */
  async join(text: string, wished: string | undefined, signal: AbortSignal, networkName?: string): Promise<Membership> {
    const token = readToken(text)
    const awaited = this.#deps.networks.first() === undefined ? this.#awaitedDefault : undefined
    if (awaited !== undefined && !sameBytes(awaited.token.network, token.network))
      throw new AgentError('failed', `this machine must first join its default network, from ${awaited.place}`, {
        next: '`agent status` shows why it has not. If you no longer want that network, remove the line and restart the agent.',
      })
    using _name =
      networkName === undefined ? undefined : this.#deps.networks.chooseName(hexOf(token.network), networkName)
    return await this.#join(token, wished, signal)
  }

  /**
   * Reads the tokens in a file, one per line, optionally after `NAME=`. Returns a function that starts joining with them, skipping networks that this node is already in. On a node that is in none, the other
   * networks wait for the first line's, which becomes the default.
   *
   * @throws {AgentError} `usage` when the file is unreadable or a line is not a token. A node that is in a network only warns of a missing file.
   */
  readFile(path: string): () => void {
    const { networks, log } = this.#deps
    let lines: Line[] = []
    try {
      lines = tokensIn(path)
    } catch (error) {
      // People delete a token once it has been used. A file that is still there may name networks that must not be taken for others.
      const isGone =
        error instanceof AgentError && (error.cause as NodeJS.ErrnoException | undefined)?.code === 'ENOENT'
      if (!isGone || networks.first() === undefined) throw error
      this.#fileFault = { code: 'join.failed', message: error.message, next: error.next ?? '' }
      log.warn({ reason: error.message }, 'join.failed')
    }
    for (const { token } of lines) networks.expect(hexOf(token.network))
    if (networks.first() === undefined) this.#awaitedDefault = lines[0]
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
    const left = [...this.#used]
      .filter(([, token]) => this.#deps.networks.get(hexOf(token.network)) === undefined)
      .map(([place]) => ({
        code: 'join.will-rejoin',
        message: `this machine has left a network, but will try to rejoin it at the next start with the token in ${place}`,
        next: 'To stay out, remove that line and restart the agent.',
      }))
    return [...(this.#fileFault ? [this.#fileFault] : []), ...failed, ...left]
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
    let [waitMs, refusedMs] = [RETRY_FIRST_MS, REFUSED_FIRST_MS]
    while (!signal.aborted) {
      try {
        if (!this.#isMember(token)) await this.#join(token, name, signal)
        this.#troubles.delete(place)
        this.#used.set(place, token)
        return
      } catch (error) {
        if (signal.aborted) return
        const reason = reasonOf(error)
        this.#troubles.set(place, { token, reason })
        log.warn({ place, reason }, 'join.failed')
        const isRefused = error instanceof AgentError && error.code === 'not-allowed'
        const restMs = (isRefused ? refusedMs : waitMs) * (0.5 + Math.random())
        if (isRefused) refusedMs = Math.min(refusedMs * 2, REFUSED_MAX_MS)
        else waitMs = Math.min(waitMs * 2, RETRY_MAX_MS)
        await rest(restMs, signal).catch(() => undefined)
      }
    }
  }

  async #join(token: Token, wished: string | undefined, signal: AbortSignal): Promise<Membership> {
    const { gate, guests, host, networks } = this.#deps
    const issuer = peerIdFromPublicKey(publicKeyFromRaw(token.issuer)).toString()
    if (issuer === host.peerId)
      throw new AgentError('usage', 'this node made the token itself', { next: 'Use it on the other machine.' })
    const name = toMemberName(wished ?? '')
    const limited = withTimeout(JOIN_MS_MAX, signal)
    const show = async (attempts = 1): Promise<unknown> => {
      try {
        return await gate.join(token, issuer, () => guests.reach(token, issuer, limited), limited, name)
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
      throw new AgentError('failed', `the inviting node cannot be reached: ${reasonOf(cause)}`, {
        cause,
        next: whereabouts(token),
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

function restFor(ms: number, signal: AbortSignal): Promise<unknown> {
  return delay(ms, undefined, { signal, ref: false })
}

/** A hint that lists the issuer's addresses that were tried. */
function whereabouts({ addresses }: Token): string {
  const own = addresses.filter((one) => !isRelayed(one))
  const asked = `Is it running, and can this machine reach it at ${own.join(' or ') || 'any address'}?`
  return own.length === addresses.length ? asked : `${asked} The relays in the token could not reach it either.`
}

/** Not a refusal: the hello timed out because one side was busy, or was sent on a duplicate connection that was then closed. */
function isLate(error: unknown): boolean {
  const cause = refusalIn(error)?.cause
  if ([error, cause].some((one) => one instanceof Error && LOST.has(one.name))) return true
  if (cause instanceof WireError) return cause.code === 'timeout' || cause.code === 'closed'
  return cause instanceof DOMException && cause.name === 'TimeoutError'
}

function readToken(text: string): Token {
  try {
    return decodeToken(text)
  } catch (cause) {
    if (!(cause instanceof WireError)) throw cause
    throw new AgentError('usage', `this is not a token: ${cause.message}`, {
      cause,
      next: 'Copy the whole line that `agent invite` printed.',
    })
  }
}

function tokensIn(path: string): Line[] {
  return linesOf(path).map(({ place, text }) => {
    try {
      const at = text.indexOf('=')
      return { place, token: readToken(text.slice(at + 1)), ...(at >= 0 && { networkName: text.slice(0, at).trim() }) }
    } catch (cause) {
      const next = 'Correct or remove that line, and restart the agent.'
      throw new AgentError('usage', `${place}: ${reasonOf(cause)}`, { cause, next })
    }
  })
}

/** Lines that are neither empty nor comments, with their positions. */
function linesOf(path: string): { place: string; text: string }[] {
  // The user can change only the original of systemd's copy.
  const shown =
    path.startsWith('/run/credentials/') && basename(path) === basename(CREDENTIAL_FILE) ? CREDENTIAL_FILE : path
  let content: Buffer
  try {
    content = readFileSync(path)
  } catch (cause) {
    throw new AgentError('usage', `the token file ${path} cannot be read: ${reasonOf(cause)}`, {
      cause,
      next: `Correct or remove join_file in the configuration, and restart the agent. The service cannot read root’s files or home directories: put its tokens in ${CREDENTIAL_FILE}.`,
    })
  }
  if (content.byteLength > FILE_BYTES_MAX)
    throw new AgentError('usage', `${path} is too large for a token file`, {
      next: 'Check join_file in the configuration.',
    })
  return content
    .toString('utf8')
    .split('\n')
    .map((text, at) => ({ place: `${shown}, line ${at + 1}`, text: text.trim() }))
    .filter(({ text }) => text !== '' && !text.startsWith('#'))
}
