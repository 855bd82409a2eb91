/** What a policy change means for the known members: who gains and loses what, and which of its words look like mistakes. */
import {
  covers,
  decide,
  type Grant,
  namesIn,
  overlaps,
  type Rule,
  rulesOf,
  ruleText,
  type Subject,
  selects,
  skipsChosen,
  spellsOut,
} from '../../../protocols/membership/policy.ts'
import { portVerbOf, samplesOf } from '../../../protocols/vpn/ports.ts'
import { intended } from '../../tools/config/nearest.ts'
import type { MemberView } from './schemas.ts'

/** Members named in one line. */
const NAMED_MAX = 5
/** For one preview. A revocation waits for it, and the delegate may have written the policy and invented the members. */
const PREVIEW_MS_MAX = 2_000
/** Stands in for `*` in a verb, since only a definite service, repository or subnet can be decided. A delegate must not guess it, and write a rule for it. */
const ANY_OTHER = {
  name: `any-${crypto.randomUUID().slice(0, 8)}`,
  subnet: `${[10, ...crypto.getRandomValues(new Uint8Array(3))].join('.')}/32`,
}

/** As in the list of members: `name` is what to show, but selectors match the name in the certificate. */
export type Listed = Subject & {
  readonly contestedName?: string
  /** What it is under each certificate before the change, if that differs. Empty if it is no member then. */
  readonly before?: readonly Subject[]
  readonly variants?: readonly Variant[]
}
/** What another of a member's certificates says. */
export type Variant = NonNullable<MemberView['variants']>[number]

type When = 'before' | 'after'

export type ChangedRules = { added: string[]; removed: string[] }

/** Compares grants by content, ignoring their order. One line per rule. */
export function changedRules(before: readonly Grant[], after: readonly Grant[]): ChangedRules {
  const [old, now] = [new Set(rulesOf(before).map(ruleText)), new Set(rulesOf(after).map(ruleText))]
  return { added: [...now].filter((line) => !old.has(line)), removed: [...old].filter((line) => !now.has(line)) }
}

/** Sentences such as `laptop, pi lose content:fetch on nas`, losses first. */
export function effectsOf(before: Grant[], after: Grant[], members: readonly Listed[]): string[] {
  const [deadline, late] = [performance.now() + PREVIEW_MS_MAX, new Error('the preview takes too long')]
  try {
    return listEffects(before, after, members, (result) => {
      if (performance.now() > deadline) throw late
      return result
    })
  } catch (error) {
    if (error !== late) throw error
    return ['This policy is too large to list who gains and loses what; check with `agent policy explain`.']
  }
}

/** The result of each step goes through `inTime`, which throws to end the work. */
function listEffects(
  before: Grant[],
  after: Grant[],
  members: readonly Listed[],
  inTime: <T>(result: T) => T,
): string[] {
  const rules = [...rulesOf(before), ...rulesOf(after)]
  const verbs = verbsIn(rules)
  const selectors = selectorsIn(rules)
  // Members that the same selectors match fare alike, which keeps a large fleet cheap.
  const groups = [
    ...Map.groupBy(members, (member) =>
      inTime(
        JSON.stringify(
          [member.before ?? null, subjectsOf(member)].map((all) =>
            all?.map((as) => selectors.filter((one) => selects(one, as))),
          ),
        ),
      ),
    ).values(),
  ]
  const samples = samplesByVerb(verbs, inTime)
  const subjects = (when: When, [member]: Listed[]) =>
    member ? (when === 'before' && member.before) || subjectsOf(member) : []
  const may = (when: When, from: Listed[], to: Listed[], sample: string, judge = isAllowed) => {
    // A member that returns is no news to those who may use it.
    const targets = subjects(to[0]?.before?.length === 0 ? 'after' : when, to)
    return subjects(when, from).some((one) =>
      targets.some((other) => judge({ before, after }[when], one, other, sample)),
    )
  }
  const sentences = (word: string, allowing: When, refusing: When) => {
    const affected = new Map<string, Subject[]>()
    for (const from of groups) {
      const changes = [...samples].flatMap(([verb, all]) => {
        const {
          whole = [],
          part = [],
          reserved = [],
        } = Object.groupBy(groups, (to) => {
          const differs = (one: string, judge = isAllowed) =>
            inTime(may(allowing, from, to, one, judge) && !may(refusing, from, to, one, judge))
          const { length } = all.filter((one) => differs(one))
          if (length === 0) return /^service:offer [^*]/.test(verb) && differs(verb, spellsOut) ? 'reserved' : 'none'
          return length === all.length ? 'whole' : 'part'
        })
        return [
          { verb, to: whole.flat() },
          { verb: `part of ${verb}`, to: part.flat() },
          { verb: `${verb} (if that name is reserved)`, to: reserved.flat() },
        ].filter(({ to }) => to.length > 0)
      })
      for (const [where, same] of Map.groupBy(changes, ({ to }) =>
        to.length === members.length ? '' : ` on ${inTime(namesText(to))}`,
      )) {
        const what = same.map(({ verb }) => verb).join(', ') + where
        affected.set(what, [...(affected.get(what) ?? []), ...from])
      }
    }
    return [...affected].map(([what, who]) => `${namesText(who)} ${word}${who.length === 1 ? 's' : ''} ${what}`)
  }
  return [...sentences('lose', 'before', 'after'), ...sentences('gain', 'after', 'before')]
}

function isAllowed(grants: Grant[], from: Subject, to: Subject, verb: string): boolean {
  return decide({ grants }, from, to, verb).allowed
}

/** The name patterns that only `after` uses. */
export function newNames(before: readonly Grant[], after: readonly Grant[]): string[] {
  return [...new Set(namesIn(after)).difference(new Set(namesIn(before)))]
}

/** Who matches each newly used name. */
export function matchesOf(before: Grant[], after: Grant[], members: readonly Listed[]): string[] {
  return newNames(before, after).flatMap((pattern) => {
    const matching = members.filter((member) => subjectsOf(member).some((one) => selects(`name:${pattern}`, one)))
    return matching.length === 0 ? [] : `name:${pattern} matches ${namesText(matching)}`
  })
}

/** Warnings about newly used names that seem to match a member, but do not count because it chose its name. */
export function skippedBy(before: Grant[], after: Grant[], members: readonly Listed[], network: string): string[] {
  return newNames(before, after).flatMap((pattern) => {
    const skipped = members.filter(
      (member) =>
        skipsChosen(`name:${pattern}`, judged(member)) &&
        !subjectsOf(member).some((one) => selects(`name:${pattern}`, one)),
    )
    const [first] = skipped
    if (first === undefined) return []
    const confirm = `agent member confirm ${first.peerId} ${judged(first).name} --network ${network}`
    return `name:${pattern} skips ${namesText(skipped)}: a name that a machine chose for itself brings no grants. To confirm one, run this on the machine with the root key: ${confirm}`
  })
}

/** Warnings about newly used selectors that match no member, and verbs that match no service. */
export function doubtsAbout(
  before: Grant[],
  after: Grant[],
  members: readonly Listed[],
  services: readonly string[],
): string[] {
  const fresh = (wordsIn: typeof verbsIn) => [
    ...new Set(wordsIn(rulesOf(after))).difference(new Set(wordsIn(rulesOf(before)))),
  ]
  const known: Record<string, string[]> = {
    name: members.map(({ name }) => name),
    label: members.flatMap(({ labels }) => Object.entries(labels).map(([key, value]) => `${key}=${value}`)),
  }
  const isNamed = (selector: string, member: Subject) => selects(selector, member) || skipsChosen(selector, member)
  const subjects = members.flatMap(subjectsOf)
  const unmatched = fresh(selectorsIn)
    .filter((selector) => !subjects.some((one) => isNamed(selector, one)))
    .map((selector) => {
      const [kind = '', word = ''] = selector.split(':')
      return `${selector} matches nobody yet.${suggestion(word, known[kind] ?? [], `${kind}:`)}`
    })
  const idle = fresh(verbsIn).flatMap((verb) => {
    const [word, name = ''] = verb.split(' ')
    if (word !== 'service:connect' || name === '*' || services.includes(name)) return []
    return `No service called ${name} is known here.${suggestion(name, services) || ' This does not affect files or folders.'}`
  })
  return [...unmatched, ...idle]
}

/** A member under each of its certificates. */
export function subjectsOf(member: Listed): Subject[] {
  const variants = (member.variants ?? []).map((one) => ({ ...member, invitedAs: undefined, ...one }))
  return [judged(member), ...variants]
}

function judged(member: Listed): Subject {
  return member.contestedName === undefined ? member : { ...member, name: member.contestedName }
}

/** One request of each kind that the verbs tell apart, under the narrowest verbs that cover it. */
function samplesByVerb(verbs: readonly string[], inTime: <T>(result: T) => T): Map<string, string[]> {
  const heads = verbs.map((verb) =>
    (portVerbOf(verb)?.head ?? verb)
      .replace('net:connect *', 'net:connect')
      .replace(/^(route:\w+) \*/, `$1 ${ANY_OTHER.subnet}`)
      .replace('*', ANY_OTHER.name),
  )
  const byVerb = new Map(verbs.map((verb) => [verb, [] as string[]]))
  for (const head of new Set(heads)) {
    const ports = ['tcp', 'udp'].map((protocol) => `${head} ${protocol}/*`).filter(portVerbOf)
    const related = verbs.filter((verb) => [head, ...ports].some((one) => overlaps(verb, one)))
    for (const sample of [head, ...ports.flatMap((all) => samplesOf(all, related))]) {
      const covering = inTime(related.filter((verb) => covers(verb, sample)))
      for (const verb of covering)
        if (!inTime(covering.some((other) => covers(verb, other) && !covers(other, verb))))
          byVerb.get(verb)?.push(sample)
    }
  }
  return byVerb
}

function suggestion(word: string, known: readonly string[], prefix = ''): string {
  const near = intended(word, known)
  return near === undefined ? '' : ` Did you mean ${prefix}${near}?`
}

function selectorsIn(rules: readonly Rule[]): string[] {
  return [...new Set(rules.flatMap(({ from, to }) => [from, to]))]
}

function verbsIn(rules: readonly Rule[]): string[] {
  return [...new Set(rules.flatMap(({ allow, deny }) => [...allow, ...deny]))]
}

function namesText(members: readonly Listed[]): string {
  const names = members.map(({ name }) => name).sort()
  return (
    names.slice(0, NAMED_MAX).join(', ') + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : '')
  )
}
