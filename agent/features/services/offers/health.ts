/**
 * Periodically checks the application behind one of this node's offers, from construction until disposed.
 *
 * It takes two consecutive failures to become unhealthy and two successes to recover, so one lost packet moves no traffic. Unhealthy applications are
 * probed with exponential backoff, but no less often than healthy ones. A failed client connection triggers an immediate probe, and so does a
 * client that wants an unhealthy application.
 */

import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import { addressesOf, dialBy } from '../../../base/lookups.ts'
import { backoffMs, Loop } from '../../../base/loop.ts'
import { LOCAL_HEADER } from '../tunnels/proxy-protocol.ts'
import { metadataReason, type Place } from './own-ports.ts'

const INTERVAL_MS = 5_000
/** The delay after a first failure. Short, so that a dead application is detected within seconds. */
const SUSPECT_MS = 500
const ANSWER_MS_MAX = 2_000
const FAILURES_MIN = 2
const SUCCESSES_MIN = 2
/** Only the status of the response is read. */
const STATUS_OK_BELOW = 400

export type Check = { kind: 'tcp' } | { kind: 'http'; path: string } | { kind: 'none' }
export type Health = 'healthy' | 'ill' | 'unknown'

export type HealthOptions = {
  host: string
  port: number
  check: Check
  /** Whether the application expects the PROXY protocol. */
  proxyProtocol?: boolean
  /** Why no service may lead to an address, if so. Asked before anything is sent, since a host name can resolve to any. */
  refusalOf?: ((place: Place) => string | undefined) | undefined
  /** Called when the health changes. */
  onChange: (health: Health, why: string | undefined) => void
  /** Called after each successful probe, with the address that it reached. */
  onPass?: (place: Place) => void
  /** For tests. */
  intervalMs?: number
  suspectMs?: number
}

export class HealthCheck implements Disposable {
  readonly #options: HealthOptions
  readonly #stopping = new AbortController()
  #health: Health
  #why: string | undefined
  /** Consecutive successes, or consecutive failures as a negative number. */
  #streak = 0
  readonly #schedule = new Loop(() => void this.probe())
  #probing: Promise<string | undefined> | undefined

  constructor(options: HealthOptions) {
    this.#options = options
    this.#health = options.check.kind === 'none' ? 'healthy' : 'unknown'
    if (options.check.kind !== 'none') this.#schedule.wake()
  }

  get health(): Health {
    return this.#health
  }

  /** The reason for being unhealthy. */
  get why(): string | undefined {
    return this.#why
  }

  /** Probes immediately, after a client failed to connect. */
  suspect(): void {
    if (this.#options.check.kind !== 'none' && this.#health !== 'ill') void this.probe()
  }

  /** Probes immediately, or joins the running probe. Resolves with the reason if it fails. */
  probe(): Promise<string | undefined> {
    this.#schedule.cancel()
    this.#probing ??= this.#run()
    return this.#probing
  }

  [Symbol.dispose](): void {
    this.#stopping.abort(new Error('the service is no longer offered'))
    this.#schedule[Symbol.dispose]()
  }

  async #run(): Promise<string | undefined> {
    const { why, reached } = await outcomeOf(this.#options, withTimeout(ANSWER_MS_MAX, this.#stopping.signal))
    this.#probing = undefined
    if (this.#stopping.signal.aborted) return why
    this.#streak = why === undefined ? Math.max(this.#streak, 0) + 1 : Math.min(this.#streak, 0) - 1
    this.#settle(why)
    if (reached !== undefined) this.#options.onPass?.(reached)
    this.#schedule.wake(this.#waitMs())
    return why
  }

  #settle(why: string | undefined): void {
    const before = this.#health
    if (this.#streak <= -FAILURES_MIN) this.#health = 'ill'
    // One success is enough while the health is still unknown.
    else if (this.#streak >= (before === 'unknown' ? 1 : SUCCESSES_MIN)) this.#health = 'healthy'
    this.#why = this.#health === 'ill' ? (why ?? this.#why) : undefined
    if (this.#health !== before) this.#options.onChange(this.#health, this.#why)
  }

  #waitMs(): number {
    const { intervalMs = INTERVAL_MS, suspectMs = SUSPECT_MS } = this.#options
    const failures = -this.#streak
    if (failures >= FAILURES_MIN) return backoffMs({ firstMs: suspectMs, longestMs: intervalMs }, failures)
    const isSettled = this.#streak >= SUCCESSES_MIN || (this.#streak === 1 && this.#health === 'healthy')
    return isSettled ? intervalMs : suspectMs
  }
}

/** `tcp`, `http:/path` or `none`; undefined for anything else. */
export function checkIn(text: string): Check | undefined {
  if (text === 'tcp' || text === 'none') return { kind: text }
  const [, path] = /^http:(\/[!-~]{0,255})$/.exec(text) ?? []
  return path === undefined ? undefined : { kind: 'http', path }
}

export function checkText(check: Check): string {
  return check.kind === 'http' ? `http:${check.path}` : check.kind
}

async function outcomeOf(
  { host, port, check, proxyProtocol, refusalOf }: HealthOptions,
  signal: AbortSignal,
): Promise<{ reached: Place; why?: never } | { reached?: never; why: string }> {
  const socket = connect({ host, port, ...dialBy(addressesOf), signal })
  try {
    await once(socket, 'connect')
    const reached = { host: socket.remoteAddress ?? host, port }
    const why = refusalOf?.(reached) ?? metadataReason({ host, port })
    if (why !== undefined) return { why }
    if (check.kind === 'http' && proxyProtocol) socket.write(LOCAL_HEADER)
    if (check.kind === 'http') await probeHttp(socket, { host, port, path: check.path })
    return { reached }
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException
    if (signal.aborted && signal.reason instanceof DOMException)
      return { why: `no answer within ${ANSWER_MS_MAX / 1_000} s` }
    if (code === 'ECONNREFUSED') return { why: `nothing is listening on ${host}:${port}` }
    return { why: reasonOf(error) || code || 'no response' }
  } finally {
    socket.destroy()
  }
}

function probeHttp(socket: Socket, target: { host: string; port: number; path: string }): Promise<void> {
  // Importing node:http as an ES module loads all of undici, which adds a tenth to the startup time.
  const { request } = process.getBuiltinModule('node:http')
  return new Promise((resolve, reject) => {
    const probe = request(
      { ...target, defaultPort: 80, createConnection: () => socket, headers: { 'user-agent': 'undernet' } },
      (response) => {
        const { statusCode = 0 } = response
        response.destroy()
        if (statusCode < STATUS_OK_BELOW) resolve()
        // The path may hold a token, and the reason is logged and sent to callers.
        else reject(new Error(`the health check returned status ${statusCode}`))
      },
    )
    probe.once('error', reject)
    // After a 101, Node closes the request with neither a response nor an error.
    probe.once('close', () => reject(new Error('the health check got no valid response')))
    probe.end()
  })
}
