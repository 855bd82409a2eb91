/**
 * What a certificate says about who chose its name. Older nodes would reject a new field, so this is encoded in the few milliseconds by which
 * `notBefore` follows `issued`. See spec.md, "Origin of a name".
 */
import type { Chain } from './certificate.ts'
import { fitsName } from './statement.ts'

/** A name has fewer characters than this, and so has each part of a pattern. */
const RADIX = 64
const DELAY_MS_MAX = 2 * RADIX * RADIX + 1

type Marked = { readonly name: string; readonly issued: number; readonly notBefore: number }

export type NameOrigin = {
  /** The root key assigned the name itself, although the certificate depends on a delegate. */
  readonly isByRoot: boolean
  /** The invitation's name or pattern, or `*` if it had none. Undefined if a user assigned the name in another way. */
  readonly invitedAs: string | undefined
}

/** How many milliseconds `notBefore` must follow `issued`. */
export function delayFor(name: string, { isByRoot, invitedAs = name }: NameOrigin): number {
  if (invitedAs === name) return Number(isByRoot)
  // A name that was taken gets a suffix from the member's key, which the member can choose too.
  const pattern = [invitedAs, `${invitedAs}-*`].find((one) => fitsName(one, name)) ?? '*'
  const [before = '', after = ''] = pattern.split('*')
  return 2 * (1 + before.length + RADIX * after.length) + Number(isByRoot)
}

/** The name with `*` in place of the part that its bearer chose; undefined if it chose none of it. */
export function invitedAs(certificate: Marked): string | undefined {
  const { name } = certificate
  const code = (delayOf(certificate) >> 1) - 1
  if (code < 0) return undefined
  const [before, after] = [code % RADIX, Math.floor(code / RADIX)]
  return before + after > name.length ? '*' : `${name.slice(0, before)}*${name.slice(name.length - after)}`
}

/** Whether the root key assigned this name, rather than copying it from a delegate. The membership and labels may still depend on one. */
export function isNamedByRoot(name: string, { delegation, statement }: Chain): boolean {
  // A member can use certificates with different names, and each vouches only for its own.
  if (statement.name !== name || delegation !== undefined) return false
  return statement.renews === undefined || delayOf(statement) % 2 === 1
}

/** A longer delay is only a start date. */
function delayOf({ issued, notBefore }: Marked): number {
  return notBefore - issued > DELAY_MS_MAX ? 0 : notBefore - issued
}
