/**
 * Merges the statements about a key's labels, one label at a time. See spec.md, "Labels".
 *
 * A statement says nothing about a label that it does not name, so neither it nor any certificate can undo a removal in passing.
 */
import { LABELS_MAX } from './words.ts'

export type Labels = Readonly<Record<string, string>>
/** For each label that is named, the only value that it may have, or null for none. */
export type LabelChanges = Readonly<Record<string, string | null>>

/** Labels in one statement's `ends`: enough for all that an issuer can know of one member. */
export const ENDS_MAX = 128
/** A delegate's statement has room for this many of the longest labels. */
export const DELEGATE_ENDS_MAX = 4

/** With more delegations behind a key's labels, their ends are rounded down: see `labelPeriod`. */
const EXACT_ENDS_MAX = 16
const ROUNDED_END_MS = 60_000

/** Labels that are merged as at `judgedAt` hold from now until `until`. */
export type Period = { readonly judgedAt: number; readonly until: number }

/** A statement that is not void. Without `ends`, it ends every label that it does not list. */
type LabelStatement = {
  readonly labels: Labels
  readonly ends: LabelChanges | undefined
  /** Whether its issuer can still give labels. It ends them regardless. */
  readonly isGranting: boolean
  /** Its issuer is limited to some names, which only a certificate shows. So a value that it gives counts only if the certificate has it too. */
  readonly needsCertificate?: boolean
}

/** Takes a key's statements, newest first. Returns the function from the labels in a certificate to those that count, of which there are at most `countMax`. */
export function mergeLabels(statements: readonly LabelStatement[]): (certified: Labels, countMax?: number) => Labels {
  const named = new Set(statements.flatMap((one) => namedIn(one) ?? []))
  /** Labels that no older statement or certificate can change. */
  const settled = new Map<string, string | null>()
  /** Labels that can have only this value, if something older gives it. */
  const open = new Map<string, string>()
  const unproven = new Set<string>()
  let areOthersEnded = false
  const fits = (label: string, value: string) => (open.has(label) ? open.get(label) === value : !areOthersEnded)
  /** Ends the open labels except these, which it returns. One object of them all would take quadratic time: see numeric-keys.ts. */
  const endOpen = (except: Labels): LabelChanges => {
    for (const label of open.keys().filter((one) => !Object.hasOwn(except, one))) {
      settled.set(label, null)
      open.delete(label)
    }
    return Object.fromEntries(open)
  }
  for (const { labels, ends, isGranting, needsCertificate } of statements) {
    const ended = ends ?? endOpen(labels)
    for (const [label, value] of Object.entries({ ...ended, ...labels })) {
      if (settled.has(label)) continue
      // A statement of all labels may just repeat this one, unaware that it was removed.
      const isGiven = isGranting && Object.hasOwn(labels, label) && (ends !== undefined || !named.has(label))
      if (value === null || !fits(label, value)) settled.set(label, null)
      else (isGiven ? settled : open).set(label, value)
      if (settled.has(label)) open.delete(label)
      if (isGiven && needsCertificate) unproven.add(label)
    }
    areOthersEnded ||= ends === undefined
  }
  const given = [...settled].filter((pair): pair is [string, string] => pair[1] !== null).slice(0, LABELS_MAX)
  return (certified, countMax = LABELS_MAX) => {
    const left = Object.entries(certified).filter(([label, value]) => !settled.has(label) && fits(label, value))
    const proven = given.filter(([label, value]) => !unproven.has(label) || certified[label] === value)
    return Object.fromEntries([...proven, ...left].slice(0, countMax).sort(([a], [b]) => (a < b ? -1 : 1)))
  }
}

/**
 * `ends` are those of the delegations behind a key's statements. The root could space thousands so closely that every read would need a new merge,
 * so labels then end up to a minute early, and never late.
 */
export function labelPeriod(ends: readonly number[], now: number): Period {
  const stepMs = new Set(ends).size > EXACT_ENDS_MAX ? ROUNDED_END_MS : 1
  const rounded = (ms: number) => Math.floor(ms / stepMs) * stepMs
  const later = ends.map(rounded).filter((end) => end > now)
  const until = later.reduce((first, end) => Math.min(first, end), Number.POSITIVE_INFINITY)
  return { judgedAt: rounded(now) + stepMs - 1, until }
}

/** The labels that a statement is about; undefined if it is about all. */
export function namedIn(statement: {
  labels?: Labels | undefined
  ends?: LabelChanges | undefined
}): string[] | undefined {
  return statement.ends && Object.keys({ ...statement.ends, ...statement.labels })
}

/** The labels to which the changes give a value. */
export function assignedBy(changes: LabelChanges): Labels {
  return Object.fromEntries(Object.entries(changes).filter((pair): pair is [string, string] => pair[1] !== null))
}
