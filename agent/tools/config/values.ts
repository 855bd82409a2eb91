/**
 * The type of a configuration key, and parsers for common kinds of value. A parser takes a flag, a variable or a TOML value. On failure it
 * throws a plain Error whose message completes a sentence that starts with the key's name.
 */
import { existsSync } from 'node:fs'
import { isIPv6 } from 'node:net'
import { homedir } from 'node:os'
import { resolve } from 'node:path'
import { reasonOf } from '../../base/error.ts'
import type { HttpAddress } from '../../base/loopback-names.ts'
import type { Environment } from './paths.ts'
import { parseDuration, parseRate, parseSize } from './quantities.ts'

/** Describes a value's syntax for the reference and the NixOS module. `read` may be stricter than the pattern, but never more lenient. */
export type Form =
  | { is: 'boolean' }
  | { is: 'integer'; min: number; max: number; off?: true }
  | { is: 'choice'; of: readonly string[] }
  | { is: 'path'; off?: true }
  /** `what` ends the sentence "must be ..."; `orNumber`: a number will do. */
  | { is: 'text'; what: string; pattern: RegExp; orNumber?: true }
  | { is: 'list'; of: Form }

/** Parses and formats one kind of value. */
export type Kind<T> = {
  form: Form
  /** `raw` is a string, a boolean, a number or a list of strings; `base` is what relative paths are relative to. */
  read(raw: unknown, base: string): T
  show(value: T): string | number | boolean | string[]
}

/** One configuration key. Its flag, environment variable, NixOS option and documentation are all derived from this. */
export type Key = {
  /** The property that holds the parsed value. */
  field: string
  kind: Kind<unknown>
  /** The default as a user would write it; it may depend on the environment and the state directory. */
  byDefault: (env: Environment, state: string) => unknown
  /** Describes a default that is long or differs between machines. */
  inWords?: string
  /** Name of a systemd credential (systemd.exec(5)) whose file, if present, replaces the default. */
  credential?: string
  /** A change takes effect on SIGHUP; other keys need a restart. */
  reloads?: boolean
  help: string
  /** Additional Markdown for the reference. */
  details?: string
}
/** Keys by their name in the configuration file. */
export type KeyTable = Readonly<Record<string, Key>>
export type ValuesOf<Table extends KeyTable> = {
  -readonly [Name in keyof Table as Table[Name]['field']]: ReturnType<Table[Name]['kind']['read']>
}

export const PORT_MAX = 65_535
/** The smallest first. */
const SIZE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB']
/** The longest first. */
const DURATION_MS = new Map([
  ['d', 24 * 3_600_000],
  ['h', 3_600_000],
  ['m', 60_000],
  ['s', 1_000],
])
/** Parts of patterns. The NixOS module knows no flag for ignoring case. */
export const OFF = '[oO][fF][fF]'
const SIZE = String.raw`\s*[\d.,]+\s*[a-zA-Z]*\s*`
const RATE_PATTERN = new RegExp(String.raw`^(${OFF}|${SIZE}(/\s?[a-zA-Z]+\s*)?)$`)
const DURATION_PATTERN = /^\s*(0\s*|([\d.,]+\s*[^\d.,\s]+[\s,]*([aA][nN][dD]\s+)?)+)$/
const LOOPBACK_PATTERN = new RegExp(String.raw`^(${OFF}|(localhost|\[::1\]|127\.\d+\.\d+\.\d+):\d+)$`)
export const URL_PATTERN = /^[hH][tT][tT][pP][sS]?:\S+$/
/** What an error may repeat of a refused value. Anything else could be a secret, or a piece of one. */
const HARMLESS_SHAPES = [
  // A short word or two.
  /^(?=.{0,20}$)(?:[A-Z]{1,5}|[A-Z]?[a-z]{0,15}\d?(?:[ _-][A-Z]?[a-z]{1,15}\d?)?)$/,
  // A number, with its unit.
  /^[-:]?\d{1,12}(?:[.,]\d{1,6})? ?[A-Za-z%]{0,7}(?:\/s)?$/,
  // A duration of several parts.
  /^(?:\d{1,3} ?[wdhms] ?){1,4}\d{0,3}$/i,
  // A host name or an IPv4 address, with a port or a prefix length.
  /^(?:localhost|[a-z\d*_-]{1,24}(?:\.[a-z\d_-]{1,24}){1,7})(?::\d{1,6}|\/\d{1,3})?$/,
  // The same for IPv6.
  /^\[?(?:[\da-f]{0,4}:){2,7}[\da-f]{0,4}\]?(?::\d{1,6}|\/\d{1,3})?$/,
  // A peer id.
  /^12D3KooW\w{0,44}$/,
]

export function isOff(raw: unknown): boolean {
  return raw === false || isWord(raw, 'off')
}

/** Whether the value is that lower-case keyword, in any case. */
export function isWord(raw: unknown, word: string): boolean {
  return typeof raw === 'string' && raw.toLowerCase() === word
}

export const boolean: Kind<boolean> = {
  form: { is: 'boolean' },
  read(raw) {
    if (typeof raw === 'boolean') return raw
    if (/^(true|yes|on|1)$/i.test(String(raw))) return true
    if (/^(false|no|off|0)$/i.test(String(raw))) return false
    throw new Error(`must be true or false, not ${quoted(raw)}`)
  },
  show: (value) => value,
}

export function integer(min: number, max: number): Kind<number> {
  return {
    form: { is: 'integer', min, max },
    read(raw) {
      const value = typeof raw === 'string' && raw.trim() !== '' ? Number(raw) : raw
      if (typeof value === 'number' && Number.isInteger(value) && value >= min && value <= max) return value
      throw new Error(`must be a whole number from ${min} to ${max}, not ${quoted(raw)}`)
    },
    show: (value) => value,
  }
}

/** A port, 0 for any; or `off`. */
export const optionalPort: Kind<number | undefined> = {
  form: { is: 'integer', min: 0, max: PORT_MAX, off: true },
  read(raw, base) {
    if (isOff(raw)) return undefined
    try {
      return integer(0, PORT_MAX).read(raw, base)
    } catch {
      throw new Error(`must be a port from 0 to ${PORT_MAX}, or off, not ${quoted(raw)}`)
    }
  },
  show: (value) => value ?? 'off',
}

export function oneOf<const T extends string>(choices: readonly T[]): Kind<T> {
  return {
    form: { is: 'choice', of: choices },
    read(raw) {
      const choice = choices.find((one) => isWord(raw, one))
      if (choice === undefined) throw new Error(`must be one of ${choices.join(', ')}, not ${quoted(raw)}`)
      return choice
    },
    show: (value) => value,
  }
}

/** `what` ends the sentence "must be ...". */
export function text(pattern: RegExp, what: string): Kind<string> {
  return {
    form: { is: 'text', what, pattern },
    read(raw) {
      if (typeof raw === 'string' && pattern.test(raw)) return raw
      throw new Error(`must be ${what}, not ${quoted(raw)}`)
    },
    show: (value) => value,
  }
}

/** A URL or `user:password`. Once resolved as a path, it would no longer be recognized, and the password would be shown. */
const LOGIN_START = /^[^/]*:/

/** Resolves to an absolute path, expanding `~/`. */
export const path: Kind<string> = {
  form: { is: 'path' },
  read(raw, base) {
    if (typeof raw !== 'string' || raw === '' || raw.includes('\0') || LOGIN_START.test(raw))
      throw new Error(`must be a path, not ${quoted(raw)}`)
    return resolve(base, raw.replace(/^~(?=\/|$)/, homedir()))
  },
  show: (value) => value,
}

/** A path, or `off`. */
export const optionalPath: Kind<string | undefined> = {
  form: { is: 'path', off: true },
  read: (raw, base) => (isOff(raw) ? undefined : path.read(raw, base)),
  show: (value) => value ?? 'off',
}

/** Begins as only a path does, or is a short word or a plain relative path: not a token, a netrc line, JSON, PEM or base64. */
const PLAIN_PATH = /^(?:(?:~|\.{0,2})\/|[\w./-]{1,48}$)/

/** For a file with secrets. People paste its contents instead, which must not be shown as if they were a path. */
export const secretPath: Kind<string | undefined> = {
  ...optionalPath,
  read(raw, base) {
    const file = optionalPath.read(raw, base)
    if (file === undefined || PLAIN_PATH.test(String(raw)) || existsSync(file)) return file
    throw new Error('must be the path of an existing file, not the secret itself')
  },
}

/** Bytes: `20GiB`, `500 MB`, `1073741824`. */
export function size(min: number): Kind<number> {
  return {
    form: { is: 'text', what: 'a size like 20GiB', pattern: new RegExp(`^${SIZE}$`), orNumber: true },
    read: (raw) => quantity(raw, parseSize, { min, show: showSize }),
    show: showSize,
  }
}

/** A size, or a word such as `off`, which is read as undefined. */
export function optionalSize(min: number, word = 'off'): Kind<number | undefined> {
  const anyCase = word.replaceAll(/./g, (letter) => `[${letter}${letter.toUpperCase()}]`)
  const pattern = new RegExp(`^(${anyCase}|${SIZE})$`)
  return {
    form: { is: 'text', what: `a size like 20GiB, or ${word}`, pattern, orNumber: true },
    read: (raw, base) => (isWord(raw === false ? 'off' : raw, word) ? undefined : size(min).read(raw, base)),
    show: (value) => (value === undefined ? word : showSize(value)),
  }
}

/** Bytes a second: `10MiB`, `10 MB/s`, `80 Mbps`; or `off`. */
export function rate(min: number): Kind<number | undefined> {
  const show = (bytes: number) => `${showSize(bytes)}/s`
  return {
    form: { is: 'text', what: 'a rate like 10MiB/s or 80Mbit/s, or off', pattern: RATE_PATTERN, orNumber: true },
    read: (raw) => (isOff(raw) ? undefined : quantity(raw, parseRate, { min, show })),
    show: (value) => (value === undefined ? 'off' : show(value)),
  }
}

type Range = { min: number; max?: number; show: (value: number) => string }

function quantity(raw: unknown, parse: (text: string) => number, { min, max, show }: Range): number {
  try {
    const value = parse(String(raw))
    if (value >= min && value <= (max ?? value)) return value
    throw new Error(max === undefined ? `must be at least ${show(min)}` : `must be from ${show(min)} to ${show(max)}`)
  } catch (cause) {
    throw new Error(`${reasonOf(cause)}, not ${quoted(raw)}`, { cause })
  }
}

/** `127.0.0.1:7478`, or `off`. Loopback only, because these servers trust their clients. */
export function loopback(example: number): Kind<HttpAddress | undefined> {
  return {
    form: { is: 'text', what: `a loopback address like 127.0.0.1:${example}, or off`, pattern: LOOPBACK_PATTERN },
    read: (raw) => readLoopback(raw, example),
    show: (value) => (value ? showHttp(value) : 'off'),
  }
}

function readLoopback(raw: unknown, example: number): HttpAddress | undefined {
  if (isOff(raw)) return undefined
  const [, bracketed, plain, digits] = /^(?:\[([^\]]+)\]|([^:[\]]+)):(\d+)$/.exec(String(raw)) ?? []
  const host = bracketed ?? plain
  const port = Number(digits)
  if (host === undefined || port > PORT_MAX)
    throw new Error(`must be like 127.0.0.1:${example}, or off, not ${quoted(raw)}`)
  if (host !== 'localhost' && host !== '::1' && !/^127\.\d+\.\d+\.\d+$/.test(host))
    throw new Error(
      `must be a loopback address such as 127.0.0.1:${port}: it serves this machine only, not ${quoted(raw)}`,
    )
  return { host, port }
}

export function showHttp({ host, port }: HttpAddress): string {
  return `${isIPv6(host) ? `[${host}]` : host}:${port}`
}

/** Undefined unless `raw` is an HTTP(S) URL without whitespace, which the URL parser would silently strip. */
export function httpUrl(raw: unknown): URL | undefined {
  const text = String(raw)
  return URL_PATTERN.test(text) && URL.canParse(text) ? new URL(text) : undefined
}

/** A duration like `90s`, `1h30m` or `7 days`, in milliseconds. */
export function duration(minMs: number, maxMs: number): Kind<number> {
  return {
    form: { is: 'text', what: 'a duration like 90s, 1h30m or 7d', pattern: DURATION_PATTERN },
    read: (raw) => quantity(raw, parseDuration, { min: minMs, max: maxMs, show: showDuration }),
    show: showDuration,
  }
}

function showDuration(ms: number): string {
  for (const [unit, unitMs] of DURATION_MS) if (ms >= unitMs && ms % unitMs === 0) return `${ms / unitMs}${unit}`
  return `${ms / 1_000}s`
}

/** A TOML array, or a string of values separated by commas or spaces. */
export function list(kind: Kind<string>): Kind<string[]> {
  return {
    form: { is: 'list', of: kind.form },
    read(raw, base) {
      const isTable = (one: unknown) => typeof one === 'object' && !Array.isArray(one) && !(one instanceof Date)
      if ([raw].flat().some(isTable)) throw new Error('must be a list like ["a", "b"], without tables')
      const values = Array.isArray(raw) ? raw : String(raw).split(/[\s,]+/)
      const read = (one: unknown, index: number) => {
        try {
          return one === '' ? [] : kind.read(one, base)
        } catch (error) {
          // The message may hide the value.
          if (error instanceof Error && values.length > 1) error.message += ` (entry ${index + 1})`
          throw error
        }
      }
      return [...new Set(values.flatMap(read))]
    },
    show: (value) => value,
  }
}

/** A refused value, for an error message. It may be a secret in the wrong place, so only parts of a harmless shape are shown. */
export function quoted(raw: unknown): string {
  if (typeof raw === 'string') return JSON.stringify(harmlessPartOf(raw))
  if (Array.isArray(raw)) return 'a list'
  if (raw instanceof Date) return 'a date'
  return typeof raw === 'object' ? 'a table' : String(raw as number | boolean)
}

export function isHarmless(text: string): boolean {
  return HARMLESS_SHAPES.some((shape) => shape.test(text))
}

/** Of a URL, which may lack its scheme, at most the origin stays. */
function harmlessPartOf(text: string): string {
  const shown = (part: string) => (isHarmless(part) ? part : '…')
  if (isHarmless(text)) return text
  const [, scheme = '', host = '', next] = /^([a-z\d+]{1,12}:\/\/)?([^/?&#]*)(.)?/.exec(text) ?? []
  // A password may contain any separator, and a path may contain an @.
  if (text.includes('@')) return `${scheme}…@…`
  const isMultiaddr = /^\/?(?:ip|dns|p2p)\w{0,4}\//.test(text) && !text.includes('://')
  if (isMultiaddr) return text.split('/').map(shown).join('/')
  // Base64 has slashes too.
  if (!isHarmless(host) || (scheme === '' && !/[.:]/.test(host))) return `${scheme}…`
  return scheme + host + (next === undefined ? '' : `${next}…`)
}

/** An unknown key of a URL's query, for an error message. Unless it is a short word, it may be a token. */
export function quotedOption(key: string): string {
  return quoted(/^[a-z_-]{1,15}$/.test(key) ? key : '…')
}

/** Exact, so that it can be read again. */
function showSize(bytes: number): string {
  const power = SIZE_UNITS.findLastIndex((_, at) => at === 0 || (bytes > 0 && bytes % 1_024 ** at === 0))
  return `${bytes / 1_024 ** power}${SIZE_UNITS[power]}`
}

/** The keys of all features, by name. */
export type Keys = ReadonlyMap<string, Key>
