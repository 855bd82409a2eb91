/** Prints the output of apps on any member, for `agent logs` and `agent run`. */
import { StringDecoder } from 'node:string_decoder'
import { AgentError } from '../../../base/error.ts'
import { printable, printableJson } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { mergeByTime, TIME_LENGTH } from '../logs/merge.ts'
import type { InstanceView, LogLine } from '../schemas.ts'
import { instancePath } from './ps.ts'

/** A line that never ends is printed in parts of this length. */
const LINE_LENGTH_MAX = 64 * 1024
/** Streams whose last line may wait for its end: both of each replica of the largest app. */
const UNFINISHED_MAX = 512
const ESCAPE = '\u001b'
/** Tabs, runs of spaces, and colours. Other control characters could take over the terminal. */
const HARMLESS = new RegExp(`(\t| {2,}|${ESCAPE}\\[[\\d;]{0,32}m)`)
const TIMED = /^\d{4}-[\dT:.-]{24}Z /
/** For a job whose exit status is unknown, as `podman run` has it. */
const EXIT_UNKNOWN = 125

export type Reading = {
  network?: string | undefined
  follow: boolean
  tail?: number | undefined
  sinceMs?: number | undefined
  untilMs?: number | undefined
  timestamps?: boolean | undefined
  /** Leaves out the earlier versions. */
  latest?: boolean
  /** The app has been given the user's terminal. */
  isRaw?: boolean | undefined
  /** Text to put before each line. */
  label?: ((from: LogLine) => string) | undefined
  /** Takes the failure of one log, so that the others go on. */
  onFailure?: (ref: string, error: AgentError) => void
}
type Output = Extract<LogLine, { type: 'output' }>
/** Ready to print. `time` is empty unless it was asked for. */
type Piece = { time: string; stream: 'stdout' | 'stderr'; data: string | Uint8Array }

/** Only several replicas need a label. */
export function replicaLabel(instances: readonly InstanceView[]): Reading['label'] {
  return instances.length > 1 ? ({ node, slot }) => printable(`${node}.${slot}`) : undefined
}

/**
 * Merges the logs of `refs` by time, and then shows new output as it comes. Resolves with the highest exit status. Output to a pipe or file is passed
 * on byte for byte, unless lines are labelled.
 */
export async function showLogs(
  session: Session,
  refs: readonly string[],
  reading: Reading,
  signal: AbortSignal,
): Promise<number> {
  const over = new AbortController()
  const isMerged = refs.length > 1 && !session.isJson
  let status = 0
  async function* piecesOf(ref: string): AsyncGenerator<Piece[]> {
    const { network, follow, tail, sinceMs, untilMs, timestamps, latest, onFailure } = reading
    const flags = { follow: String(follow), timestamps: flag(timestamps || isMerged), latest: flag(latest) }
    const query = { network, tail, sinceMs, untilMs, ...flags }
    const lines = new Lines(session, reading, isMerged)
    try {
      const events = session.client.lines<LogLine>(
        instancePath(ref, 'logs'),
        query,
        AbortSignal.any([signal, over.signal]),
      )
      for await (const event of events) {
        if (event.type === 'ended') status = Math.max(status, event.exitCode ?? EXIT_UNKNOWN)
        if (event.type === 'output' && event.data === '') yield []
        else if (session.isJson) yield [{ time: '', stream: 'stdout', data: `${printableJson(event)}\n` }]
        else if (event.type === 'output') yield* nonEmpty(lines.add(event))
      }
    } catch (error) {
      if (onFailure === undefined || !(error instanceof AgentError)) throw error
      onFailure(ref, error)
    }
    yield* nonEmpty(lines.end())
  }
  const sources = refs.map(piecesOf)
  try {
    await print(session, mergeByTime(sources.map(history)))
    await Promise.all(sources.map((source) => print(session, source)))
  } finally {
    over.abort(new AgentError('cancelled', 'the logs are no longer needed'))
  }
  return status
}

/** Cuts one reply's output into lines, where they must be labelled, merged or made harmless. */
class Lines {
  readonly #session: Session
  readonly #reading: Reading
  readonly #isMerged: boolean
  /** By label and stream. */
  readonly #unfinished = new Map<string, { decoder: StringDecoder; rest: string; pieceOf: (text: string) => Piece }>()
  /** Of the last line that had one. */
  #time = ''

  constructor(session: Session, reading: Reading, isMerged: boolean) {
    this.#session = session
    this.#reading = reading
    this.#isMerged = isMerged
  }

  add(output: Output): Piece[] {
    const { label: labelOf, isRaw } = this.#reading
    const stream = output.stream === 'stdout' ? 'stdout' : 'stderr'
    const data = Buffer.from(output.data, 'base64')
    const isNote = output.stream === 'note'
    const isShown = isNote || (!isRaw && this.#session.terminal.isShown(stream))
    if (!isShown && labelOf === undefined && !this.#isMerged) return [{ time: '', stream, data }]
    const label = labelOf ? `${harmless(labelOf(output))} | ` : ''
    const pieceOf = (line: string): Piece => {
      const { stamp, text } = this.#split(line)
      const shown = isNote ? `Note: ${harmless(text)}.` : isShown ? harmless(text) : text
      return { time: this.#time, stream, data: `${label}${stamp}${shown}\n` }
    }
    const state = this.#unfinished.get(label + output.stream) ?? { decoder: new StringDecoder(), rest: '', pieceOf }
    this.#unfinished.set(label + output.stream, state)
    const texts = (state.rest + state.decoder.write(data)).split(/\r?\n/)
    const last = texts.pop() ?? ''
    state.rest = last.length > LINE_LENGTH_MAX ? '' : last
    return [...texts.map(pieceOf), ...(last === state.rest ? [] : [pieceOf(last)]), ...this.end(UNFINISHED_MAX)]
  }

  /** Ends the oldest unfinished lines, until no more than `kept` are left. */
  end(kept = 0): Piece[] {
    const oldest = [...this.#unfinished.entries().take(Math.max(0, this.#unfinished.size - kept))]
    for (const [key] of oldest) this.#unfinished.delete(key)
    return oldest.flatMap(([, { rest, pieceOf }]) => (rest === '' ? [] : pieceOf(rest)))
  }

  #split(line: string): { stamp: string; text: string } {
    const { timestamps } = this.#reading
    if (!((timestamps || this.#isMerged) && TIMED.test(line))) return { stamp: '', text: line }
    this.#time = line.slice(0, TIME_LENGTH)
    return { stamp: timestamps ? `${this.#time} ` : '', text: line.slice(TIME_LENGTH + 1) }
  }
}

/** The batches up to an empty one, which says that the rest is new. Leaves the source open. */
async function* history(source: AsyncIterator<Piece[]>): AsyncGenerator<Piece[]> {
  for (let next = await source.next(); !next.done && next.value.length > 0; next = await source.next()) yield next.value
}

async function print({ terminal }: Session, batches: AsyncIterable<Piece[]>): Promise<void> {
  for await (const pieces of batches) {
    const joined: Piece[] = []
    for (const piece of pieces) {
      const last = joined.at(-1)
      if (last?.stream === piece.stream && typeof last.data === 'string' && typeof piece.data === 'string')
        last.data += piece.data
      else joined.push(piece)
    }
    for (const { stream, data } of joined) await terminal.relay(stream, data)
  }
}

function nonEmpty(pieces: Piece[]): Piece[][] {
  return pieces.length > 0 ? [pieces] : []
}

function flag(isSet: boolean | undefined): string | undefined {
  return isSet ? 'true' : undefined
}

/** One line, or a part of one, as a terminal may get it. */
export function harmless(text: string): string {
  const parts = text.split(HARMLESS)
  const reset = text.includes(ESCAPE) ? `${ESCAPE}[0m` : ''
  return parts.map((part, at) => (at % 2 === 1 ? part : printable(part))).join('') + reset
}
