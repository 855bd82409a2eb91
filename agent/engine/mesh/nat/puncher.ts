/**
 * Schedules hole punching between members that are connected through a relay. hole.ts makes each attempt; protocols/punch/spec.md has the wire format
 * and limits.
 *
 * The relayed connection stays until the new one is stable (connections.ts). If a punched connection dies, the peers fall back to a relay and try again.
 */

import type { Stream } from '@libp2p/interface'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { PUNCH_PROTOCOL, type PunchRefusal } from '../../../../protocols/punch/punch.ts'
import { withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { backoffMs, every } from '../../../base/loop.ts'
import { isPublicHost } from '../addresses.ts'
import { isFirstToDial } from '../admission/duplicates.ts'
import type { Link } from '../connections.ts'
import type { Streams } from '../streams.ts'
import type { Quic } from '../transports/quic.ts'
import { answerHole, type Dug, type HoleDeps, openHole } from './hole.ts'

/** One attempt, with all its waiting. */
const ATTEMPT_MS_MAX = 25_000
const TICK_MS = 500
/** Delay after a relayed connection opens, since a direct dial may still succeed. */
const FIRST_MS = 1_000
const BACKOFF = { firstMs: 30_000, longestMs: 30 * 60_000 }
/** A punched connection that ends sooner counts as a failure. */
const LASTED_MS = 60_000
/** Concurrent attempts, inbound and outbound together: each may have 256 sockets open. */
const ATTEMPTS_MAX = 4
/** Between two attempts that one peer asks for. */
const ASKED_EVERY_MS = 10_000
/** Peers whose history is kept. */
const PEERS_MAX = 1_024

export type PuncherOptions = {
  host: { readonly peerId: string; readonly quic: Quic | undefined; links(): Link[] }
  stun: HoleDeps['stun']
  /** Whether hole punching is enabled. */
  isOn: boolean
  log: Log
  /** For tests. */
  mayReach?: HoleDeps['mayReach']
  now?: () => number
}

type Known = { dueMs: number; failures: number; askedMs: number; punchedMs: number | undefined }

export class Puncher implements AsyncDisposable {
  readonly #options: PuncherOptions
  readonly #now: () => number
  readonly #scopes = new Set<Streams>()
  readonly #known = new BoundedMap<string, Known>(PEERS_MAX)
  /** Attempts in progress, by peer id. */
  readonly #trying = new Map<string, Promise<void>>()
  readonly #stopping = new AbortController()
  readonly #ticks: Disposable | undefined

  constructor(options: PuncherOptions) {
    this.#options = options
    this.#now = options.now ?? Date.now
    if (this.#deps !== undefined) this.#ticks = every(TICK_MS, () => this.#tick())
  }

  /** Punches holes to members of a network until disposed. */
  async serve(scope: Streams): Promise<AsyncDisposable> {
    await scope.handle(PUNCH_PROTOCOL, (stream, peerId) => this.#answer(stream, peerId), { maxInboundStreams: 1 })
    this.#scopes.add(scope)
    return {
      [Symbol.asyncDispose]: async () => {
        this.#scopes.delete(scope)
        await scope.unhandle(PUNCH_PROTOCOL)
      },
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#ticks?.[Symbol.dispose]()
    this.#stopping.abort(new Error('the agent is stopping'))
    await Promise.all(this.#trying.values())
  }

  /** Undefined if hole punching is off or unavailable. */
  get #deps(): HoleDeps | undefined {
    const { host, stun, isOn, mayReach = isPublicHost } = this.#options
    return isOn && host.quic !== undefined ? { stun, quic: host.quic, mayReach } : undefined
  }

  #tick(): void {
    const { host } = this.#options
    const nowMs = this.#now()
    const paths = new Map(host.links().map(({ peerId, path }) => [peerId, path]))
    for (const [peerId, known] of this.#known) this.#look(peerId, known, paths.get(peerId), nowMs)
    for (const scope of this.#scopes) {
      for (const peerId of scope.connected()) {
        if (paths.get(peerId) !== 'relay' || !isFirstToDial(host.peerId, peerId)) continue
        const known = this.#of(peerId, nowMs)
        if (known.dueMs > nowMs || this.#trying.has(peerId) || this.#trying.size >= ATTEMPTS_MAX) continue
        void this.#try(peerId, known, (deps, signal) =>
          openHole(peerId, () => scope.openStream(peerId, PUNCH_PROTOCOL, signal), deps, signal),
        )
      }
    }
  }

  /** Rates a lost connection by how long it lasted. */
  #look(peerId: string, known: Known, path: Link['path'] | undefined, nowMs: number): void {
    if (known.punchedMs === undefined || path === 'punched' || this.#trying.has(peerId)) return
    if (nowMs - known.punchedMs < LASTED_MS) this.#failed(known)
    else known.failures = 0
    if (known.failures === 0) known.dueMs = nowMs + FIRST_MS
    known.punchedMs = undefined
  }

  async #answer(stream: Stream, peerId: string): Promise<void> {
    const nowMs = this.#now()
    const deps = this.#deps
    const known = this.#of(peerId, nowMs)
    const isRelayed = this.#options.host.links().some((link) => link.peerId === peerId && link.path === 'relay')
    let refusal: PunchRefusal | undefined
    if (deps === undefined || !isRelayed) refusal = 'off'
    else if (this.#trying.size >= ATTEMPTS_MAX || this.#trying.has(peerId) || nowMs - known.askedMs < ASKED_EVERY_MS)
      refusal = 'busy'
    if (deps === undefined || refusal !== undefined) {
      await answerHole(peerId, stream, NOTHING, AbortSignal.timeout(ATTEMPT_MS_MAX), refusal)
      return
    }
    known.askedMs = nowMs
    await this.#try(peerId, known, (own, signal) => answerHole(peerId, stream, own, signal))
  }

  /** Never rejects. */
  #try(peerId: string, known: Known, attempt: (deps: HoleDeps, signal: AbortSignal) => Promise<Dug>): Promise<void> {
    const deps = this.#deps
    if (deps === undefined) return Promise.resolve()
    const { log } = this.#options
    const startMs = performance.now()
    const tried = (async () => {
      const signal = withTimeout(ATTEMPT_MS_MAX, this.#stopping.signal)
      let dug: Dug = 'failed'
      try {
        dug = await attempt(deps, signal)
      } catch (error) {
        log.debug({ peerId, reason: reasonOf(error) }, 'hole.punch_failed')
      }
      const ms = Math.round(performance.now() - startMs)
      if (dug === 'punched') {
        known.punchedMs = this.#now()
        log.info({ peerId, ms }, 'hole.punched')
      } else {
        this.#failed(known)
        log.debug({ peerId, how: dug, ms }, 'hole.abandoned')
      }
    })().finally(() => this.#trying.delete(peerId))
    this.#trying.set(peerId, tried)
    return tried
  }

  #failed(known: Known): void {
    known.failures++
    known.dueMs = this.#now() + backoffMs(BACKOFF, known.failures) * (1 + Math.random() / 2)
  }

  #of(peerId: string, nowMs: number): Known {
    let known = this.#known.get(peerId)
    if (known === undefined) {
      known = { dueMs: nowMs + FIRST_MS, failures: 0, askedMs: Number.NEGATIVE_INFINITY, punchedMs: undefined }
      this.#known.set(peerId, known)
    }
    return known
  }
}

/** Placeholder for sending a refusal. */
const NOTHING: HoleDeps = {
  stun: {
    askFrom: () => Promise.reject(new Error('hole punching is disabled')),
    quicFrom: () => Promise.reject(new Error('hole punching is disabled')),
  },
  quic: {
    diallingPorts: () => Promise.resolve([]),
    dialPunched: () => Promise.reject(new Error('off')),
    listenPunched: () => Promise.reject(new Error('off')),
  },
  mayReach: () => false,
}
