/**
 * Limits what strangers can make this node write to a database, to spare SD cards. Changing one small row rewrites a page of its table
 * and of each index, hundreds of times its size, so this counts what the kernel is given.
 *
 * A budget starts with a day's worth, and refills steadily up to that. Work is charged afterwards, so the last piece can overdraw it.
 */
import { readFileSync } from 'node:fs'

const DAY_MS = 24 * 3_600_000
/** Charged where the kernel keeps no count: about what one record takes. */
export const UNMEASURED_BYTES = 128 * 1024

export class WriteBudget {
  readonly #bytesPerDay: number
  readonly #now: () => number
  #leftBytes: number
  #refilledMs: number

  constructor(bytesPerDay: number, now: () => number = Date.now) {
    this.#bytesPerDay = bytesPerDay
    this.#now = now
    this.#leftBytes = bytesPerDay
    this.#refilledMs = now()
  }

  get isSpent(): boolean {
    this.#refill()
    return this.#leftBytes <= 0
  }

  spend(bytes: number): void {
    this.#refill()
    this.#leftBytes -= bytes
  }

  /** Runs `work` and charges for it, or skips it if the budget is spent. */
  attempt(work: () => void): void {
    if (!this.isSpent) this.spend(bytesWritten(work) ?? UNMEASURED_BYTES)
  }

  #refill(): void {
    const nowMs = this.#now()
    const days = Math.max(0, nowMs - this.#refilledMs) / DAY_MS
    this.#leftBytes = Math.min(this.#bytesPerDay, this.#leftBytes + days * this.#bytesPerDay)
    this.#refilledMs = nowMs
  }
}

/** Runs `work`, and returns how much it wrote synchronously. That includes any checkpoint that a commit sets off. Undefined if the kernel keeps no count. */
export function bytesWritten(work: () => void): number | undefined {
  const before = threadBytes()
  work()
  const after = threadBytes()
  return before === undefined || after === undefined ? undefined : after - before
}

/** See proc_pid_io(5). */
function threadBytes(): number | undefined {
  try {
    const [, bytes] = /^wchar: (\d+)$/m.exec(readFileSync('/proc/thread-self/io', 'latin1')) ?? []
    return bytes === undefined ? undefined : Number(bytes)
  } catch {
    return undefined
  }
}
