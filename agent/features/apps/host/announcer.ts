/** Publishes a record for each of this node's instances. The rate is bounded, because a container decides how often its state changes. */
import { isDeepStrictEqual } from 'node:util'
import { LEASE_MS_MAX } from '../../../../protocols/records/record.ts'
import { INSTANCE_KIND, type InstanceBody } from '../../../../protocols/run/instance.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Loop } from '../../../base/loop.ts'
import type { Records } from '../../../engine/catalog/records.ts'

/** The longest possible: a name must stay taken while its node is away. Presence shows whether the node is online. */
export const INSTANCE_LEASE_MS = LEASE_MS_MAX
/** At most twenty records a second. */
const PAUSE_MS = 50
/** After a failure, such as a full disk. */
const RETRY_MS = 5_000

export class Announcer implements Disposable {
  readonly #records: Pick<Records, 'ownAt' | 'put' | 'remove'>
  readonly #bodyOf: (name: string) => InstanceBody | undefined
  readonly #log: Log
  readonly #due = new Set<string>()
  /** Names whose last attempt failed. They wait aside, so that they delay no others. */
  readonly #failed = new Set<string>()
  readonly #retry = new Loop(() => this.#retryFailed())
  #timer: NodeJS.Timeout | undefined

  /** `bodyOf` takes a record's name, and gives undefined for an instance that is gone. */
  constructor(records: Records, bodyOf: (name: string) => InstanceBody | undefined, log: Log) {
    this.#records = records
    this.#bodyOf = bodyOf
    this.#log = log
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#timer)
    this.#retry[Symbol.dispose]()
  }

  changed(name: string): void {
    this.#due.add(name)
    if (this.#timer === undefined) this.#next()
  }

  #next(): void {
    this.#timer = undefined
    for (const name of this.#due) {
      this.#due.delete(name)
      try {
        const isPublished = this.#publish(name)
        this.#failed.delete(name)
        if (!isPublished) continue
      } catch (error) {
        if (!this.#failed.has(name))
          this.#log.warn({ instance: name, reason: reasonOf(error) }, 'instance.announce_failed')
        this.#failed.add(name)
        this.#retry.wake(RETRY_MS)
      }
      this.#timer = setTimeout(() => this.#next(), PAUSE_MS).unref()
      return
    }
  }

  #retryFailed(): void {
    for (const name of this.#failed) this.changed(name)
  }

  #publish(name: string): boolean {
    const body = this.#bodyOf(name)
    if (body === undefined) return this.#records.remove(INSTANCE_KIND, name) !== undefined
    if (isDeepStrictEqual(this.#records.ownAt(INSTANCE_KIND, name)?.body, body)) return false
    this.#records.put({ kind: INSTANCE_KIND, name, body, leaseMs: INSTANCE_LEASE_MS })
    return true
  }
}
