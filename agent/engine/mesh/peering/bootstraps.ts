/**
 * Keeps the configured bootstrap addresses connected, with a back-off that stays short while there are few other peers. The last failure is kept for
 * `agent status`.
 *
 * If an address has no /p2p/... suffix, any peer that authenticates there is accepted. With the suffix, other peers are refused.
 */
import type { Multiaddr } from '@multiformats/multiaddr'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { parseAddress, peerIdIn } from '../addresses.ts'
import type { Host } from '../host.ts'
import { redialMs } from './candidates.ts'

/** A bootstrap that restarts is back within this. */
const BACKOFF_MAX_MS = 30_000
/** While other peers are connected: thousands of nodes may share this bootstrap, and it may be refusing them. */
const BACKOFF_UNHURRIED_MAX_MS = 5 * 60_000
/** Retry delay for our own address, as when a fleet shares one configuration. It may belong to another node later. */
const SELF_MS = 10 * 60_000

type BootstrapState =
  /** Not tried yet, or being tried for the first time. */
  | 'connecting'
  | 'connected'
  /** It closed the connection gracefully to make room, so it is not dialled for a while. */
  | 'resting'
  /** No valid response. */
  | 'unreachable'
  /** The responding peer is not the one named in the address. */
  | 'wrong-peer'
  /** It is this node. */
  | 'self'

export type BootstrapView = {
  readonly address: string
  readonly state: BootstrapState
  /** From the address, or proven there. */
  readonly peerId: string | undefined
  /** The last error message. */
  readonly reason: string | undefined
  /** Attempts since it was last connected. */
  readonly failures: number
}

type Entry = {
  readonly text: string
  readonly address: Multiaddr
  peerId: string | undefined
  state: BootstrapState
  reason: string | undefined
  failures: number
  dueMs: number
  dialling: boolean
}

export class Bootstraps {
  readonly #host: Pick<Host, 'dial' | 'isConnected'>
  readonly #log: Log
  readonly #random: () => number
  #entries: Entry[] = []

  constructor(host: Pick<Host, 'dial' | 'isConnected'>, log: Log, random: () => number) {
    this.#host = host
    this.#log = log
    this.#random = random
  }

  /** Replaces the addresses; unchanged ones keep their state. @throws {AgentError} `usage` */
  set(addresses: readonly string[]): void {
    const before = new Map(this.#entries.map((entry) => [entry.text, entry]))
    this.#entries = [...new Set(addresses)].map((text) => {
      const address = parseAddress(text)
      return (
        before.get(text) ?? {
          text,
          address,
          peerId: peerIdIn(address),
          state: 'connecting',
          reason: undefined,
          failures: 0,
          dueMs: 0,
          dialling: false,
        }
      )
    })
  }

  /** Dials those that are not connected and due. Resolves when these attempts have ended; never rejects. */
  async tend(nowMs: number, hasEnough: (without: string | undefined) => boolean, signal: AbortSignal): Promise<void> {
    for (const entry of this.#entries) {
      this.#look(entry)
      if (entry.state === 'resting' && !hasEnough(entry.peerId)) entry.dueMs = 0
    }
    const due = this.#entries.filter((entry) => entry.state !== 'connected' && !entry.dialling && entry.dueMs <= nowMs)
    await Promise.all(due.map((entry) => this.#dial(entry, nowMs, hasEnough(entry.peerId), signal)))
  }

  /** Stops dialling a bootstrap that disconnected us, until `untilMs` or until peers run short. */
  rest(peerId: string, untilMs: number): void {
    for (const entry of this.#entries) {
      if (entry.peerId !== peerId) continue
      entry.state = 'resting'
      entry.dueMs = untilMs
    }
  }

  /** Those not connected are tried at the next tend(). */
  forgive(): void {
    for (const entry of this.#entries) entry.dueMs = 0
  }

  has(peerId: string): boolean {
    return this.#entries.some((entry) => entry.peerId === peerId && entry.state !== 'wrong-peer')
  }

  views(): BootstrapView[] {
    return this.#entries.map((entry) => {
      this.#look(entry)
      const { text, state, peerId, reason, failures } = entry
      return { address: text, state, peerId, reason, failures }
    })
  }

  /** Connections come and go without us: the peer may have been found on the LAN, or have dialled. */
  #look(entry: Entry): void {
    const connected = entry.peerId !== undefined && this.#host.isConnected(entry.peerId)
    if (connected) {
      entry.state = 'connected'
      entry.reason = undefined
      entry.failures = 0
    } else if (entry.state === 'connected') {
      entry.state = 'connecting'
      entry.dueMs = 0
    }
  }

  async #dial(entry: Entry, nowMs: number, enoughPeers: boolean, signal: AbortSignal): Promise<void> {
    entry.dialling = true
    const named = peerIdIn(entry.address)
    try {
      entry.peerId = await this.#host.dial([entry.address], signal)
      this.#look(entry)
    } catch (error) {
      if (signal.aborted) return
      entry.failures++
      entry.reason = reasonOf(error)
      entry.state = stateAfter(entry.reason)
      const maxMs = enoughPeers ? BACKOFF_UNHURRIED_MAX_MS : BACKOFF_MAX_MS
      entry.dueMs = nowMs + (entry.state === 'self' ? SELF_MS : redialMs(entry.failures, maxMs, this.#random))
      if (named === undefined) entry.peerId = undefined
      this.#log.debug({ address: entry.text, state: entry.state, reason: entry.reason }, 'bootstrap.failed')
    } finally {
      entry.dialling = false
    }
  }
}

/** What a failed dial says about its address. libp2p has no error type for the first two. */
export function stateAfter(reason: string): BootstrapState {
  if (/dial self/i.test(reason)) return 'self'
  return /identity key|unexpected peer/i.test(reason) ? 'wrong-peer' : 'unreachable'
}
