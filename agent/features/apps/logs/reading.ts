/**
 * Reads the files that the keeper has. Each line of a file is `TIME STREAM TAG TEXT`, in the format that Podman calls k8s-file. The tag P means
 * that the container has not ended the line yet. Bytes are handled as Latin-1 text.
 */
import type { ReplyOf } from '../../../../protocols/run/exchange.ts'
import type { LogFile, Place } from './keeper/store.ts'
import type { Calls } from './keeper.ts'

/** Read at once. Podman's lines have at most 8 KiB. */
const PIECE_BYTES = 256 * 1024
/** The kernel dates a file by a coarse clock. */
const MODIFIED_SLACK_MS = 1_000
const HEAD = /^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(\.\d{9})(Z|[+-]\d\d:\d\d) (stdout|stderr) ([FP]) /
const GAP = 'output is missing here: it came faster than the log could keep it'

/** `text` ends with a newline if the line has ended. */
export type Line = { time: string; stream: ReplyOf<'output'>['stream']; text: string; run?: string }
/** Both ends count. */
export type Range = { sinceMs: number; since: string; until: string }

export function rangeOf({ sinceMs = 0, untilMs }: { sinceMs?: number; untilMs?: number }): Range {
  return { sinceMs, since: timeOf(sinceMs), until: untilMs === undefined ? 'Z' : timeOf(untilMs, '999999') }
}

export function timeOf(timeMs: number, nanoseconds = '000000'): string {
  return `${new Date(timeMs).toISOString().slice(0, -1)}${nanoseconds}Z`
}

/** A line from the agent. It is dated within the range, since it concerns output before that time. */
export function noteOf(time: string, text: string, { until }: Range): Line {
  return { time: [time, until].sort()[0] ?? time, stream: 'note', text: `${text}\n` }
}

/** Reads one container's output, and remembers how far it has got. */
export class RunReader {
  /** Whether it has passed a gap. */
  hasLost = false
  readonly #keeper: Calls
  readonly #place: Place
  readonly #range: Range
  #number = 0
  #offset = 0
  #isAtGap = false
  #lastTime = ''

  constructor(keeper: Calls, place: Place, range: Range) {
    this.#keeper = keeper
    this.#place = place
    this.#range = range
  }

  /** Goes to a point with more than `lines` lines after it, if there are so many. Resolves with their number. */
  async seekTail(files: readonly LogFile[], lines: number): Promise<number> {
    let count = 0
    for (const file of files.toReversed().filter((one) => this.#isRecent(one))) {
      for (let end = file.sizeBytes; end > 0;) {
        const offset = Math.max(0, end - PIECE_BYTES)
        const text = (await this.#read(file, offset, end)) ?? ''
        // The line that the piece begins in belongs to the next one, unless it is no line at all.
        const lineBytes = offset === 0 ? 0 : text.indexOf('\n') + 1
        const skipped = lineBytes < text.length ? lineBytes : 0
        const found = linesIn(text.slice(skipped), this.#place.run)
        count += found.filter((line) => this.#isWanted(line) && line.text.endsWith('\n')).length
        end = offset + skipped
        if (count <= lines) continue
        ;[this.#number, this.#offset] = [file.number, end]
        return count
      }
    }
    return count
  }

  /** Yields what has not been read of these files. */
  async *read(files: readonly LogFile[]): AsyncGenerator<Line[]> {
    for (const file of files) {
      if (file.number < this.#number) continue
      if (file.number > this.#number) {
        this.#isAtGap ||= file.isAfterGap || (this.#number > 0 && file.number > this.#number + 1)
        ;[this.#number, this.#offset] = [file.number, 0]
      }
      if (!this.#isRecent(file)) [this.#offset, this.#isAtGap] = [file.sizeBytes, false]
      yield* this.#readOn(file)
    }
  }

  async *#readOn(file: LogFile): AsyncGenerator<Line[]> {
    while (this.#offset < file.sizeBytes) {
      const text = await this.#read(file, this.#offset, Math.min(file.sizeBytes, this.#offset + PIECE_BYTES))
      this.#isAtGap ||= text === null
      // Podman may be in the middle of a line. A whole piece without one is what a power cut has left.
      const length = text?.length === PIECE_BYTES ? text.lastIndexOf('\n') + 1 || PIECE_BYTES : wholeLengthOf(text)
      if (text === null || length === 0) return
      this.#offset += length
      const lines = linesIn(text.slice(0, length), this.#place.run)
      const wanted = [...this.#noteBefore(lines[0]), ...lines.filter((line) => this.#isWanted(line))]
      this.#lastTime = lines.at(-1)?.time ?? this.#lastTime
      if (wanted.length > 0) yield wanted
    }
  }

  #noteBefore(line: Line | undefined): Line[] {
    const { since, until } = this.#range
    if (!this.#isAtGap || line === undefined) return []
    this.#isAtGap = false
    if (line.time < since || this.#lastTime > until) return []
    this.hasLost = true
    return [noteOf(line.time, GAP, this.#range)]
  }

  #read({ name }: LogFile, offset: number, end: number): Promise<string | null> {
    return this.#keeper.call('read', { ...this.#place, name, offset, length: end - offset })
  }

  #isRecent({ modifiedMs }: LogFile): boolean {
    return modifiedMs + MODIFIED_SLACK_MS >= this.#range.sinceMs
  }

  #isWanted({ time }: Line): boolean {
    return time >= this.#range.since && time <= this.#range.until
  }
}

/** Leaves out the first `count` lines that have ended, and whatever comes before their ends. */
export async function* skipLines(batches: AsyncIterable<Line[]>, count: number): AsyncGenerator<Line[]> {
  let left = count
  for await (const lines of batches) {
    const at =
      left <= 0 ? -1 : lines.findIndex((line) => line.stream !== 'note' && line.text.endsWith('\n') && --left === 0)
    if (left <= 0 && at + 1 < lines.length) yield lines.slice(at + 1)
  }
}

/** Joins lines into output. With `timestamps`, each begins with its time and a space. */
export class Joiner {
  readonly #timestamps: boolean
  /** By stream: the run whose line has not ended. */
  readonly #open = new Map<string, string | undefined>()

  constructor(timestamps: boolean) {
    this.#timestamps = timestamps
  }

  join(lines: readonly Line[]): Pick<ReplyOf<'output'>, 'stream' | 'bytes'>[] {
    const parts: Pick<Line, 'stream' | 'text'>[] = []
    for (const { time, stream, text, run } of lines) {
      const open = this.#open.get(stream)
      const start = open !== undefined && open === run ? '' : `${open ? '\n' : ''}${this.#timestamps ? `${time} ` : ''}`
      this.#open.set(stream, text.endsWith('\n') ? undefined : run)
      const last = parts.at(-1)
      if (last?.stream === stream) last.text += start + text
      else parts.push({ stream, text: start + text })
    }
    return parts.map(({ stream, text }) => ({ stream, bytes: Buffer.from(text, 'latin1') }))
  }
}

function wholeLengthOf(text: string | null): number {
  return (text?.lastIndexOf('\n') ?? -1) + 1
}

/** The lines that `text` has in full, with their times in UTC. */
function linesIn(text: string, run: string): Line[] {
  const lines: Line[] = []
  let known = { head: '', time: '', stream: 'stdout' as Line['stream'], end: '' }
  for (const raw of text.split('\n').slice(0, -1)) {
    // Lines that were written together have the same head.
    if (known.head === '' || !raw.startsWith(known.head)) {
      // A power cut can leave zeros before a line.
      const [head, seconds, fraction, zone, stream, tag] = HEAD.exec(raw.replace(/^\0+/, '')) ?? []
      const timeMs = Date.parse(`${seconds}${zone}`)
      if (head === undefined || Number.isNaN(timeMs)) continue
      const time = `${zone === '+00:00' ? seconds : new Date(timeMs).toISOString().slice(0, 19)}${fraction}Z`
      known = { head, time, stream: stream as Line['stream'], end: tag === 'F' ? '\n' : '' }
    }
    const { head, time, stream, end } = known
    lines.push({ time, stream, text: raw.slice(raw.indexOf(head) + head.length) + end, run })
  }
  return lines
}
