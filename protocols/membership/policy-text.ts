/**
 * A policy as people write it: a TOML or JSON file of grants, read with errors that say where.
 *
 *     [[grants]]
 *     from = "label:zone=a"
 *     to = "name:db*"
 *     allow = ["service:connect pg"]
 */
import { parse, TomlError } from 'smol-toml'
import { WireError } from '../error.ts'
import {
  GRANTS_MAX,
  type Grant,
  grantsOf,
  POLICY_BYTES_MAX,
  type Rule,
  rulesOf,
  selectorFault,
  VERB_NAME_LENGTH_MAX,
  VERBS_PER_GRANT_MAX,
  verbFault,
} from './policy.ts'

/** Allows for comments and whitespace, which are not transmitted. */
const POLICY_TEXT_LENGTH_MAX = 4 * POLICY_BYTES_MAX
/** Of tables and lists, and of fields: a grant has four of each at most. A numeric key takes kilobytes, and many take quadratic time. */
const OPENINGS_MAX = 5 * GRANTS_MAX
/** Of all lists together. */
const ITEMS_MAX = GRANTS_MAX * (VERBS_PER_GRANT_MAX + 5)
const FAULTS_MAX = 100
/** How a policy without grants says so. Empty input is more often the output of a command that failed. */
const NO_GRANTS = 'grants = []'
/** Strings of TOML or JSON, closed or not, and comments. */
const TEXT_PATTERN = /"""(?:[^\\]|\\.)*?(?:"{3,5}|\\?$)|'''.*?(?:'{3,5}|$)|"(?:[^"\\\n]|\\.)*"?|'[^'\n]*'?|#[^\n]*/gs

/**
 * The grants in a file, TOML, or JSON if it begins with a brace. `faultOf` checks a verb, for callers that can word the error better.
 *
 * @throws {WireError} `too-large`; `malformed`, with each of the first FAULTS_MAX faults on a line of its own
 */
export function parsePolicy(text: string, faultOf = verbFault): Grant[] {
  if (text.length > POLICY_TEXT_LENGTH_MAX) throw new WireError('too-large', 'too long for a policy')
  const syntax = text.replace(TEXT_PATTERN, '')
  const countOf = (others: RegExp) => syntax.replace(others, '').length
  if (Math.max(countOf(/[^[{.]/g), countOf(/[^=:]/g)) > OPENINGS_MAX || countOf(/[^,]/g) > ITEMS_MAX)
    throw new WireError(
      'too-large',
      `too many tables, lists or fields for a policy, which has at most ${GRANTS_MAX} grants`,
    )
  const isJson = text.trimStart().startsWith('{')
  const document = isJson ? parseJson(text) : parseToml(text)
  const lines = isJson ? [] : fieldLines(text)
  const faults: string[] = []
  for (const key of Object.keys(document).filter((one) => one !== 'grants'))
    faults.push(`"${key}" is not a policy field; the only field is grants`)
  if (document.grants === undefined && faults.length === 0)
    faults.push(`it has no grants, so it may be empty or cut off; a policy that denies everything says ${NO_GRANTS}`)
  const list = document.grants ?? []
  if (!Array.isArray(list)) throw new WireError('malformed', 'grants: must be a list of tables: [[grants]]')
  if (list.length > GRANTS_MAX) throw new WireError('malformed', `grants: more than ${GRANTS_MAX}`)
  const rules = list.map((one: unknown, index) =>
    readRule(one, faultOf, (what, why) => {
      const line = lines[index]?.get(what.replace(/\[\d+\]$/, '')) ?? lines[index]?.get('')
      faults.push(`${line === undefined ? '' : `line ${line}: `}grants[${index}]${what}: ${why}`)
    }),
  )
  if (faults.length > 0) throw new WireError('malformed', faults.slice(0, FAULTS_MAX).join('\n'))
  return grantsOf(rules)
}

/** The inverse of formatPolicy. It keeps what parsePolicy rejects: a signed policy may have verbs and selectors that this version does not know. */
export function parseFormatted(text: string): Grant[] {
  const { grants } = parseToml(text)
  const ignore = () => undefined
  return grantsOf((Array.isArray(grants) ? grants : []).map((one) => readRule(one, ignore, ignore)))
}

/** The grants as a file that parsePolicy reads. `nameOf` names the member behind a peer id, for a comment. */
export function formatPolicy(grants: readonly Grant[], nameOf?: (peerId: string) => string | undefined): string {
  const selector = (text: string) => {
    const name = text.startsWith('peer:') ? nameOf?.(text.slice(5)) : undefined
    return name === undefined ? quote(text) : `${quote(text)} # ${name}`
  }
  const list = (field: string, verbs: string[]) =>
    verbs.length === 0 ? [] : [`${field} = [${verbs.map(quote).join(', ')}]`]
  const tables = rulesOf(grants).map(({ from, to, allow, deny }) =>
    [
      '[[grants]]',
      `from = ${selector(from)}`,
      `to = ${selector(to)}`,
      ...list('allow', allow),
      ...list('deny', deny),
    ].join('\n'),
  )
  return ['# Anything not granted is denied.', ...(tables.length > 0 ? tables : [NO_GRANTS])].join('\n\n').concat('\n')
}

type Fault = (what: string, why: string) => void

function readRule(value: unknown, faultOf: typeof verbFault, fault: Fault): Rule {
  const fields: Record<string, unknown> = isTable(value) ? value : {}
  if (!isTable(value)) fault('', 'must be a table with from, to and allow')
  else
    for (const key of Object.keys(fields).filter((one) => !['from', 'to', 'allow', 'deny'].includes(one)))
      fault(`.${key}`, 'is not a grant field; the fields are from, to, allow and deny')
  const from = readSelector(fields.from, '.from', fault)
  const to = readSelector(fields.to, '.to', fault)
  const verbs = (field: string) => readVerbs(fields[field], `.${field}`, faultOf, fault)
  const isDenial = fields.deny !== undefined
  const allow = isDenial && fields.allow === undefined ? [] : verbs('allow')
  const deny = isDenial ? verbs('deny') : []
  if (allow.length + deny.length > VERBS_PER_GRANT_MAX) fault('', `more than ${VERBS_PER_GRANT_MAX} verbs`)
  for (const [field, selector] of Object.entries({ from, to }))
    if (isDenial && /^(name|label):/.test(selector))
      fault(
        `.${field}`,
        'a denial takes * or peer:PEER_ID, because names and labels can change; `agent deny` writes it for you',
      )
  return { from, to, allow, deny }
}

function readSelector(value: unknown, what: string, fault: Fault): string {
  const text = typeof value === 'string' ? value : ''
  const why = value === undefined ? 'is missing' : typeof value === 'string' ? selectorFault(text) : 'must be a string'
  if (why !== undefined) fault(what, why)
  return text
}

function readVerbs(value: unknown, what: string, faultOf: typeof verbFault, fault: Fault): string[] {
  if (!Array.isArray(value) || value.length === 0) {
    fault(what, value === undefined ? 'is missing' : 'must be a list of verbs')
    return []
  }
  // One too many is enough to report that.
  return value.slice(0, VERBS_PER_GRANT_MAX + 1).map((one: unknown, index) => {
    const text = typeof one === 'string' ? one : ''
    const why = typeof one === 'string' ? (faultOf(text) ?? lengthFault(text)) : 'must be a string'
    if (why !== undefined) fault(`${what}[${index}]`, why)
    return text
  })
}

function lengthFault(verb: string): string | undefined {
  const { length } = verb.slice(verb.indexOf(' ') + 1)
  if (length <= VERB_NAME_LENGTH_MAX) return undefined
  return `names more than ${VERB_NAME_LENGTH_MAX} characters: use a prefix followed by *`
}

function parseToml(text: string): Record<string, unknown> {
  try {
    // TOML forbids adding tables to `grants = []`, which is how people write the first grant of a strict network.
    return parse(/^[ \t]*\[\[/m.test(text) ? text.replace(/^grants = \[\](?=\r?$)/m, '') : text)
  } catch (cause) {
    if (!(cause instanceof TomlError)) throw cause
    const [what = cause.message] = cause.message.split('\n')
    throw new WireError('malformed', `line ${cause.line}, column ${cause.column}: ${what}`, { cause })
  }
}

function parseJson(text: string): Record<string, unknown> {
  try {
    const value: unknown = JSON.parse(text)
    if (isTable(value)) return value
  } catch (cause) {
    throw new WireError('malformed', `not JSON: ${(cause as Error).message}`, { cause })
  }
  throw new WireError('malformed', 'not an object')
}

/** For each table, the line numbers of its header ('') and its fields ('.from'); nothing for a file that writes its grants in another way. */
function fieldLines(text: string): Map<string, number>[] {
  const tables: Map<string, number>[] = []
  for (const [at, line] of text.split('\n').entries()) {
    if (/^\s*\[\[\s*"?grants"?\s*\]\]/.test(line)) tables.push(new Map([['', at + 1]]))
    const field = /^\s*"?(\w+)"?\s*=/.exec(line)?.[1]
    if (field !== undefined) tables.at(-1)?.set(`.${field}`, at + 1)
  }
  return tables
}

function isTable(value: unknown): value is Record<string, unknown> {
  return typeof value === 'object' && value !== null && !Array.isArray(value)
}

function quote(text: string): string {
  return JSON.stringify(text)
}
