/** A progress line on standard error, redrawn in place. Prints nothing unless that is a terminal. */
import { printable } from '../../base/printable.ts'
import { showDuration, showSize } from './measures.ts'
import { shorten, textWidth } from './table.ts'
import type { Output } from './terminal.ts'

/** Faster redraws would not be noticed. */
const DRAW_MS_MIN = 100
const BAR_WIDTH_MAX = 24
const BAR_WIDTH_MIN = 6
const GAP = '  '
const COLUMNS_DEFAULT = 80
/** A rate measured over less time is meaningless. */
const RATE_MS_MIN = 500

export class Progress implements Disposable {
  readonly #output: Output | undefined
  #label: string
  /** The starting point, so that bytes from an earlier run do not inflate the rate. */
  #begun: { atMs: number; bytes: number } | undefined
  readonly #now: () => number
  #drawnAt = Number.NEGATIVE_INFINITY

  constructor(output: Output | undefined, label: string, now: () => number = () => performance.now()) {
    this.#output = output
    this.#label = printable(label)
    this.#now = now
  }

  relabel(label: string): void {
    this.#label = printable(label)
  }

  /** `totalBytes` is undefined or 0 if unknown. */
  show(doneBytes: number, totalBytes: number | undefined): void {
    const now = this.#now()
    this.#begun ??= { atMs: now, bytes: doneBytes }
    if (!this.#output || now - this.#drawnAt < DRAW_MS_MIN) return
    this.#drawnAt = now
    const columns = this.#output.columns || COLUMNS_DEFAULT
    const figures = progressFigures(doneBytes, totalBytes, now - this.#begun.atMs, doneBytes - this.#begun.bytes)
    // Leave one column free: some terminals wrap after writing to the last one.
    const room = columns - 1 - textWidth(this.#label) - textWidth(figures) - 2 * GAP.length
    const bar = progressBar(doneBytes, totalBytes, Math.min(BAR_WIDTH_MAX, room))
    const line = shorten([this.#label, ...bar, figures].join(GAP), columns - 1)
    this.#output.write(`\r\x1b[K${line}`)
  }

  /** Erases the line to make way for the result. */
  [Symbol.dispose](): void {
    if (Number.isFinite(this.#drawnAt)) this.#output?.write('\r\x1b[K')
  }
}

/** Empty if the total is unknown or the bar does not fit. */
export function progressBar(doneBytes: number, totalBytes: number | undefined, width: number): string[] {
  if (!totalBytes || width < BAR_WIDTH_MIN) return []
  const filled = Math.min(width, Math.round((doneBytes / totalBytes) * width))
  return [`${'█'.repeat(filled)}${'░'.repeat(width - filled)}`]
}

function progressFigures(
  doneBytes: number,
  totalBytes: number | undefined,
  elapsedMs: number,
  movedBytes: number,
): string {
  const size = totalBytes ? `${showSize(doneBytes)} of ${showSize(totalBytes)}` : showSize(doneBytes)
  if (elapsedMs < RATE_MS_MIN || movedBytes <= 0) return size
  const bytesPerSecond = movedBytes / (elapsedMs / 1_000)
  const left = totalBytes ? `, ${showDuration(Math.max(0, totalBytes - doneBytes) / bytesPerSecond)} left` : ''
  return `${size}, ${showSize(bytesPerSecond)}/s${left}`
}
