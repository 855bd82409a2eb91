/**
 * Finds the changes to the policy that were made on this node and undone by a policy from elsewhere. The newest policy replaces all others, and
 * does not say which its author had seen: a new field would make older agents reject it. So this compares contents, and only the user can
 * tell an accident from a decision.
 */
import {
  type Grant,
  grantsOf,
  type Rule,
  rulesOf,
  ruleText,
  VERBS_PER_GRANT_MAX,
} from '../../../../protocols/membership/policy.ts'

export type PolicyChange = {
  readonly before: readonly Grant[]
  readonly after: readonly Grant[]
  /** It was made elsewhere, and only accepted here. That ends this node's claim to those rules, but does not adopt the change. */
  readonly isAccepted?: boolean
}
/** Rules of one verb each: those added here that are `missing`, and those removed here that are `back`. */
export type Lost = { readonly missing: readonly Rule[]; readonly back: readonly Rule[] }

/** `changes` are in the order in which they were made. Undefined if all of them still apply. */
export function lostIn(current: readonly Grant[], changes: readonly PolicyChange[]): Lost | undefined {
  const wanted = new Map<string, { entry: Rule; isWanted: boolean }>()
  for (const change of changes) {
    const [before, after] = [entriesOf(change.before), entriesOf(change.after)]
    for (const [text, entry] of [...before, ...after]) {
      if (before.has(text) === after.has(text)) continue
      if (change.isAccepted) wanted.delete(text)
      else wanted.set(text, { entry, isWanted: after.has(text) })
    }
  }
  const present = entriesOf(current)
  const lost = [...wanted].flatMap(([text, one]) => (present.has(text) === one.isWanted ? [] : one))
  if (lost.length === 0) return undefined
  return {
    missing: lost.flatMap(({ entry, isWanted }) => (isWanted ? entry : [])),
    back: lost.flatMap(({ entry, isWanted }) => (isWanted ? [] : entry)),
  }
}

/** The grants and denials of `before` that `after` lacks, one line for each pair of selectors. */
export function droppedBy(before: readonly Grant[], after: readonly Grant[]): string[] {
  return byPair(lostIn(after, [{ before: [], after: before }])?.missing ?? []).map(ruleText)
}

/** The current grants with the lost changes made again. */
export function redone(current: readonly Grant[], { missing, back }: Lost): Grant[] {
  const unwanted = new Set(back.map(ruleText))
  const kept = rulesOf(current).map((rule) => joined(split(rule).filter((one) => !unwanted.has(ruleText(one)))))
  return grantsOf([...kept.flat(), ...byPair(missing)])
}

function byPair(entries: readonly Rule[]): Rule[] {
  return [...Map.groupBy(entries, ({ from, to }) => `${from} ${to}`).values()].flatMap(joined)
}

function entriesOf(grants: readonly Grant[]): Map<string, Rule> {
  return new Map(
    rulesOf(grants)
      .flatMap(split)
      .map((one) => [ruleText(one), one]),
  )
}

function split({ from, to, allow, deny }: Rule): Rule[] {
  return [
    ...allow.map((verb) => ({ from, to, allow: [verb], deny: [] })),
    ...deny.map((verb) => ({ from, to, allow: [], deny: [verb] })),
  ]
}

/** Joins entries that have the same selectors into as few rules as possible. */
function joined(entries: readonly Rule[]): Rule[] {
  return entries.flatMap((first, at) => {
    if (at % VERBS_PER_GRANT_MAX !== 0) return []
    const some = entries.slice(at, at + VERBS_PER_GRANT_MAX)
    return { ...first, allow: some.flatMap(({ allow }) => allow), deny: some.flatMap(({ deny }) => deny) }
  })
}
