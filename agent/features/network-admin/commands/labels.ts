/** Parses labels and member names (`zone=a`, `ci-*`) on the client, so that errors can quote the user's input. */
import {
  LABEL_KEY_PATTERN,
  LABEL_VALUE_PATTERN,
  LABELS_MAX,
  NAME_GLOB_PATTERN,
  NAME_PATTERN,
} from '../../../../protocols/membership/words.ts'
import { AgentError } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'

/** For commander: gathers a repeatable option. */
export function collect(value: string, before: string[] | undefined): string[] {
  return [...(before ?? []), value]
}

/** For a flag that takes a comma-separated list: repeating it adds to the list. */
export function withCommas(value: string, before: string | undefined): string {
  return before === undefined ? value : `${before},${value}`
}

/** @throws {AgentError} `usage` */
export function readLabels(words: readonly string[]): Record<string, string> {
  const labels: Record<string, string> = {}
  for (const word of words) {
    const [key, value] = labelIn(word)
    if (Object.hasOwn(labels, key)) throw new AgentError('usage', `the label ${key} is given twice`)
    if (!LABEL_VALUE_PATTERN.test(value)) throw badValue(word)
    labels[key] = value
  }
  return checkedCount(labels)
}

/** The labels a delegate may assign: keys can repeat, and `*` means any value. @throws {AgentError} `usage` */
export function readLabelLists(words: readonly string[]): Record<string, string[]> {
  const lists: Record<string, string[]> = {}
  for (const word of words) {
    const [key, value] = labelIn(word)
    if (value !== '*' && !LABEL_VALUE_PATTERN.test(value)) throw badValue(word)
    lists[key] = [...(Object.hasOwn(lists, key) ? (lists[key] ?? []) : []), value]
  }
  return checkedCount(lists)
}

/** @throws {AgentError} `usage` */
export function readLabelKey(key: string): string {
  if (LABEL_KEY_PATTERN.test(key)) return key
  throw new AgentError('usage', `${JSON.stringify(key)} is not a valid label key`, {
    next: key.includes('=')
      ? 'Give only the key, without = and its value.'
      : 'A label key has at most 32 characters: a-z, 0-9, . and -.',
  })
}

/** The name of a network or a member. @throws {AgentError} `usage` */
export function readName(name: string, what: string): string {
  if (NAME_PATTERN.test(name)) return name
  throw badName(
    name,
    what,
    'A name has at most 63 characters (a-z, 0-9 and -), and begins and ends with a letter or digit.',
  )
}

/** A name, or a pattern of names. @throws {AgentError} `usage` */
export function readNamePattern(name: string, what: string): string {
  if (name.includes('*') ? NAME_GLOB_PATTERN.test(name) : NAME_PATTERN.test(name)) return name
  throw badName(name, what, 'Use at most 63 characters (a-z, 0-9 and -), with at most one * as a wildcard.')
}

/** `zone=a, role=db`, or `none` if there are no labels. */
export function labelsText(labels: Readonly<Record<string, string>>, none = ''): string {
  const all = Object.entries(labels).map(([key, value]) => `${key}=${value}`)
  return all.length === 0 ? none : printable(all.join(', '))
}

function labelIn(word: string): [key: string, value: string] {
  const at = word.indexOf('=')
  if (at < 0)
    throw new AgentError('usage', `${JSON.stringify(word)} is not a label`, { next: 'Write it as KEY=VALUE.' })
  return [readLabelKey(word.slice(0, at)), word.slice(at + 1)]
}

function checkedCount<T extends object>(labels: T): T {
  if (Object.keys(labels).length > LABELS_MAX) throw new AgentError('usage', `more than ${LABELS_MAX} labels`)
  return labels
}

function badValue(word: string): AgentError {
  return new AgentError('usage', `${JSON.stringify(word)}: invalid label value`, {
    next: 'A value has at most 63 characters (letters, digits and ._-), and begins with a letter or digit.',
  })
}

function badName(name: string, what: string, next: string): AgentError {
  return new AgentError('usage', `${what} cannot be ${JSON.stringify(name)}`, { next })
}
