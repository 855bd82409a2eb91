/**
 * The parsers of sizes, rates and durations, for the configuration, flags and compose files. Each reads all of its text or throws a plain Error,
 * whose message begins with "must" and never repeats the text, which could be a misplaced secret.
 *
 * The libraries for this guess: parse-duration reads `1,5h` as 15 hours and skips unknown words, and xbytes reads `10gb` as bits.
 */

/** A comma before one or two digits is a decimal comma. Before three, it may also separate thousands. */
const NUMBER = String.raw`(\d+,\d\d?(?!\d)|\d+(?:\.\d*)?|\.\d+)`
const AMOUNT = new RegExp(String.raw`^${NUMBER}\s*([a-z]*)$`, 'i')
const DURATION_PART = new RegExp(String.raw`${NUMBER}\s*([a-zµμ]*)(?:,?\s*(?:and\s+)?(?=[\d.])|$)`, 'giy')
/** Longer than any real value. It bounds the patterns' work. */
const LENGTH_MAX = 100

/** The groups are a decimal prefix in words, or a binary one, or a prefix letter and its `i`; and then what is counted. */
const UNIT = /^(?:(kilo|mega|giga|tera|peta)|(kibi|mebi|gibi|tebi|pebi)|([kmgtp])(i)?)?(b|bytes?|bits?)?$/i
const PREFIXES = 'kmgtp'
/** Whoever writes a smaller number without a unit is thinking of megabytes or gigabytes. */
const BARE_BYTES_MIN = { size: 2 ** 20, rate: 2 ** 16 }

const DURATION_UNITS: readonly (readonly [RegExp, number])[] = [
  [/^ns$/, 1e-6],
  [/^[uµμ]s$/, 1e-3],
  [/^(ms|msecs?|milliseconds?)$/, 1],
  [/^(s|secs?|seconds?)$/, 1_000],
  [/^(m|mins?|minutes?)$/, 60_000],
  [/^(h|hrs?|hours?)$/, 3_600_000],
  [/^(d|days?)$/, 86_400_000],
  [/^(w|wks?|weeks?)$/, 604_800_000],
]

type SizeRules = {
  /** `1GB` is 1,024 MiB, as in Docker. */
  isBinary?: boolean
  /** Any number without a unit is bytes, as in a compose file. */
  allowsBare?: boolean
}

/** In bytes: `10GiB`, `10Gi` and `10G` are powers of 1,024, and `10GB` of 1,000. */
export function parseSize(text: string, { isBinary = false, allowsBare = false }: SizeRules = {}): number {
  const expected = 'a size like 20GiB'
  const { number, unit, scale, counted } = amountIn(text, expected, isBinary)
  if (/^bit/i.test(counted)) throw new Error(`must be ${expected}, in bytes`)
  if (unit === '' && !allowsBare) refuseSmall(number, BARE_BYTES_MIN.size, `${number}MiB or ${number}GiB`)
  // Docker drops a fraction of a byte. Elsewhere, that would turn 4.1MB into 4,099,999 bytes.
  return whole(isBinary ? Math.floor(number * scale) : number * scale)
}

/** In bytes a second: a size with or without `/s`, or bits, as in `10Mbit/s`, `10 Mbps` and `10Mb/s`. */
export function parseRate(text: string): number {
  const [suffix = ''] = /(?:\/\s?s(?:ec(?:ond)?)?|(?<=b)ps)$/i.exec(text.trim()) ?? []
  const amount = text.trim().slice(0, text.trim().length - suffix.length)
  const { number, unit, scale, counted } = amountIn(amount, 'a rate like 10MiB/s or 80Mbit/s', false)
  if (unit === '') refuseSmall(number, BARE_BYTES_MIN.rate, `${number}MB/s or ${number}Mbit/s`)
  // The case of the b tells bits from bytes only if the writer minds case. Nobody means mebibits by `mib`.
  const isLetter = /^[kmgtp]?b$/i.test(unit)
  if (isLetter && (/^[kmgtp]?b$/.test(unit) ? suffix !== 'ps' : suffix === 'PS'))
    throw new Error(`must say whether it is in bytes or bits, like ${number}MB/s or ${number}Mbit/s`)
  const isBits = /^bit/i.test(counted) || (isLetter && counted === 'b')
  return whole((number * scale) / (isBits ? 8 : 1))
}

/** In milliseconds: `90s`, `1h30m`, `1.5h`, `7 days`, `1 hour and 30 minutes`. Only `0` needs no unit. */
export function parseDuration(text: string): number {
  const trimmed = text.trim()
  if (trimmed === '0') return 0
  const expected = 'a duration like 90s, 1h30m or 7d'
  const parts = trimmed.length > LENGTH_MAX ? [] : [...trimmed.matchAll(DURATION_PART)]
  refuseThousands(trimmed)
  if (trimmed === '' || parts.map(([part]) => part).join('') !== trimmed) throw new Error(`must be ${expected}`)
  let ms = 0
  for (const [at, [, digits = '', unit = '']] of parts.entries()) {
    if (unit === '') throw new Error('must have a unit after each number, like 90s, 1h30m or 7d')
    if (unit === 'M' && !/^h/i.test(parts[at - 1]?.[2] ?? ''))
      throw new Error('must have m for minutes, or days for months (M could mean either)')
    if (/^(mos?|months?|y|yrs?|years?)$/i.test(unit))
      throw new Error('must be in days or weeks (months and years vary in length)')
    const [, unitMs] = DURATION_UNITS.find(([names]) => names.test(unit.toLowerCase())) ?? []
    if (unitMs === undefined) throw new Error(`must be ${expected}`)
    ms += numberIn(digits) * unitMs
  }
  return whole(ms)
}

/** `scale` is the value of the unit's prefix, and `counted` the rest of the unit. */
function amountIn(text: string, expected: string, isBinary: boolean) {
  refuseThousands(text)
  const [, digits, unit = ''] = (text.length <= LENGTH_MAX && AMOUNT.exec(text.trim())) || []
  const [isUnit, decimal, binary, letter, i, counted = ''] = UNIT.exec(unit) ?? []
  if (digits === undefined || isUnit === undefined) throw new Error(`must be ${expected}`)
  const prefix = (decimal ?? binary ?? letter)?.charAt(0).toLowerCase()
  const base = isBinary || binary || i || (letter && counted === '') ? 1_024 : 1_000
  const scale = prefix === undefined ? 1 : base ** (PREFIXES.indexOf(prefix) + 1)
  return { number: numberIn(digits), unit, scale, counted }
}

function numberIn(digits: string): number {
  return Number(digits.replace(',', '.'))
}

function refuseThousands(text: string): void {
  if (/\d,\d{3}/.test(text))
    throw new Error('must be written like 1500 or 1.5 (a comma before three digits could mean either)')
}

function refuseSmall(number: number, min: number, examples: string): void {
  if (number > 0 && number < min) throw new Error(`must have a unit, like ${examples}`)
}

function whole(value: number): number {
  if (!Number.isSafeInteger(Math.round(value))) throw new Error('must be smaller')
  return Math.round(value)
}
