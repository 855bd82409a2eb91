/**
 * Follows the records of one kind: first those that are stored, then each change. `RecordView` also keeps their parsed
 * bodies in memory.
 *
 * A record that makes a callback throw is logged and skipped. Neither checks grants, since the policy changes while
 * the records stay: callers check when they read.
 */
import type { SignedRecord } from '../../../protocols/records/record.ts'
import { peerIdOf } from '../credentials/keys/peer-id.ts'
import { gradually } from './paced-work.ts'
import type { Change, Records } from './records.ts'

type Source = Pick<Records, 'list' | 'guard' | 'onChange'>

type FollowOptions = {
  kind: string
  /** Leaves out the records with other names. */
  name?: string
  /** Reads most stored records in the background, for kinds that are numerous enough to delay the start. */
  isGradual?: boolean
  /** Called once after each commit that changed such records, and not for the stored ones. */
  onCommit?: () => void
}

const NONE: ReadonlyMap<string, never> = new Map<string, never>()

/** A stored record is passed as a change with the cause `accepted`. Returns a function that unsubscribes. */
export function followRecords(records: Source, options: FollowOptions, apply: (change: Change) => void): () => void {
  const { kind, name, isGradual, onCommit } = options
  // Subscribes first, since applying a stored record may change others.
  const unlisten = records.onChange((all) => {
    const changes = all.filter((one) => one.kind === kind && (name === undefined || one.name === name))
    for (const change of changes) apply(change)
    if (changes.length > 0) onCommit?.()
  })
  const stored = records.list(kind, name)
  const replay = records.guard((record: SignedRecord) => apply({ ...record, record, cause: 'accepted' }))
  if (!isGradual) {
    stored.forEach(replay)
    return unlisten
  }
  const stopReplaying = gradually(stored, replay)
  return () => {
    stopReplaying()
    unlisten()
  }
}

export class RecordView<Value> implements Disposable {
  /** By the record's name, then by the publisher's peer id. */
  readonly #values = new Map<string, Map<string, Value>>()
  readonly #stop: () => void

  /** `parse` returns undefined for an invalid record, which still replaces the one before. It never sees deletions. */
  constructor(
    records: Source,
    options: FollowOptions,
    parse: (record: SignedRecord, peerId: string) => Value | undefined,
  ) {
    this.#stop = followRecords(records, options, ({ publisher, name, record }) => {
      const peerId = peerIdOf(publisher)
      const value = record && !record.deleted ? parse(record, peerId) : undefined
      const values = this.#values.getOrInsertComputed(name, () => new Map())
      if (value === undefined) values.delete(peerId)
      else values.set(peerId, value)
      if (values.size === 0) this.#values.delete(name)
    })
  }

  [Symbol.dispose](): void {
    this.#stop()
  }

  /** The names that have a valid record, unordered. */
  names(): string[] {
    return [...this.#values.keys()]
  }

  /** By the publisher's peer id. Ask again after a change, instead of keeping the map. */
  named(name: string): ReadonlyMap<string, Value> {
    return this.#values.get(name) ?? NONE
  }
}
