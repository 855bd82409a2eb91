/**
 * A network's access control: the signed policy document and the function that evaluates it. See spec.md.
 *
 * The default is to deny. Selectors and verbs from later versions grant nothing, so they are safe to keep. Denials build on that: they travel
 * as verbs that older nodes do not know, and so do the grants that they restrict.
 */
import { z } from 'zod'
import { WireError } from '../error.ts'
import { subnetFault } from '../vpn/addresses.ts'
import { portVerbOf, samplesOf } from '../vpn/ports.ts'
import {
  type Delegation,
  decodeEndorsed,
  type Endorsed,
  endorse,
  endorsementFault,
  type Member,
  type Signed,
} from './certificate.ts'
import { bytes32, encodeStatement, type Form, fitsName, type StatementSigner, sameBytes, timeMs } from './statement.ts'
import {
  LABEL_KEY_PATTERN,
  LABEL_VALUE_PATTERN,
  NAME_GLOB_PATTERN,
  NAME_PATTERN,
  PEER_ID_PATTERN,
  REPOSITORY_GLOB_PATTERN,
  REPOSITORY_PATTERN,
} from './words.ts'

/** With its delegation, and whatever carries it, a policy fits one record. */
export const POLICY_BYTES_MAX = 48 * 1024
export const GRANTS_MAX = 512
export const VERBS_PER_GRANT_MAX = 32
/** Seven for each grant, and its verbs: more than fit the bytes, if all are verbs that exist. */
const POLICY_VALUES_MAX = 16 * GRANTS_MAX
/** With more denials of one request than this, no grant is an exception: each would have to be compared with each. */
const YIELDING_DENIALS_MAX = 8
/** In a delegate's policy. The VPN's rules take a decision for each member and range of ports, so these verbs cost their square. */
export const DELEGATED_VPN_VERBS_MAX = 128

/** Verbs that stand alone, those that name a service, app, volume or VPC, and those that name a repository of images, or several by how they begin. */
const VERBS = [
  'content:fetch',
  'content:publish',
  'content:sign',
  'relay:use',
  'api:read',
  'api:admin',
  'net:ping',
  'exit:use',
] as const
/** What it takes to run and manage apps inside their containers. `run:privileged` goes beyond that. */
export const RUN_VERBS = [
  'run:start',
  'run:stop',
  'run:logs',
  'run:exec',
  'run:host',
  'run:publish',
  'volume:use',
  'vpc:use',
] as const
const NAMED_VERBS = [
  'service:connect',
  'service:offer',
  ...RUN_VERBS,
  'run:privileged',
  'volume:hold',
  'restic:use',
] as const
const IMAGE_VERBS = ['image:pull', 'image:push', 'image:private'] as const
const ROUTE_VERBS: readonly string[] = ['route:offer', 'route:use']
/** The verbs that can name ports. */
const VPN_WORDS = ['net:connect', 'route:use']
export const VERB_WORDS: readonly string[] = [...VERBS, ...NAMED_VERBS, ...IMAGE_VERBS, 'net:connect', ...ROUTE_VERBS]
/** Prefixes on the wire: of a denied verb, of an allowed one that a denial restricts, and of one that a denial of a range or of a route's ports does. */
const DENY = 'deny'
const GUARDED = 'guarded'
const RANGED = 'ranged'
/** Not before another prefix, which would take effect once the rule is encoded again. */
const ALLOW_PREFIX = new RegExp(`^(${GUARDED}|${RANGED})(?!${GUARDED}|${RANGED}|${DENY})`)
const PORTS_HELP = 'such as tcp/22, udp/53, tcp/8000-8100 or tcp/*'
/** The limit for a verb's argument. Longer names must be granted by prefix. */
export const VERB_NAME_LENGTH_MAX = 64

/** The general syntax, which also accepts values from later versions. */
const selector = z.string().regex(/^[!-~]{1,128}$/, 'not a selector')
const verb = z.string().regex(/^[a-z]{1,32}:[a-z]{1,32}( [!-~]{1,64})?$/, 'not a verb')

const grant = z.strictObject({
  from: selector,
  to: selector,
  allow: z.array(verb).min(1).max(VERBS_PER_GRANT_MAX),
})
const policyFields = z.strictObject({
  v: z.literal(1),
  network: bytes32,
  /** For display only. */
  version: timeMs.min(1),
  grants: z.array(grant).max(GRANTS_MAX),
  issued: timeMs,
  issuer: bytes32,
})

export type Grant = z.infer<typeof grant>
/** A grant as people write it, without the prefixes of the wire. */
export type Rule = Grant & { deny: string[] }
/** One verb of a rule. */
export type Access = { readonly from: string; readonly to: string; readonly verb: string }
export type PolicyFields = z.infer<typeof policyFields>
export type Policy = Endorsed<PolicyFields>

const POLICY: Form<PolicyFields> = {
  domain: 'undernet/policy/1\0',
  schema: policyFields,
  bytesMax: POLICY_BYTES_MAX,
  valuesMax: POLICY_VALUES_MAX,
}

/**
 * The initial policy, for machines that trust each other: everything except private images, privileged containers, backups, the remote API,
 * and the ports, routes and exits of the VPN.
 */
export const DEFAULT_GRANTS: readonly Grant[] = [
  { from: '*', to: '*', allow: ['content:fetch', 'content:publish', 'relay:use', 'image:pull *', 'image:push *'] },
  { from: '*', to: '*', allow: ['content:sign'] },
  { from: '*', to: '*', allow: ['service:offer *', 'service:connect *'] },
  { from: '*', to: '*', allow: RUN_VERBS.map((one) => `${one} *`) },
  { from: '*', to: '*', allow: ['net:ping'] },
]

/** Checks a policy against known revocations; see Revocations. */
export type PolicyCheck = { isRevoked(key: Uint8Array): boolean; isVoid(signed: Signed): boolean }

/** The member attributes that selectors match. */
export type Subject = Pick<Member, 'name' | 'labels'> & {
  readonly peerId?: string
  /** Set if the member chose its name: the name with `*` in place of the part that it chose. */
  readonly invitedAs?: string | undefined
  /** Whether another key has at least as good a claim to the name. */
  readonly isContested?: () => boolean
  /** What to call it in a refusal, since its name may be another's. */
  readonly shownName?: () => string
  /** Further labels that count, as `KEY=VALUE`, to find out what a member could regain. */
  readonly hadLabel?: ((pair: string) => boolean) | undefined
}

export type Decision =
  /** `text` is the grant as people write it; `index` its place in the document. */
  | { readonly allowed: true; readonly rule: { readonly index: number; readonly text: string } }
  /** Describes the missing grant, or the denial. */
  | { readonly allowed: false; readonly missing: string }

/** @throws {RangeError} if the result would be invalid, which is a bug in the caller. */
export function issuePolicy(
  fields: Omit<PolicyFields, 'v' | 'issuer'>,
  issuer: StatementSigner,
  delegation?: Delegation,
): Policy {
  if (delegation !== undefined && isTooCostly(fields.grants)) throw new RangeError(TOO_COSTLY)
  return endorse(encodeStatement(POLICY, { v: 1, ...fields, issuer: issuer.publicKey }, issuer), delegation)
}

/**
 * Parses a policy and verifies that its signer was authorised at the time of issue.
 *
 * @throws {WireError} `too-large`, `malformed`, `bad-signature`, `refused`
 */
export function decodePolicy(bytes: Uint8Array, network: Uint8Array, revocations: PolicyCheck): Policy {
  const policy = decodeEndorsed(POLICY, bytes)
  if (!sameBytes(policy.statement.network, network))
    throw new WireError('refused', 'the policy belongs to another network')
  const fault = endorsementFault(POLICY, policy, 'policy')
  if (fault !== undefined)
    throw new WireError(fault.fault === 'bad-signature' ? 'bad-signature' : 'refused', `a policy: ${fault.why}`)
  if (isPolicyVoid(policy, revocations)) throw new WireError('refused', 'a policy: its issuer was revoked')
  if (policy.delegation !== undefined && isTooCostly(policy.statement.grants))
    throw new WireError('refused', TOO_COSTLY)
  return policy
}

const TOO_COSTLY = `only the root key can sign more than ${DELEGATED_VPN_VERBS_MAX} grants and denials of ports and routes`

function isTooCostly(grants: readonly Grant[]): boolean {
  const counts = VPN_WORDS.map((word) => {
    const { allow, deny } = entriesFor(grants, word)
    return allow.length + deny.length
  })
  return counts.reduce((sum, count) => sum + count) > DELEGATED_VPN_VERBS_MAX
}

/** Whether a delegate's policy is void because its issuer was revoked, regardless of when it was signed or who revoked it. */
export function isPolicyVoid(policy: Signed, revocations: PolicyCheck): boolean {
  const { delegation, statement } = policy
  return delegation !== undefined && (revocations.isRevoked(statement.issuer) || revocations.isVoid(policy))
}

/**
 * Total order of a network's policies: positive when `a` replaces `b`, 0 when they are the same. A delegate cannot date one beyond the end of
 * its delegation, so the root can always set a newer one.
 */
export function comparePolicies({ statement: a }: Policy, { statement: b }: Policy): number {
  return a.issued - b.issued || Buffer.compare(a.id, b.id)
}

/**
 * Whether `from` may do `verb` at `to`, and by which grant. The only place where this is decided.
 *
 * `verb` is one that selects nothing: `service:connect web`, not `service:connect *`. A range of ports is allowed if each of them is.
 */
export function decide(
  policy: Pick<PolicyFields, 'grants'> | undefined,
  from: Subject,
  to: Subject,
  verb: string,
): Decision {
  if (policy === undefined)
    return { allowed: false, missing: 'this node has not received the policy of the network yet' }
  const fault = verbFault(verb)
  if (fault !== undefined || verb.includes('*'))
    return {
      allowed: false,
      missing: fault ?? `${verb} names no ${nounOf(verb)}`,
    }
  const decisions = samplesOf(verb, verbsOf(policy.grants)).map((one) => decideOne(policy.grants, from, to, one))
  return decisions.find(({ allowed }) => !allowed) ?? (decisions[0] as Decision)
}

/** Whether all that may do the first may do the second, whoever the members are. A denial of the second makes it false, even if it has exceptions. */
export function implies(grants: readonly Grant[], verb: string, other: string): boolean {
  const { allow, deny } = entriesFor(grants, other)
  const pairs = new Set(allow.filter((one) => covers(one.verb, other)).map(({ from, to }) => `${from} ${to}`))
  const isIncluded = ({ from, to }: Access) =>
    [`${from} ${to}`, `${from} *`, `* ${to}`, '* *'].some((pair) => pairs.has(pair))
  const granted = entriesFor(grants, verb).allow.filter((one) => covers(one.verb, verb))
  return !deny.some((one) => covers(one.verb, other)) && granted.every(isIncluded)
}

/** The denials that cover a request. A narrower grant may still allow it. */
export function denialsOf(grants: readonly Grant[], from: Subject, to: Subject, verb: string): Access[] {
  const { deny } = entriesFor(grants, verb)
  return deny.filter((one) => covers(one.verb, verb) && !isSpared(one.from, from) && !isSpared(one.to, to))
}

/**
 * The grants and denials that begin like the verb and bear on this pair: their verbs, and their `places` among the `total`. Pairs with the same places are
 * decided alike.
 */
export function entriesBetween(
  grants: readonly Grant[],
  from: Subject,
  to: Subject,
  verb: string,
): { verbs: string[]; places: number[]; total: number } {
  const { allow, deny } = entriesFor(grants, verb)
  const all = [...allow, ...deny]
  const bears = (one: Access, at: number) =>
    at < allow.length
      ? selects(one.from, from) && selects(one.to, to)
      : !isSpared(one.from, from) && !isSpared(one.to, to)
  const places = [...all.keys()].filter((at) => bears(all[at] as Access, at))
  return { verbs: places.map((at) => (all[at] as Access).verb), places, total: all.length }
}

/** Every grant by which `from` may do the verb at `to`, or at some member if that is undefined. Not for ranges of ports. */
export function grantsFor(grants: readonly Grant[], from: Subject, to: Subject | undefined, verb: string): Access[] {
  const denials = denialsOf(grants, from, to ?? { name: '', labels: {}, peerId: '' }, verb)
  return entriesFor(grants, verb).allow.filter((one) => covers(one.verb, verb) && applies(one, from, to, denials))
}

/** Whether one of `grantsFor` has this very verb, and no pattern. Offering a service under a reserved name takes that. */
export function spellsOut(grants: readonly Grant[], from: Subject, to: Subject | undefined, verb: string): boolean {
  return verbsOf(grants).has(verb) && grantsFor(grants, from, to, verb).some((one) => one.verb === verb)
}

function applies(granted: Access, from: Subject, to: Subject | undefined, denials: readonly Access[]): boolean {
  return (
    denials.length <= YIELDING_DENIALS_MAX &&
    selects(granted.from, from) &&
    (to === undefined || selects(granted.to, to)) &&
    denials.every((denial) => isException(granted, denial))
  )
}

function decideOne(grants: readonly Grant[], from: Subject, to: Subject, verb: string): Decision {
  const denials = denialsOf(grants, from, to, verb)
  const relevant = entriesFor(grants, verb).allow.filter((one) => covers(one.verb, verb))
  const found = relevant.find((one) => applies(one, from, to, denials))
  if (found !== undefined) return { allowed: true, rule: { index: found.index, text: ruleText(found.rule) } }
  return {
    allowed: false,
    // Most callers never read it.
    get missing() {
      if (denials.length > 0) return `the policy denies ${verb} to ${from.shownName?.() ?? from.name}`
      return missingText(grants, relevant, from, to, verb)
    },
  }
}

type Entry = Access & { readonly rule: Rule; readonly index: number }
type Entries = { readonly allow: Entry[]; readonly deny: Entry[] }

const indexed = new WeakMap<readonly Grant[], ReadonlyMap<string, Entries>>()

/** The grants and denials whose verb begins with the same word, in order and without repeats. No others can cover it. */
function entriesFor(grants: readonly Grant[], verb: string): Entries {
  const byWord = indexed.get(grants) ?? indexOf(grants)
  indexed.set(grants, byWord)
  return byWord.get(wordOf(verb)) ?? { allow: [], deny: [] }
}

function indexOf(grants: readonly Grant[]): Map<string, Entries> {
  const [byWord, seen] = [new Map<string, Entries>(), new Set<string>()]
  for (const [index, rule] of rulesOf(grants).entries())
    for (const kind of ['allow', 'deny'] as const)
      for (const verb of rule[kind]) {
        const [entries, text] = [
          byWord.get(wordOf(verb)) ?? { allow: [], deny: [] },
          [kind, rule.from, rule.to, verb].join(' '),
        ]
        if (!seen.has(text)) entries[kind].push({ from: rule.from, to: rule.to, verb, rule, index })
        seen.add(text)
        byWord.set(wordOf(verb), entries)
      }
  return byWord
}

function isOfVpn(verb: string): boolean {
  return VPN_WORDS.includes(wordOf(verb))
}

function wordOf(verb: string): string {
  return verb.split(' ', 1)[0] as string
}

/** Every request is decided from the same few documents. */
const decoded = new WeakMap<readonly Grant[], readonly Rule[]>()

export function rulesOf(grants: readonly Grant[]): readonly Rule[] {
  const known = decoded.get(grants)
  if (known !== undefined) return known
  const rules = grants.map(({ from, to, allow }) => ({
    from,
    to,
    allow: allow.filter((one) => !one.startsWith(DENY)).map((one) => fromWire(one.replace(ALLOW_PREFIX, ''))),
    deny: allow.filter((one) => one.startsWith(DENY)).map((one) => fromWire(one.slice(DENY.length))),
  }))
  decoded.set(grants, rules)
  return rules
}

const patterns = new WeakMap<readonly Grant[], ReadonlySet<string>>()

/** Every verb that a policy allows or denies. */
export function verbsOf(grants: readonly Grant[]): ReadonlySet<string> {
  const known = patterns.get(grants) ?? new Set(rulesOf(grants).flatMap(({ allow, deny }) => [...allow, ...deny]))
  patterns.set(grants, known)
  return known
}

/**
 * The narrowest of the policy's verbs that covers this one. Verbs for which it is the same are decided alike; those without one are refused.
 * Ranges of ports need not nest, so a verb with a port stands for itself.
 */
export function narrowestCover(grants: readonly Grant[], verb: string): string | undefined {
  if (verbFault(verb) !== undefined || verb.includes('*')) return undefined
  if (portVerbOf(verb) !== undefined) return verb
  const known = verbsOf(grants)
  return coversOf(verb).find((one) => known.has(one))
}

/** The verb and the patterns with `*` that cover it, narrowest first. */
function coversOf(verb: string): string[] {
  const patterns = Array.from(verb.matchAll(/[ /]/g), ({ index }) => `${verb.slice(0, index + 1)}*`)
  return [verb, ...patterns.reverse()]
}

/** Encodes rules so that a node that does not know denials allows less than they say, never more. */
export function grantsOf(rules: readonly Rule[]): Grant[] {
  const denied = new Set(rules.flatMap(({ deny }) => deny))
  const overDenied = new Set([...denied].flatMap(coversOf))
  const deniedInVpn = [...denied].filter(isOfVpn)
  const guard = (verb: string) => {
    // A delegate's policy may have thousands of these, too many to compare each with each.
    if (!isOfVpn(verb))
      return (overDenied.has(verb) || coversOf(verb).some((one) => denied.has(one)) ? GUARDED : '') + toWire(verb)
    const rivals = deniedInVpn.filter((one) => overlaps(one, verb))
    if (rivals.some((one) => /^(net:connect .*-|route:use \S+ )/.test(one))) return RANGED + toWire(verb)
    return (rivals.length > 0 ? GUARDED : '') + toWire(verb)
  }
  // Repeats do not count towards a delegate's limit.
  const guarded = new Map([...new Set(rules.flatMap(({ allow }) => allow))].map((verb) => [verb, guard(verb)]))
  return rules.map(({ from, to, allow, deny }) => ({
    from,
    to,
    allow: [...allow.map((verb) => guarded.get(verb) as string), ...deny.map((one) => DENY + toWire(one))],
  }))
}

/** A verb on the wire has at most one space, so the ports of a route follow a comma. */
function toWire(verb: string): string {
  return verb.replace(/^(route:use \S+) /, '$1,')
}

function fromWire(verb: string): string {
  return verb.replace(/^(route:use [^,]+),/, '$1 ')
}

/** Whether `outer` includes all of `inner`, whoever the members are. */
export function isPartOf(inner: Access, outer: Access): boolean {
  return ['*', inner.from].includes(outer.from) && ['*', inner.to].includes(outer.to) && covers(outer.verb, inner.verb)
}

/** A denial yields only to a grant that is strictly narrower. */
export function isException(granted: Access, denial: Access): boolean {
  return isPartOf(granted, denial) && !isPartOf(denial, granted)
}

/** Only having another key spares a member from a denial: it can shed a name or label by presenting an older certificate. */
function isSpared(selector: string, subject: Subject): boolean {
  return selector.startsWith('peer:') && subject.peerId !== undefined && !selects(selector, subject)
}

/** `name:web1 -> label:zone=a: service:connect db`. */
export function ruleText({ from, to, allow, deny }: Rule): string {
  return `${from} -> ${to}: ${[...allow, ...deny.map((one) => `deny ${one}`)].join(', ')}`
}

/** Returns an error message for an invalid verb. `*` matches any service or repository. */
export function verbFault(verb: string): string | undefined {
  const [word = '', name, ...rest] = verb.split(' ')
  if ((VERBS as readonly string[]).includes(word))
    return name === undefined ? undefined : `${word} takes no name, but got "${name}"`
  if ((IMAGE_VERBS as readonly string[]).includes(word)) {
    if (name === undefined || rest.length > 0) return `${word} takes the name of one repository, PREFIX/* or *`
    return isRepositories(name) ? undefined : `"${name}" is not a valid repository name`
  }
  if (word === 'net:connect')
    return verb === 'net:connect *' || portVerbOf(verb)
      ? undefined
      : `net:connect takes ports, ${PORTS_HELP}, or * for all`
  if (ROUTE_VERBS.includes(word)) {
    if (word === 'route:use' && rest.length > 0 && !portVerbOf(verb))
      return `the subnet of route:use can be followed by ports, ${PORTS_HELP}`
    if (name === undefined || (word === 'route:offer' && rest.length > 0)) return `${word} takes one subnet, or *`
    const fault = name === '*' ? undefined : subnetFault(name)
    return fault && `the subnet of ${word} ${fault}`
  }
  if (!(NAMED_VERBS as readonly string[]).includes(word)) return `"${verb}" is not a verb; the verbs are ${verbsText()}`
  if (name === undefined || rest.length > 0) return `${word} takes the name of one ${nounOf(word)}, or *`
  return name === '*' || NAME_PATTERN.test(name) ? undefined : `"${name}" is not a valid ${nounOf(word)} name`
}

/** What a verb's argument names. */
function nounOf(verb: string): string {
  const [family = ''] = verb.split(':')
  return (
    { image: 'repository', restic: 'repository', run: 'app', vpc: 'VPC', net: 'port', route: 'subnet' }[family] ??
    family
  )
}

/** Returns an error message for an invalid selector. */
export function selectorFault(selector: string): string | undefined {
  if (selector === '*') return undefined
  const [, kind, rest = ''] = /^([a-z]+):(.*)$/.exec(selector) ?? []
  if (kind === 'name') return NAME_GLOB_PATTERN.test(rest) ? undefined : `"${rest}" is not a valid member name`
  if (kind === 'peer') return PEER_ID_PATTERN.test(rest) ? undefined : `"${rest}" is not a peer id`
  if (NAME_GLOB_PATTERN.test(selector)) return `"${selector}" is not a selector; did you mean "name:${selector}"?`
  if (kind !== 'label') return `"${selector}" is not a selector; use *, name:NAME, label:KEY=VALUE or peer:PEER_ID`
  const [key, value] = labelIn(rest)
  if (!LABEL_KEY_PATTERN.test(key)) return `"${key}" is not a valid label name`
  return LABEL_VALUE_PATTERN.test(value) ? undefined : `"${value}" is not a valid label value`
}

function verbsText(): string {
  const named = NAMED_VERBS.map((one) => `${one} NAME`)
  const vpn = ['net:connect PORT', ...ROUTE_VERBS.map((one) => `${one} SUBNET`)]
  return [...VERBS, ...named, ...vpn, ...IMAGE_VERBS.map((one) => `${one} REPOSITORY`)].join(', ')
}

/** Accepts a repository name or a prefix with `*`. The name pattern is slow on long invalid input. */
function isRepositories(name: string): boolean {
  return name.endsWith('*') ? REPOSITORY_GLOB_PATTERN.test(name) : REPOSITORY_PATTERN.test(name)
}

/** The name patterns that a policy uses, except `name:*`, which singles out no member. */
export function namesIn(grants: readonly Pick<Grant, 'from' | 'to'>[]): string[] {
  const selectors = new Set(grants.flatMap(({ from, to }) => [from, to]))
  return [...selectors].flatMap((one) => (one.startsWith('name:') && one !== 'name:*' ? [one.slice(5)] : []))
}

let comparisons = 0

/** How often `covers` has run. That is nearly all the work of deciding, and unlike time, it is the same on every machine. */
export function comparisonsMade(): number {
  return comparisons
}

/** A `*` after a space or a slash stands for whatever follows. A range covers its ports, and a route without ports covers all. */
export function covers(pattern: string, verb: string): boolean {
  comparisons++
  if (pattern === verb || (pattern.endsWith('*') && /[ /]\*$/.test(pattern) && verb.startsWith(pattern.slice(0, -1))))
    return true
  const inner = portVerbOf(verb)
  if (inner === undefined) return false
  const outer = portVerbOf(pattern)
  if (outer === undefined) return pattern === inner.head && pattern !== 'net:connect'
  const isWithin = outer.protocol === inner.protocol && outer.first <= inner.first && inner.last <= outer.last
  return isWithin && covers(outer.head, inner.head)
}

/** Whether some request is covered by both. */
export function overlaps(one: string, other: string): boolean {
  if (covers(one, other) || covers(other, one)) return true
  const [a, b] = [portVerbOf(one), portVerbOf(other)]
  if (a && b && (a.protocol !== b.protocol || a.last < b.first || b.last < a.first)) return false
  return (a ?? b) !== undefined && overlaps(a?.head ?? one, b?.head ?? other)
}

/** A selector that is not known selects nobody. */
export function selects(selector: string, subject: Subject): boolean {
  if (selector === '*') return true
  if (selector.startsWith('peer:')) return selector.slice(5) === subject.peerId
  if (selector.startsWith('name:'))
    return fitsAssigned(selector.slice(5), subject) && (selector.includes('*') || !subject.isContested?.())
  if (!selector.startsWith('label:')) return false
  const [key, value] = labelIn(selector.slice(6))
  if (Object.hasOwn(subject.labels, key) && subject.labels[key] === value) return true
  return subject.hadLabel?.(selector.slice(6)) ?? false
}

/** Whether the pattern fits the member's name, and would fit whatever name the member had chosen instead. */
export function fitsAssigned(
  pattern: string,
  { name, invitedAs = name }: Pick<Subject, 'name' | 'invitedAs'>,
): boolean {
  return fitsName(pattern, name) && fitsName(pattern, invitedAs)
}

/** Whether the selector skips the member only because it chose its own name. */
export function skipsChosen(selector: string, subject: Pick<Subject, 'name' | 'invitedAs'>): boolean {
  const pattern = selector.slice(5)
  return selector.startsWith('name:') && fitsName(pattern, subject.name) && !fitsAssigned(pattern, subject)
}

function labelIn(text: string): [key: string, value: string] {
  const at = text.indexOf('=')
  return at < 0 ? [text, ''] : [text.slice(0, at), text.slice(at + 1)]
}

/** `relevant` has the grants of the verb, to whomever. */
function missingText(
  grants: readonly Grant[],
  relevant: readonly Entry[],
  from: Subject,
  to: Subject,
  verb: string,
): string {
  const wanted = `no grant gives ${verb} from ${subjectText(from)} to ${subjectText(to)}`
  for (const [side, subject] of [
    ['from', from],
    ['to', to],
  ] as const) {
    const { name, isContested } = subject
    const skipping = relevant.find((one) => skipsChosen(one[side], subject))
    if (skipping !== undefined)
      return `${wanted}; ${skipping[side]} does not count, because ${name} chose its own name: confirm it with \`agent member confirm ${subject.peerId ?? name} ${name}\``
    if (relevant.some((one) => one[side] === `name:${name}`) && isContested?.())
      return `${wanted}; name:${name} does not count, because that name was also given or promised to another machine: see \`agent status\``
  }
  const [near] = relevant
  if (near !== undefined) {
    const who = selects(near.from, from) ? 'to' : 'from'
    return `${wanted}; the nearest, "${ruleText(near.rule)}", is ${who === 'to' ? `to ${near.to}` : `from ${near.from}`}`
  }
  const pair = rulesOf(grants).find((one) => one.allow.length > 0 && selects(one.from, from) && selects(one.to, to))
  return pair === undefined ? wanted : `${wanted}; "${ruleText(pair)}" does not name it`
}

function subjectText({ name: claimed, shownName, labels }: Subject): string {
  const name = shownName?.() ?? claimed
  const all = Object.entries(labels).map(([key, value]) => `${key}=${value}`)
  return all.length === 0 ? name : `${name} (${all.join(', ')})`
}
