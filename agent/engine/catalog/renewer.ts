/**
 * Renews this node's long-lived records before they expire, and at start those that expired while it was down. Only
 * records created from this state directory are renewed: one that came back from the network under our key may describe
 * content that is no longer here.
 */

import { ISSUED_AHEAD_MS_MAX } from '../../../protocols/records/record.ts'
import { reasonOf } from '../../base/error.ts'
import type { Log } from '../../base/log.ts'
import { Loop } from '../../base/loop.ts'
import type { Records } from './records.ts'

/** Often enough for leases of weeks; each check costs two queries. */
const CHECK_MS = 3_600_000
/** A large catalog is renewed in batches, so that neither this node nor gossip is swamped: 100,000 records take ten minutes. */
const BATCH_RECORDS = 50
const BATCH_PAUSE_MS = 250

export type RenewerOptions = {
  records: Pick<Records, 'own' | 'renew' | 'now'>
  /** Kinds to renew, each with its full lease; renewed when less than half of it is left. */
  leases: Readonly<Record<string, number>>
  log: Log
}

export class Renewer implements Disposable {
  readonly #options: RenewerOptions
  /** Records renewed since the last log entry, by kind. */
  readonly #renewed = new Map<string, number>()
  readonly #loop = new Loop(() => this.#renew())

  private constructor(options: RenewerOptions) {
    this.#options = options
  }

  static start(options: RenewerOptions): Renewer {
    const renewer = new Renewer(options)
    renewer.#renew()
    return renewer
  }

  [Symbol.dispose](): void {
    this.#loop[Symbol.dispose]()
  }

  #renew(): void {
    const { leases, log } = this.#options
    let waitMs = CHECK_MS
    for (const [kind, leaseMs] of Object.entries(leases)) {
      try {
        if (this.#renewBatch(kind, leaseMs)) waitMs = BATCH_PAUSE_MS
      } catch (error) {
        log.warn({ kind, reason: reasonOf(error) }, 'records.renew_failed')
      }
    }
    this.#loop.wake(waitMs)
  }

  /** Returns whether more may be due. */
  #renewBatch(kind: string, leaseMs: number): boolean {
    const { records, log } = this.#options
    const now = records.now()
    const ahead = now + ISSUED_AHEAD_MS_MAX
    const due = [
      ...records.own(kind, { to: now + leaseMs / 2, limit: BATCH_RECORDS }),
      // A record from the future was issued while our clock was wrong, so no peer accepted it.
      ...records.own(kind, { from: ahead + leaseMs + 1, limit: BATCH_RECORDS }).filter(({ issued }) => issued > ahead),
    ]
    for (const record of due) records.renew(record, leaseMs)
    const count = (this.#renewed.get(kind) ?? 0) + due.length
    const hasMore = due.length >= BATCH_RECORDS
    this.#renewed.set(kind, hasMore ? count : 0)
    if (!hasMore && count > 0) log.info({ kind, count }, 'records.renewed')
    return hasMore
  }
}
