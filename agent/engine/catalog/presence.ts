/**
 * Announces that this node is online, and withdraws the announcement on disposal. A node whose lease runs out counts as offline.
 *
 * The lease grows with the network to keep total renewals below five per second: one minute at 100 nodes, ten minutes at 1,000.
 * Strangers can invent nodes, so it stops at an hour: a longer one would have to be stored on disk.
 */

import {
  ADDRESSES_MAX,
  PRESENCE_KIND,
  PRESENCE_NAME,
  type PresenceBody,
  presenceBody,
  RELAYS_MAX,
} from '../../../protocols/records/presence.ts'
import { safeParseAs } from '../../../protocols/schema.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { Loop } from '../../base/loop.ts'
import { LIVE_LEASE_MS_MAX } from './record-tables.ts'
import type { Records } from './records.ts'

const LEASE_MS_MIN = 60_000
const LEASE_MS_PER_NODE = 600
/** Two renewals can be lost before the node appears offline. */
const RENEWALS_PER_LEASE = 3
/** Minimum time between announcements, in case a member is flapping. */
const ANNOUNCE_MS_MIN = 2_000

export type PresenceOptions = {
  records: Pick<Records, 'put' | 'remove'>
  body: Omit<PresenceBody, 'addresses' | 'relays'>
  /** Closed networks only: this node's current addresses, so that members can discover each other. */
  addresses?: () => readonly string[]
  /** Closed networks only: node keys of the members that relay for this node. */
  relays?: () => readonly Uint8Array[]
  /** How many nodes are known, this one included or not. */
  nodeCount: () => number
  log: Log
}

export class Presence implements Disposable {
  readonly #options: PresenceOptions
  #saidMs = Number.NEGATIVE_INFINITY
  /** The relays last announced. */
  #relays: readonly Uint8Array[] = []
  readonly #loop = new Loop(() => this.#renew())

  private constructor(options: PresenceOptions) {
    this.#options = options
  }

  /** @throws {AgentError} `usage` if the body is invalid, for example because the name is too long. */
  static start(options: PresenceOptions): Presence {
    const { error } = safeParseAs(presenceBody, options.body)
    if (error)
      throw new AgentError('usage', `the node's ${error.issues[0]?.path.join('.')}: ${error.issues[0]?.message}`)
    const presence = new Presence(options)
    presence.#renew()
    return presence
  }

  /** Withdraws the announcement. Peers that miss this find out when the lease ends. */
  [Symbol.dispose](): void {
    this.#loop[Symbol.dispose]()
    try {
      this.#options.records.remove(PRESENCE_KIND, PRESENCE_NAME)
    } catch (error) {
      this.#options.log.debug({ reason: reasonOf(error) }, 'presence.remove_failed')
    }
  }

  /**
   * Announces immediately if none of the announced relays is left. Other changes wait for the next renewal, because
   * large networks have constant churn.
   */
  relaysChanged(): void {
    const now = this.#options.relays?.() ?? []
    const isLeft = this.#relays.some((one) => now.some((other) => Buffer.compare(one, other) === 0))
    if (!isLeft && now.length > 0) this.addressesChanged()
  }

  /** Announces the current addresses immediately. */
  addressesChanged(): void {
    this.#loop.cancel()
    const waitMs = this.#saidMs + ANNOUNCE_MS_MIN - performance.now()
    if (waitMs <= 0) this.#renew()
    else this.#loop.wake(waitMs)
  }

  #renew(): void {
    const { records, nodeCount, log } = this.#options
    this.#saidMs = performance.now()
    const leaseMs = RENEWALS_PER_LEASE * renewalIntervalMs(nodeCount())
    try {
      records.put({ kind: PRESENCE_KIND, name: PRESENCE_NAME, body: this.#body(), leaseMs })
    } catch (error) {
      log.warn({ reason: reasonOf(error) }, 'presence.renew_failed')
    }
    this.#loop.wake(leaseMs / RENEWALS_PER_LEASE)
  }

  #body(): PresenceBody {
    const { body, addresses } = this.#options
    const { relays = () => [] } = this.#options
    const named = relays().slice(0, RELAYS_MAX)
    this.#relays = named
    return {
      ...body,
      ...(addresses && { addresses: addresses().slice(0, ADDRESSES_MAX) }),
      ...(named.length > 0 && { relays: named }),
    }
  }
}

export function renewalIntervalMs(nodeCount: number): number {
  return Math.min(Math.max(LEASE_MS_MIN, nodeCount * LEASE_MS_PER_NODE), LIVE_LEASE_MS_MAX) / RENEWALS_PER_LEASE
}
