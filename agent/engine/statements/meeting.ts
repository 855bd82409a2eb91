/**
 * DHT rendezvous for members that do not know each other's addresses. From start() until disposed, each member announces itself and looks
 * up others under a rotating key that only members can compute (protocols/membership/spec.md).
 *
 * Results are only hints: former members know the keys too, and anyone can announce anything. The hello verifies a peer when it is dialled.
 * DHT replies carry addresses, so those are already in the peer store.
 *
 * Known gap: strangers see which peer ids share a key, and can count a node's closed networks.
 */

import { CID } from 'multiformats/cid'
import * as raw from 'multiformats/codecs/raw'
import { create as createDigest } from 'multiformats/hashes/digest'
import { sha256 } from 'multiformats/hashes/sha2'
import { meetingKeys, type NetworkSecret } from '../../../protocols/membership/network.ts'
import { withTimeout } from '../../base/abort.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { Loop } from '../../base/loop.ts'
import type { Providers } from '../mesh/peering/providers.ts'

/** The first lookup comes once the DHT is likely to have peers. Lookups then back off while no member is found. */
const LOOKUP_FIRST_MS = 2_000
const LOOKUP_MAX_MS = 10 * 60_000
/** Connected members share their peers, so lookups are then needed only to heal a partition. */
const LOOKUP_CONNECTED_MS = 30 * 60_000
/** A lookup among thousands of nodes takes seconds; waiting longer finds nothing more. */
const LOOKUP_MS_MAX = 20_000
/** Per lookup, since each result is dialled. Anyone with the key can flood it, but the next lookup queries other nodes. */
const FOUND_MAX = 32
/** How often to check for key rotation. Consecutive keys overlap by an hour. */
const KEYS_MS = 60_000

export type MeetingOptions = {
  membership: NetworkSecret & {
    /** While this reports a fault, the node is not a member and does not announce itself. */
    fault(now?: number): unknown
  }
  providers: Pick<Providers, 'provide' | 'withdraw' | 'find'>
  /** Called for each possible member, perhaps repeatedly. */
  hear: (peerId: string) => void
  /** How many members are connected. */
  connectedCount: () => number
  log: Log
  now?: () => number
  /** Jitter from 0 to 1, so that members that start together do not stay in step. */
  random?: () => number
}

export class Meeting implements AsyncDisposable {
  readonly #options: MeetingOptions
  readonly #now: () => number
  readonly #random: () => number
  readonly #stopping = new AbortController()
  #announced = new Set<string>()
  #looking: Promise<void> | undefined
  #waitMs = LOOKUP_FIRST_MS
  #lookDueMs: number
  readonly #loop = new Loop(() => this.#tick())

  private constructor(options: MeetingOptions) {
    this.#options = options
    this.#now = options.now ?? Date.now
    this.#random = options.random ?? Math.random
    this.#lookDueMs = this.#now() + LOOKUP_FIRST_MS
  }

  static start(options: MeetingOptions): Meeting {
    const meeting = new Meeting(options)
    meeting.#tick()
    return meeting
  }

  /** Stops announcing. Existing DHT records expire on their own, as do the keys. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#loop[Symbol.dispose]()
    this.#stopping.abort()
    this.#announce([])
    await this.#looking
  }

  #tick(): void {
    const { membership, connectedCount } = this.#options
    const now = this.#now()
    const keys = membership.fault(now) === undefined ? meetingKeys(membership, now).map(cidOf) : []
    this.#announce(keys)
    // The last member disconnected: restart the backoff.
    if (connectedCount() === 0 && this.#waitMs === LOOKUP_CONNECTED_MS) this.#lookAfter(now, LOOKUP_FIRST_MS)
    // Do not wait forever if the clock was set back.
    const isDue = now >= this.#lookDueMs || this.#lookDueMs > now + 2 * LOOKUP_CONNECTED_MS
    if (isDue && this.#looking === undefined && keys.length > 0) this.#look(keys)
    const waitMs = Math.min(Math.max(this.#lookDueMs - now, LOOKUP_FIRST_MS), KEYS_MS)
    this.#loop.wake(waitMs)
  }

  #announce(keys: readonly string[]): void {
    const { providers, log } = this.#options
    for (const cid of this.#announced) if (!keys.includes(cid)) providers.withdraw(cid)
    const announced = new Set([...this.#announced].filter((cid) => keys.includes(cid)))
    for (const cid of keys) {
      if (announced.has(cid)) continue
      try {
        providers.provide(cid)
        announced.add(cid)
      } catch (error) {
        // The announcement limit was reached. Retried on the next tick.
        log.warn({ reason: reasonOf(error) }, 'rendezvous.announce_failed')
      }
    }
    this.#announced = announced
  }

  #look(keys: readonly string[]): void {
    const { connectedCount, log } = this.#options
    const next = Math.min(this.#waitMs * 2, LOOKUP_MAX_MS)
    this.#lookAfter(this.#now(), connectedCount() > 0 ? LOOKUP_CONNECTED_MS : next)
    this.#looking = this.#lookUp(keys)
      .catch((error: unknown) => log.debug({ reason: reasonOf(error) }, 'rendezvous.lookup_failed'))
      .finally(() => {
        this.#looking = undefined
      })
  }

  async #lookUp(keys: readonly string[]): Promise<void> {
    const { providers, hear, log } = this.#options
    const signal = withTimeout(LOOKUP_MS_MAX, this.#stopping.signal)
    const heard = new Set<string>()
    // Side by side and in equal shares, so that a flooded key does not hide the members under the other.
    const lookUp = async (cid: string) => {
      let count = 0
      for await (const peerId of providers.find(cid, signal)) {
        if (heard.has(peerId)) continue
        heard.add(peerId)
        hear(peerId)
        if (++count >= FOUND_MAX / keys.length) return
      }
    }
    await Promise.all(keys.map(lookUp))
    if (heard.size > 0) log.debug({ count: heard.size }, 'rendezvous.peers_found')
  }

  #lookAfter(now: number, waitMs: number): void {
    this.#waitMs = waitMs
    this.#lookDueMs = now + waitMs * (0.75 + this.#random() / 2)
  }
}

/** Wraps a rendezvous key in a CID, as if it were a SHA-256 digest. */
function cidOf(key: Uint8Array): string {
  return CID.createV1(raw.code, createDigest(sha256.code, key)).toString()
}
