/**
 * Limits what others can write to the audit log. Each source (a member, a signer, an access token, an invitation, or all strangers together) has
 * its own share of lines for each event and network. Repeats are counted and written once a minute. Beyond its share, a source's entries lose
 * their details, but still say who did what kind of thing, and how often. The first of each is written at once, so a crash loses only counts.
 *
 * Known gap: a source that has used up its share hides what it acted on, and a steady flood rotates its own kind of
 * event away.
 */
import { every, type Loop } from '../../../base/loop.ts'
import { type AuditFields, KINDS } from './audit-events.ts'

/** How often counts are written and shares recover. */
const INTERVAL_MS = 60_000
/** Enough for a large deployment, or for revoking many members at once. */
const SHARE_LINES = 128
/** What a share recovers per interval: at most 10 KB, against the 32 MiB that the old files hold. */
const RECOVERED_LINES = 16
/** Bounds the memory for repeats, and for shares. Reaching it costs extra lines, and loses nothing. */
const REMEMBERED_MAX = 8_192
const NO_DETAILS = 'too many to list'

type Sums = { count: number; flows: number; sentBytes: number; receivedBytes: number }
/** `share` pays for its lines. It is undefined for an entry without details. */
type Repeat = { readonly fields: AuditFields; readonly share: string | undefined; sums: Sums | undefined }
type Write = (fields: AuditFields & { count?: number }) => void

export class Shares implements Disposable {
  readonly #write: Write
  readonly #repeats = new Map<string, Repeat>()
  /** The lines that each share has used. */
  readonly #spent = new Map<string, number>()
  #intervals: Loop | undefined

  constructor(write: Write) {
    this.#write = write
  }

  add(fields: AuditFields): void {
    const { id, who } = sourceOf(fields)
    const { event, network, action, flows, sentBytes, receivedBytes, address, ...details } = fields
    const share = JSON.stringify([event, network, id])
    // A peer's address includes a port, which differs with each connection.
    const key = JSON.stringify([share, details, details.peerId ?? address])
    if (this.#repeats.has(key) || this.#hasRoom(share)) this.#note(key, fields, share)
    else {
      const why = action === undefined ? NO_DETAILS : `${action} (${NO_DETAILS})`
      this.#note(JSON.stringify([share, why]), { event, network, ...who, why, flows, sentBytes, receivedBytes })
    }
    this.#intervals ??= every(INTERVAL_MS, () => this.#endInterval())
  }

  /** Writes the remaining counts. */
  [Symbol.dispose](): void {
    this.#flush()
    this.#intervals?.[Symbol.dispose]()
    this.#intervals = undefined
  }

  /** Writes the counts of what one peer did now. Not those of changes to it, which others can repeat at will. */
  flushOf(peerId: string): void {
    for (const repeat of this.#repeats.values())
      if (repeat.fields.peerId === peerId && KINDS[repeat.fields.event] !== 'membership') this.#writeCount(repeat)
  }

  #writeCount(repeat: Repeat): void {
    const { fields, share, sums } = repeat
    if (sums === undefined) return
    this.#spend(share)
    this.#write({ ...fields, ...(fields.flows === undefined ? { count: sums.count } : sums) })
    repeat.sums = undefined
  }

  #note(key: string, fields: AuditFields, share?: string): void {
    const repeat = this.#repeats.get(key)
    if (repeat !== undefined) {
      repeat.sums = sum(repeat.sums, fields)
      return
    }
    if (this.#repeats.size >= REMEMBERED_MAX) {
      this.#flush()
      this.#repeats.clear()
    }
    this.#repeats.set(key, { fields, share, sums: undefined })
    this.#spend(share)
    this.#write(fields)
  }

  #hasRoom(share: string): boolean {
    return (this.#spent.get(share) ?? 0) < SHARE_LINES
  }

  #spend(share: string | undefined): void {
    if (share === undefined) return
    if (this.#spent.size >= REMEMBERED_MAX) this.#spent.clear()
    this.#spent.set(share, (this.#spent.get(share) ?? 0) + 1)
  }

  #endInterval(): void {
    this.#flush()
    for (const [share, lines] of this.#spent) {
      if (lines > RECOVERED_LINES) this.#spent.set(share, lines - RECOVERED_LINES)
      else this.#spent.delete(share)
    }
    if (this.#repeats.size === 0 && this.#spent.size === 0) this[Symbol.dispose]()
  }

  /** Forgets the entries that did not repeat, so that their next occurrence is written at once, and those that their share cannot pay for. */
  #flush(): void {
    for (const [key, repeat] of this.#repeats) {
      const { share, sums } = repeat
      this.#writeCount(repeat)
      if (sums === undefined || (share !== undefined && !this.#hasRoom(share))) this.#repeats.delete(key)
    }
  }
}

/** Who caused an entry: an id that it cannot vary, and the fields that name it. */
function sourceOf(fields: AuditFields): { id: string | undefined; who: Partial<AuditFields> } {
  const { event, peerId, name, address, by, signer, invitation } = fields
  // Here, `peerId` and `name` are the member that was changed.
  if (KINDS[event] === 'membership') return { id: signer ?? invitation, who: { by, signer, invitation } }
  if (KINDS[event] === 'traffic' && name === undefined) return { id: undefined, who: {} }
  return { id: peerId ?? name, who: { peerId, name, address } }
}

function sum(before: Sums | undefined, { flows = 0, sentBytes = 0, receivedBytes = 0 }: AuditFields): Sums {
  return {
    count: (before?.count ?? 0) + 1,
    flows: (before?.flows ?? 0) + flows,
    sentBytes: (before?.sentBytes ?? 0) + sentBytes,
    receivedBytes: (before?.receivedBytes ?? 0) + receivedBytes,
  }
}
