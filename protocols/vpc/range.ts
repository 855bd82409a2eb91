/** The IPv4 range of a VPC, written as in `10.7.0.0/24`. */

/** A longer prefix leaves room for fewer than a dozen containers. */
const PREFIX = { min: 16, max: 27 }
/** RFC 1918. Any other range would hide a part of the internet from the containers. */
const PRIVATE: readonly Range[] = [
  { first: 0x0a00_0000, prefix: 8 },
  { first: 0xac10_0000, prefix: 12 },
  { first: 0xc0a8_0000, prefix: 16 },
]

/** Addresses are unsigned numbers. */
export type Range = { first: number; prefix: number }

/** The range that contains an address with a prefix. Undefined for other text. */
export function rangeIn(text: string): Range | undefined {
  const [, ...parts] = /^(\d{1,3})\.(\d{1,3})\.(\d{1,3})\.(\d{1,3})\/(\d{1,2})$/.exec(text) ?? []
  const prefix = Number(parts.pop())
  if (!(prefix <= 32) || parts.some((part) => Number(part) > 255)) return undefined
  const address = parts.reduce((sum, part) => sum * 256 + Number(part), 0)
  return { first: address - (address % sizeOf({ prefix })), prefix }
}

/** Why a VPC cannot have this range; undefined if it can. */
export function rangeFault(text: string): string | undefined {
  const range = rangeIn(text)
  if (range === undefined) return 'must be a range like 10.7.0.0/24'
  if (range.prefix < PREFIX.min || range.prefix > PREFIX.max)
    return `must have a prefix from /${PREFIX.min} to /${PREFIX.max}`
  if (!PRIVATE.some((one) => overlaps(one, range))) return 'must lie in 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16'
  return rangeText(range) === text ? undefined : `must be written ${rangeText(range)}`
}

export function rangeText({ first, prefix }: Range): string {
  return `${addressText(first)}/${prefix}`
}

export function addressText(address: number): string {
  return [24, 16, 8, 0].map((shift) => (address >>> shift) & 255).join('.')
}

export function sizeOf({ prefix }: Pick<Range, 'prefix'>): number {
  return 2 ** (32 - prefix)
}

export function overlaps(a: Range, b: Range): boolean {
  return a.first < b.first + sizeOf(b) && b.first < a.first + sizeOf(a)
}
