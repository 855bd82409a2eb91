/** Chooses member names: turns host names into DNS labels, fills in patterns, and resolves collisions with the key's hash. */
import { createHash } from 'node:crypto'
import { base32 } from 'multiformats/bases/base32'
import { fitsName } from '../../../../protocols/membership/statement.ts'
import {
  isGoodName,
  LABEL_KEY_PATTERN,
  LABEL_VALUE_PATTERN,
  LABELS_MAX,
} from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { resemblesId } from './resembles-id.ts'

/** For members that request no valid name. */
const DEFAULT_PATTERN = 'node-*'
/** The fallback if those names are reserved too. */
const LAST_PATTERN = '*'
/** The limit for a DNS label. */
const NAME_LENGTH_MAX = 63
/** Five characters distinguish 33 million keys; the longer hashes handle deliberate collisions. */
const HASH_LENGTHS = [5, 10, 20, 40]
/** Host names have at most 253 characters; longer input is truncated. */
const WISH_LENGTH_MAX = 256

export type NameWish = {
  /** The member's raw key. */
  readonly key: Uint8Array
  /** The requested name, not yet validated. */
  readonly wished?: string | undefined
  /** From the invitation: a name, or a pattern with one `*`. */
  readonly pattern?: string | undefined
  /** Patterns for the names this issuer may assign; unrestricted if omitted. */
  readonly allowed?: readonly string[] | undefined
  /** Whether another key has the name. */
  readonly isTaken: (name: string) => boolean
  /** Whether the name is reserved for invitations that specify it. */
  readonly isKept?: (name: string) => boolean
  /** Whether only a replaced policy, or a revoked delegate's, selects the name. It is given only if no other is left, and never at the member's request. */
  readonly wasSelected?: (name: string) => boolean
}

/**
 * Uses the requested name if it is free, not reserved, and fits the invitation. Falls back to the invitation's name or pattern if it has one,
 * and otherwise to a name that the issuer may assign.
 *
 * @throws {AgentError} `not-allowed` when the issuer may give none of them
 */
export function memberNameFor({ key, wished, pattern, allowed, isTaken, isKept, wasSelected }: NameWish): string {
  const isGivable = (name: string) =>
    isGoodName(name) &&
    (allowed?.some((one) => fitsName(one, name)) ?? true) &&
    !isTaken(name) &&
    (name === pattern || isKept?.(name) !== true)
  const label = wished && toMemberName(wished)
  const asked = label && !resemblesId(label) ? label : undefined
  if (asked && fitsName(pattern ?? '*', asked) && isGivable(asked) && !isKept?.(asked) && !wasSelected?.(asked))
    return asked
  const givable = (wishes: readonly string[]) =>
    wishes
      .values()
      // The member chooses its key, and so the hash.
      .flatMap((wish) => candidates(wish, hashOf(key)).filter((name) => resemblesId(wish) || !resemblesId(name)))
      .filter(isGivable)
  const unchosen = pattern === undefined ? [...(allowed ?? []), DEFAULT_PATTERN, LAST_PATTERN] : [pattern]
  const wishes = pattern === undefined && asked ? [asked, ...unchosen] : unchosen
  // A hostile policy can select every name, and stays in the history after it is replaced.
  const name = givable(wishes).find((one) => one === pattern || !wasSelected?.(one)) ?? givable(unchosen).next().value
  if (name !== undefined) return name
  throw new AgentError(
    'not-allowed',
    `this node is not allowed to assign a name like ${pattern ?? wished ?? DEFAULT_PATTERN}`,
    {
      next:
        allowed === undefined
          ? 'That name is taken, or a policy selects it. Give the machine another: `agent invite --name NAME`.'
          : `It may assign ${allowed.join(', ')}: \`agent invite --name '${allowed[0]}'\`.`,
    },
  )
}

/** `laptop` for `laptop-zslb3`, if the suffix is the one that this key gets. */
export function withoutSuffix(name: string, key: Uint8Array): string | undefined {
  const [, base, suffix] = /^(.+)-([a-z2-7]{5,})$/.exec(name) ?? []
  return suffix !== undefined && hashOf(key).includes(suffix) ? base : undefined
}

/** Derives a member name from a host name or other text; undefined if nothing valid remains. */
export function toMemberName(text: string): string | undefined {
  const [host = ''] = text.slice(0, WISH_LENGTH_MAX).toLowerCase().split('.')
  const label = host
    .replaceAll(/[^a-z0-9-]+/g, '-')
    .slice(0, NAME_LENGTH_MAX)
    .replaceAll(/^-+|-+$/g, '')
  return isGoodName(label) ? label : undefined
}

/** @throws {AgentError} `usage` if the labels are invalid */
export function checkLabels(labels: Readonly<Record<string, string>>): void {
  const entries = Object.entries(labels)
  if (entries.length > LABELS_MAX) throw new AgentError('usage', `a member can have at most ${LABELS_MAX} labels`)
  for (const [key, value] of entries) {
    const isKey = LABEL_KEY_PATTERN.test(key)
    if (isKey && LABEL_VALUE_PATTERN.test(value)) continue
    const what = isKey
      ? `"${value.slice(0, 80)}" is not a valid label value`
      : `"${key.slice(0, 80)}" is not a valid label name`
    throw new AgentError('usage', what, {
      next: 'A label is KEY=VALUE, using letters, digits, dots and hyphens. Keys are lower-case with up to 32 characters; values have up to 63.',
    })
  }
}

/**
 * Yields a pattern filled with part of the hash, or a name first as is and then with that appended: its start at growing lengths, then later
 * parts, in case the start spells a reserved name.
 */
function* candidates(wish: string, hash: string): Generator<string> {
  const [before = '', after] = wish.split('*')
  if (after === undefined) yield before
  const later = hash.match(/.{5}/g)?.slice(1) ?? []
  for (const part of [...HASH_LENGTHS.map((length) => hash.slice(0, length)), ...later]) {
    const room = NAME_LENGTH_MAX - part.length
    if (after !== undefined) yield `${before.slice(0, Math.max(0, room - after.length))}${part}${after.slice(0, room)}`
    else yield `${before.slice(0, room - 1)}-${part}`
  }
}

/** Lower-case base32. */
function hashOf(key: Uint8Array): string {
  return base32.baseEncode(createHash('sha256').update(key).digest())
}
