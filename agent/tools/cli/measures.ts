/** Formats and parses sizes, durations and counts. */
import { AgentError, reasonOf } from '../../base/error.ts'

const SIZE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB']
const MINUTE = 60
const HOUR = 60 * MINUTE
const DAY = 24 * HOUR

/** `1.4 GiB` */
export function showSize(bytes: number): string {
  let value = bytes
  let unit = 0
  // From 1000 on the next unit reads better than four digits.
  while (value >= 1_000 && unit < SIZE_UNITS.length - 1) {
    value /= 1_024
    unit++
  }
  return `${unit === 0 || value >= 99.95 ? Math.round(value) : value.toFixed(1)} ${SIZE_UNITS[unit]}`
}

/** `3 h 12 min`: the two largest units. */
export function showDuration(seconds: number): string {
  const s = Math.floor(seconds)
  if (s < MINUTE) return `${s} s`
  if (s < HOUR) return pair(Math.floor(s / MINUTE), 'min', s % MINUTE, 's')
  if (s < DAY) return pair(Math.floor(s / HOUR), 'h', Math.floor((s % HOUR) / MINUTE), 'min')
  return pair(Math.floor(s / DAY), 'd', Math.floor((s % DAY) / HOUR), 'h')
}

/** `3 h`: the largest unit alone, where there is little room. */
export function showShortDuration(seconds: number): string {
  return showDuration(seconds).split(' ').slice(0, 2).join(' ')
}

/** Applies a parser of config/quantities.ts to a flag's value. `what` names the flag. @throws {AgentError} `usage` */
export function readQuantity(text: string, what: string, parse: (text: string) => number): number {
  try {
    return parse(text)
  } catch (cause) {
    throw new AgentError('usage', `${what} ${reasonOf(cause)}, not ${JSON.stringify(text)}`, { cause })
  }
}

/** A whole number. @throws {AgentError} `usage` */
export function readCount(text: string, what: string, { min, max }: { min: number; max: number }): number {
  const value = /^\d{1,9}$/.test(text) ? Number(text) : Number.NaN
  if (value >= min && value <= max) return value
  throw new AgentError('usage', `${what} must be a whole number from ${min} to ${max}, not ${JSON.stringify(text)}`)
}

/** `0.43 ms`, `12 ms`, `1.3 s` */
export function showMs(ms: number): string {
  if (ms < 1) return `${ms.toFixed(2)} ms`
  if (ms < 10) return `${ms.toFixed(1)} ms`
  if (ms < 1_000) return `${Math.round(ms)} ms`
  return `${(ms / 1_000).toFixed(1)} s`
}

/** `1 peer`, `2 peers`; pass `plural` if it is irregular. */
export function count(number: number, noun: string, plural = `${noun}s`): string {
  // Commands do not check the types in the agent's replies.
  return `${Number(number)} ${number === 1 ? noun : plural}`
}

function pair(large: number, largeUnit: string, small: number, smallUnit: string): string {
  return small === 0 ? `${large} ${largeUnit}` : `${large} ${largeUnit} ${small} ${smallUnit}`
}
