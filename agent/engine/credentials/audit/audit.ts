/**
 * The audit log records which peers were admitted or refused, by which rule, and who changed what. Each kind of event (audit-events.ts) has its
 * own rotated file of JSON lines in the state directory. Lines are numbered across the files, so readers see one log whatever the clock did.
 *
 * Everything an attacker can influence is bounded: the size of an entry here, and their number in audit-shares.ts. A failed write is reported in
 * the agent's log and never fails the operation.
 */
import { join } from 'node:path'
import { safeParseAs } from '../../../../protocols/schema.ts'
import { onAbort } from '../../../base/abort.ts'
import type { Log } from '../../../base/log.ts'
import { printableJson } from '../../../base/printable.ts'
import { type AuditEntry, type AuditFields, type AuditKind, entryFields, KINDS } from './audit-events.ts'
import { type Cursor, RotatedLines } from './audit-lines.ts'
import { Shares } from './audit-shares.ts'

/** The rotation threshold: about 40,000 lines, or weeks on a quiet network. */
const FILE_BYTES_MAX = 8 * 1024 * 1024
/** Per field, after escaping. Reasons are sentences; names and keys are shorter. A line stays under 4 KiB. */
const TEXT_BYTES_MAX = 240
/** Read from each file to continue the numbering, since a crash may have cut the last line. */
const LAST_LINES = 8

export type AuditOptions = {
  /** The state directory. */
  readonly directory: string
  readonly log: Log
  readonly now?: () => number
  readonly fileBytesMax?: number
}

export type AuditReading = {
  /** Start with this many of the latest entries; all by default. */
  readonly last?: number | undefined
  /** Only entries after this time. */
  readonly after?: Date | undefined
  /** Keep yielding new entries until the signal fires. */
  readonly follow?: boolean | undefined
  readonly signal?: AbortSignal | undefined
}

/** `seq` is 0 for a damaged line, and for one from the time when all events were in audit.jsonl. */
type Line = { seq: number; fields: unknown }

export class Audit implements Disposable {
  readonly #now: () => number
  readonly #files: Record<AuditKind, RotatedLines>
  readonly #shares = new Shares((fields) => this.#write(fields))
  readonly #waiting = new Set<() => void>()
  #seq: number

  constructor({ directory, log, now = Date.now, fileBytesMax = FILE_BYTES_MAX }: AuditOptions) {
    const file = (name: string) => new RotatedLines(join(directory, name), fileBytesMax, log)
    this.#now = now
    this.#files = {
      local: file('audit.jsonl'),
      membership: file('audit-membership.jsonl'),
      requests: file('audit-requests.jsonl'),
      traffic: file('audit-traffic.jsonl'),
    }
    this.#seq = Math.max(...Object.values(this.#files).map(lastSeqOf))
  }

  /** Records an event. Never throws. */
  append(fields: AuditFields): void {
    // Counts are dated when they are written, and a revoked key must not seem to have been admitted afterwards.
    if (fields.event === 'member.revoked' && fields.peerId) this.#shares.flushOf(fields.peerId)
    if (KINDS[fields.event] === 'local') this.#write(bounded(fields))
    else this.#shares.add(bounded(fields))
  }

  /** Yields entries oldest first, on demand. An abandoned reader holds no resources. */
  async *read({ last, after, follow = false, signal }: AuditReading = {}): AsyncGenerator<AuditEntry> {
    const cursors = Object.values(this.#files).map((file) => file.cursor(last))
    const next = merged(cursors)
    // Each file offers its own last lines, and only the latest of them all are wanted.
    for (let extra = cursors.reduce((sum, { behind }) => sum + behind, -(last ?? 0)); extra > 0; extra--) next()
    while (signal?.aborted !== true) {
      const line = next()
      if (line === undefined && !follow) return
      if (line === undefined) await this.#more(signal)
      else {
        const entry = safeParseAs(entryFields, line.fields).data
        if (entry !== undefined && (after === undefined || Date.parse(entry.at) > after.getTime())) yield entry
      }
    }
  }

  /** Writes the remaining counts and closes the files. */
  [Symbol.dispose](): void {
    this.#shares[Symbol.dispose]()
    for (const file of Object.values(this.#files)) file.close()
  }

  #write({ action: _, ...fields }: AuditFields): void {
    const at = new Date(this.#now()).toISOString()
    this.#files[KINDS[fields.event]].append(printableJson({ at, ...fields, seq: ++this.#seq }))
    for (const resume of this.#waiting) resume()
    this.#waiting.clear()
  }

  /** Resolves on the next write, or when the signal fires. */
  async #more(signal: AbortSignal | undefined): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>()
    const stop = () => resolve()
    this.#waiting.add(stop)
    using _listening = onAbort(signal, stop)
    await promise
    this.#waiting.delete(stop)
  }
}

/** Returns a function that takes the oldest line that any cursor has. */
function merged(cursors: readonly Cursor[]): () => Line | undefined {
  const heads = cursors.map((cursor) => ({ cursor, line: undefined as Line | undefined }))
  return () => {
    let oldest: (typeof heads)[number] | undefined
    for (const head of heads) {
      head.line ??= nextLine(head.cursor)
      if (head.line !== undefined && head.line.seq < (oldest?.line?.seq ?? Infinity)) oldest = head
    }
    const line = oldest?.line
    if (oldest !== undefined) oldest.line = undefined
    return line
  }
}

function nextLine(cursor: Cursor): Line | undefined {
  const text = cursor.next()
  if (text === undefined) return undefined
  try {
    const { seq, ...fields } = JSON.parse(text) as Record<string, unknown>
    return { seq: Number.isSafeInteger(seq) ? Number(seq) : 0, fields }
  } catch {
    return { seq: 0, fields: undefined }
  }
}

function lastSeqOf(file: RotatedLines): number {
  try {
    const cursor = file.cursor(LAST_LINES)
    return Math.max(...Array.from({ length: LAST_LINES }, () => nextLine(cursor)?.seq ?? 0))
  } catch {
    // An unreadable file must not keep the agent from starting. The first write to it reports the fault.
    return 0
  }
}

function bounded(fields: AuditFields): AuditFields {
  const entries = Object.entries(fields).map(([key, value]) => [key, typeof value === 'string' ? cut(value) : value])
  return Object.fromEntries(entries) as AuditFields
}

function cut(text: string): string {
  const sizeOf = (part: string) => Buffer.byteLength(printableJson(part)) - '""'.length
  if (text.length <= TEXT_BYTES_MAX && sizeOf(text) <= TEXT_BYTES_MAX) return text
  let kept = text.slice(0, TEXT_BYTES_MAX - sizeOf('…'))
  while (sizeOf(`${kept}…`) > TEXT_BYTES_MAX) kept = kept.slice(0, Math.floor(kept.length * 0.75))
  return `${kept}…`
}
