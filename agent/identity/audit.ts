/**
 * The audit log records which peers were admitted or refused, by which rule, and who changed what. It is an append-only file of JSON lines
 * in the state directory, rotated by size, with a few old files kept.
 *
 * Everything an attacker can influence is bounded: an entry is one line of limited length whatever a peer sends, and repeats are summarised
 * once a minute. A failed write is reported in the agent's log and never fails the operation.
 */
import { closeSync, existsSync, fchmodSync, fstatSync, openSync, readSync, renameSync, writeSync } from 'node:fs'
import { z } from 'zod'
import { reasonOf } from '../error.ts'
import type { Log } from '../log.ts'
import { printableJson } from '../printable.ts'
import { LogTail } from './audit-lines.ts'

/** The rotation threshold: about 40,000 lines, or weeks on a quiet network. */
const FILE_BYTES_MAX = 8 * 1024 * 1024
/** In addition to the current file. */
const OLD_FILES_MAX = 4
/** Per field. Reasons are sentences; names and keys are shorter. */
const TEXT_LENGTH_MAX = 240
/** Measured after escaping, where a control character takes six bytes. Longer entries have their fields truncated. */
const LINE_BYTES_MAX = 4_096
const CUT_LENGTH_MAX = 40
/** How often repeat counts are written. */
const REPEAT_MS = 60_000
/** Distinct entries per event and interval. A flood then writes 70 lines a minute and needs days to fill the files. */
const REPEATS_MAX = 32

/** The key for entries beyond that limit. */
const OTHERS = ''

/** Events that a peer can trigger at will. */
const REPEATABLE = new Set<AuditEvent>([
  'peer.admitted',
  'peer.refused',
  'peer.cut',
  'access.refused',
  'api.read',
  'api.admin',
])

/** These names are stable because users filter on them. */
type AuditEvent =
  | 'peer.admitted'
  | 'peer.refused'
  | 'peer.cut'
  | 'peer.lied'
  | 'access.refused'
  | 'api.read'
  | 'api.admin'
  | 'token.created'
  | 'token.removed'
  | 'dashboard.opened'
  | 'dashboard.shared'
  | 'dashboard.unshared'
  | 'member.joined'
  | 'member.revoked'
  | 'member.labelled'
  | 'member.renamed'
  | 'issuer.delegated'
  | 'issuer.revoked'
  | 'policy.changed'
  | 'network.created'
  | 'network.joined'
  | 'network.left'
  | 'invitation.made'
  | 'invitation.withdrawn'
  | 'root.exported'
  | 'root.imported'
  | 'root.removed'
  | 'certificate.renewed'
  | 'backup.made'
  | 'instance.requested'
  | 'volume.requested'
  | 'flow.used'
  | 'flow.served'

const text = z.string()
const entryFields = z.looseObject({
  at: z.iso.datetime(),
  event: z.string().regex(/^[a-z]+\.[a-z-]+$/),
  network: text.optional(),
  peerId: text.optional(),
  name: text.optional(),
  rule: text.optional(),
  why: text.optional(),
  by: text.optional(),
  address: text.optional(),
  labels: text.optional(),
  invitation: text.optional(),
  version: z.int().optional(),
  service: text.optional(),
  path: text.optional(),
  flows: z.int().optional(),
  sentBytes: z.int().optional(),
  receivedBytes: z.int().optional(),
  count: z.int().positive().optional(),
})

/** A parsed entry, possibly written by another version. */
export type AuditEntry = z.infer<typeof entryFields>

/** An entry to write. Its text may come from peers. */
export type AuditFields = {
  readonly event: AuditEvent
  /** The network's name. */
  readonly network?: string | undefined
  readonly peerId?: string | undefined
  /** A member's name. */
  readonly name?: string | undefined
  /** The grant or other rule that allowed it. */
  readonly rule?: string | undefined
  readonly why?: string | undefined
  /** The signer or requester. */
  readonly by?: string | undefined
  readonly address?: string | undefined
  /** `zone=a, role=db`. */
  readonly labels?: string | undefined
  /** The invitation's id. */
  readonly invitation?: string | undefined
  /** The policy's version. */
  readonly version?: number | undefined
  /** Tunnel statistics: destination, path, count and volume. */
  readonly service?: string | undefined
  readonly path?: string | undefined
  readonly flows?: number
  readonly sentBytes?: number
  readonly receivedBytes?: number
}

export type AuditOptions = {
  readonly path: string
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

type Repeat = { readonly fields: AuditFields; count: number }

export class Audit implements Disposable {
  readonly #path: string
  readonly #log: Log
  readonly #now: () => number
  readonly #fileBytesMax: number
  readonly #repeats = new Map<string, Map<string, Repeat>>()
  readonly #lines: LogTail
  #fd: number | undefined
  #sizeBytes = 0
  #isFailing = false
  #timer: NodeJS.Timeout | undefined

  constructor({ path, log, now = Date.now, fileBytesMax = FILE_BYTES_MAX }: AuditOptions) {
    this.#path = path
    this.#log = log
    this.#now = now
    this.#fileBytesMax = fileBytesMax
    this.#lines = new LogTail(path, OLD_FILES_MAX)
  }

  /** Records an event. Never throws. */
  append(fields: AuditFields): void {
    const { event, network, peerId, rule, why } = fields
    if (!REPEATABLE.has(event)) {
      this.#write(fields)
      return
    }
    const key = JSON.stringify([network, peerId, rule, why].map((one) => one?.slice(0, TEXT_LENGTH_MAX)))
    // Only members have names. They are counted apart, so that strangers cannot crowd them out of the log.
    const group = fields.name === undefined ? event : `${event} by a member`
    const alike = this.#repeats.get(group) ?? new Map<string, Repeat>()
    this.#repeats.set(group, alike)
    const isRoom = alike.size < REPEATS_MAX
    const repeat = alike.get(key) ?? (isRoom ? undefined : alike.get(OTHERS))
    if (repeat !== undefined) repeat.count++
    else if (isRoom) {
      alike.set(key, { fields, count: 0 })
      this.#write(fields)
    } else alike.set(OTHERS, { fields: { event, why: 'others, too many to tell apart' }, count: 1 })
    this.#timer ??= setInterval(() => this.#flushRepeats(), REPEAT_MS).unref()
  }

  /** Yields entries oldest first, on demand. An abandoned reader holds no resources. */
  async *read({ last, after, follow = false, signal }: AuditReading = {}): AsyncGenerator<AuditEntry> {
    for await (const line of this.#lines.read({ last, follow, signal })) {
      const entry = parseEntry(line)
      if (entry !== undefined && (after === undefined || Date.parse(entry.at) > after.getTime())) yield entry
    }
  }

  /** Flushes repeat counts and closes the file. */
  [Symbol.dispose](): void {
    this.#flushRepeats()
    clearInterval(this.#timer)
    this.#timer = undefined
    if (this.#fd !== undefined) closeSync(this.#fd)
    this.#fd = undefined
  }

  /** Entries that did not repeat in the last minute are forgotten, so their next occurrence is written immediately. */
  #flushRepeats(): void {
    for (const [group, alike] of this.#repeats) {
      for (const [key, repeat] of alike) {
        if (repeat.count === 0 || key === OTHERS) alike.delete(key)
        if (repeat.count > 0) this.#write(repeat.fields, repeat.count)
        repeat.count = 0
      }
      if (alike.size === 0) this.#repeats.delete(group)
    }
    if (this.#repeats.size > 0) return
    clearInterval(this.#timer)
    this.#timer = undefined
  }

  #write(fields: AuditFields, count?: number): void {
    try {
      const at = new Date(this.#now()).toISOString()
      const line = Buffer.from(`${lineOf({ at, ...fields, ...(count !== undefined && { count }) })}\n`)
      if (this.#fd !== undefined && this.#sizeBytes + line.byteLength > this.#fileBytesMax) this.#rotate()
      this.#fd ??= this.#open()
      this.#sizeBytes += line.byteLength
      if (writeSync(this.#fd, line) < line.byteLength) throw new Error('only a part of the line was written')
      this.#isFailing = false
      this.#lines.wake()
    } catch (error) {
      if (this.#fd !== undefined) closeSync(this.#fd)
      this.#fd = undefined
      if (!this.#isFailing) this.#log.error({ file: this.#path, reason: reasonOf(error) }, 'audit.write_failed')
      this.#isFailing = true
    }
  }

  #open(): number {
    const fd = openSync(this.#path, 'a+', 0o600)
    fchmodSync(fd, 0o600)
    this.#sizeBytes = fstatSync(fd).size
    // A power failure or full disk may have truncated the last line.
    const last = Buffer.alloc(1)
    if (this.#sizeBytes > 0 && readSync(fd, last, 0, 1, this.#sizeBytes - 1) === 1 && last[0] !== 0x0a)
      this.#sizeBytes += writeSync(fd, '\n')
    return fd
  }

  #rotate(): void {
    if (this.#fd !== undefined) closeSync(this.#fd)
    this.#fd = undefined
    for (let number = OLD_FILES_MAX - 1; number >= 0; number--) {
      const from = this.#lines.path(number)
      if (existsSync(from)) renameSync(from, this.#lines.path(number + 1))
    }
    this.#lines.rotated()
  }
}

/** Always a single line, without the trailing newline. */
function lineOf(entry: Readonly<Record<string, string | number | undefined>>): string {
  const line = printableJson(cut(entry, TEXT_LENGTH_MAX))
  return Buffer.byteLength(line) < LINE_BYTES_MAX ? line : printableJson(cut(entry, CUT_LENGTH_MAX))
}

function cut(entry: Readonly<Record<string, string | number | undefined>>, lengthMax: number): object {
  return Object.fromEntries(
    Object.entries(entry).map(([key, value]) => [
      key,
      typeof value === 'string' && value.length > lengthMax ? `${value.slice(0, lengthMax - 1)}…` : value,
    ]),
  )
}

/** Returns undefined for truncated or foreign lines. */
function parseEntry(line: string): AuditEntry | undefined {
  try {
    return entryFields.parse(JSON.parse(line))
  } catch {
    return undefined
  }
}
