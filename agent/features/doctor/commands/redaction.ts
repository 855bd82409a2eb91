/**
 * Redacts text for a bug report: removes secrets, replaces ids and names with pseudonyms that are consistent within the report, and truncates
 * addresses. Anything that looks like a key is treated as one, since a gap is better than a leak.
 *
 * Attackers can write to the log that is read here, so every pattern must run in linear time on any input.
 */
import { isIP, isIPv6 } from 'node:net'
import { domainToASCII } from 'node:url'
import { NameFinder } from './name-finder.ts'

/** Starts a placeholder that protects a pseudonym from later replacements. `text` removes it from the input. */
const MARK = '\u0000'
/** Shorter names also occur as ordinary words, so they are replaced only when they are the entire value. */
const NAME_LENGTH_MIN = 3

const SECRETS: readonly (readonly [RegExp, string])[] = [
  [/-----BEGIN [A-Z0-9 ]+-----[\s\S]*?(?:-----END [A-Z0-9 ]+-----|$)/g, '[key]'],
  [/\bAGE-SECRET-KEY-[0-9A-Z]+/gi, '[key]'],
  // Invitations: protocols/membership.
  [/\bun1[a-z2-7][a-z2-7-]{16,}/gi, '[token]'],
  [/(?<=:\/\/)[^\s/"'\\]+@/g, '[login]@'],
  // Some caches take a token in the path.
  [/(:\/\/[^\s/"'\\]+\/)[^\s"'\\]+/g, '$1[path]'],
  // So do health checks.
  [/\bhttp:\/(?!\/)\S+/g, 'http:/[path]'],
  // A configured service, with its check. Its options may contain quotes.
  [/(?<=\d)\?&*(?:check|proto|label|weight|network|proxy-protocol)=\S*/g, '?[query]'],
  // Errors that quote a mistyped setting, or an app's whole command.
  [/(, not|has the check|has no program) \\?["[{].*/g, '$1 [value]'],
  [/(?<=[\w/.~%=-])\?[\w%][^\s"'\\]*/g, '?[query]'],
  [/\b(authorization|cookie)((?:\\?["'])?\s*[:=]\s*(?:\\?["'])?)[^"'\r\n\\]+/gi, '$1$2[secret]'],
  [/\b(basic|bearer) +[A-Za-z0-9._~+/=-]{6,}/gi, '$1 [secret]'],
  [
    /((?:pass(?:word|phrase|wd)?|secret|token|api[_-]?key|credential)[\w-]{0,40}(?:\\?["'])?\s*[:=]\s*)(\\?"[^"\\]*\\?"|\\?'[^'\\]*\\?'|[^\s,;&"'\\]+)/gi,
    '$1[secret]',
  ],
]
const IDS: readonly (readonly [kind: string, RegExp])[] = [
  ['peer', /\b(?:12D3KooW[1-9A-HJ-NP-Za-km-z]{40,48}|Qm[1-9A-HJ-NP-Za-km-z]{44})\b/g],
  ['cid', /\bbaf[a-z2-7]{50,}\b/g],
  ['hash', /\b[0-9a-f]{32,}\b/gi],
  ['key', /(?<![\w+/-])[A-Za-z0-9+/]{20,}={1,2}/g],
  ['key', /(?<![\w+/-])[A-Za-z0-9+/_-]{40,}={0,2}/g],
]
/** Long strings that are not keys: words joined by - or _, such as metric names, and paths, which have few capitals. */
const WORDS = /^(?:libp2p|[a-z]+)(?:[_-][a-z]+)+$/
const PATH = /^(?=[^/]*\/)[a-z0-9_/-]+$/

/** Fields of the log that hold names. The agent cannot list those that are gone, or any while it is down. */
const NAME_KEYS =
  'networks?|service|forward|node|member|holder|name|host|url|app|instance|container|volume|image|ref|registry|pin'
/** `key=value` up to the next field, or `"key":"value"` in an entry that went to stderr. */
const NAME_FIELD = new RegExp(
  String.raw`(?<= (${NAME_KEYS})=)(?:(?! \w+=).)+|(?<="(${NAME_KEYS})":(?:"|(?=\[)))(?:(?!"?,"\w+":|"?\}).)+`,
  'g',
)
const NAME_LABEL = new RegExp(String.raw`(?<=[{,](${NAME_KEYS}|zone)=")[^"\n]+`, 'g')
const WORD = /[\w-]+(?:\.[\w-]+)*/g
const NAME_FIELD_OR_WORD = new RegExp(`${NAME_FIELD.source}|${WORD.source}`, 'g')

export type Named = { kind: 'node' | 'network' | 'service' | 'host'; name: string }

const CONFIGURED_HOST =
  /(?:\/\/|@|prefix=|\/dns(?:4|6|addr)?\/|"host":"|=\[?(?=[\w.-]+\]?:\d))([\p{L}\p{M}\p{N}_.-]+)/gu
/** Where the configuration names a node, a service or a network. A forward's name has up to three labels. */
const CONFIGURED_NAMES: readonly (readonly [Named['kind'], RegExp])[] = [
  ['node', /"key":"name","value":"((?:[^"\\]|\\.)+)"/g],
  ['network', /[?&]network=([\w-]+)/g],
  ['service', /(?<=[[,]")([\w.-]+)=/g],
  ['host', /[?&]host=([\w.-]+)/g],
]
/** The defaults, and what nearly everybody uses. */
const PUBLIC_HOSTS = new Set(['cache.nixos.org', 'docker.io', 'registry-1.docker.io', 'ghcr.io', 'quay.io'])

/** The names in a configuration, which the agent may not list or be there to list. A host's can name a company, or contain a token. */
export function configuredNames(config: object): Named[] {
  const text = JSON.stringify(config)
  const found = (pattern: RegExp) => Array.from(text.matchAll(pattern), ([, name = '']) => name)
  const hosts = found(CONFIGURED_HOST)
    .flatMap((host) => [host.toLowerCase(), host, ...(/\P{ASCII}/u.test(host) ? [domainToASCII(host)] : [])])
    .map((name): Named => ({ kind: 'host', name }))
  const others = CONFIGURED_NAMES.flatMap(([kind, pattern]) =>
    found(pattern)
      .flatMap((name) => (kind === 'service' ? name.replace(/\.internal\.?$/, '').split('.') : name))
      .map((name) => ({ kind, name })),
  )
  return [...hosts, ...others].filter(({ name }) => name !== '' && isName(name) && !PUBLIC_HOSTS.has(name))
}

export class Redaction {
  readonly #withNames: boolean
  /** Keyed by the original. */
  readonly #pseudonyms = new Map<string, string>()
  readonly #counts = new Map<string, number>()
  readonly #names = new Map<string, string>()
  readonly #finder = new NameFinder()

  /** `home` is the user's home directory. */
  constructor({ names, withNames, home }: { names: readonly Named[]; withNames: boolean; home?: string }) {
    this.#withNames = withNames
    if (home !== undefined && home.length > 1) this.#names.set(home, '~')
    if (!withNames)
      for (const { kind, name } of names) if (!this.#names.has(name)) this.#names.set(name, this.#next(kind))
    for (const name of this.#names.keys()) if (name.length >= NAME_LENGTH_MIN) this.#finder.add(name)
  }

  text(text: string): string {
    return this.#redact(text, { hidesFields: false })
  }

  /** Redacts what journalctl prints. Each entry stands alone, so that what an attacker has put into one cannot hide another. */
  log(text: string): string {
    const entries = text.split(/\n(?! )/)
    return entries.map((entry) => this.#redact(entry, { hidesFields: !this.#withNames })).join('\n')
  }

  /** Redacts Prometheus text, whose labels say what is a name. */
  metrics(text: string): string {
    const hide = (name: string, kind: string) => (isName(name) ? this.#hidden(kind, name) : name)
    return this.text(text.replace(NAME_LABEL, hide))
  }

  #hidden(kind: string, name: string): string {
    return this.#withNames ? name : (this.#names.get(name) ?? this.#pseudonym(kind, name))
  }

  #redact(text: string, { hidesFields }: { hidesFields: boolean }): string {
    let rest = text.replaceAll(MARK, '')
    const kept: string[] = []
    const keep = (shown: string) => `${MARK}${kept.push(shown) - 1}${MARK}`
    for (const [pattern, shown] of SECRETS) rest = rest.replace(pattern, shown)
    if (hidesFields) rest = this.#withoutNamedFields(rest, keep)
    for (const [kind, pattern] of IDS)
      rest = rest.replace(pattern, (id) => {
        if (WORDS.test(id) || PATH.test(id)) return id
        const isPublic = kind === 'peer' || kind === 'cid'
        return keep(isPublic && this.#withNames ? id : this.#pseudonym(kind, id))
      })
    rest = shortAddresses(rest).replace(WORD, (word) => (word.endsWith('.internal') ? this.#withoutName(word) : word))
    rest = this.#finder.replace(rest, (name) => keep(this.#names.get(name) ?? ''))
    return rest.replace(new RegExp(`${MARK}(\\d+)${MARK}`, 'g'), (_, at: string) => kept[Number(at)] ?? '')
  }

  /** Redacts every string value, by its field and then as text. Object keys are ours, so they stay. */
  json(value: unknown, field = ''): unknown {
    if (SECRET_KEY.test(field)) return '[secret]'
    if (typeof value === 'string' && field === 'zone') return this.#hidden(field, value)
    if (typeof value === 'string' && ['services', 'forwards'].includes(field))
      return this.text(this.#withoutName(FIELDS.get(field)?.(value) ?? value))
    if (typeof value === 'string') return this.#names.get(value) ?? this.text(FIELDS.get(field)?.(value) ?? value)
    if (Array.isArray(value)) return value.map((item) => this.json(item, field))
    if (typeof value !== 'object' || value === null) return value
    if (field === 'labels' && !this.#withNames) return Object.keys(value).map(() => '[label]')
    // An entry of the configuration names its field in `key`.
    const setting = 'key' in value && typeof value.key === 'string' ? value.key : 'value'
    return Object.fromEntries(
      Object.entries(value).map(([key, item]) => [key, this.json(item, key === 'value' ? setting : key)]),
    )
  }

  /** For `db.hq=8000` and `db.hq.internal`: `text` skips names that are as short as ordinary words. */
  #withoutName(setting: string): string {
    const shown = (label: string) => (label.length < NAME_LENGTH_MIN && this.#names.get(label)) || label
    return setting.replace(/^[^=]*/, (name) => name.split('.').map(shown).join('.'))
  }

  /** Replaces the names in an entry's fields, also where the entry repeats them, and all names under `.internal`. */
  #withoutNamedFields(entry: string, keep: (shown: string) => string): string {
    const kinds = new Map<string, string>()
    for (const [value, key, jsonKey = ''] of entry.matchAll(NAME_FIELD))
      if (isName(withoutPort(value))) kinds.set(withoutPort(value), key ?? jsonKey)
    return entry.replace(NAME_FIELD_OR_WORD, (value, key?: string, jsonKey?: string) => {
      const name = withoutPort(value)
      const kind = kinds.get(name) ?? (name.endsWith('.internal') ? 'host' : undefined)
      if (kind === undefined || ((key ?? jsonKey) === undefined && name.length < NAME_LENGTH_MIN)) return value
      return keep(this.#names.get(name) ?? this.#pseudonym(kind, name)) + value.slice(name.length)
    })
  }

  #pseudonym(kind: string, id: string): string {
    const known = this.#pseudonyms.get(id)
    if (known !== undefined) return known
    const made = this.#next(kind)
    this.#pseudonyms.set(id, made)
    return made
  }

  #next(kind: string): string {
    const count = (this.#counts.get(kind) ?? 0) + 1
    this.#counts.set(kind, count)
    return `${kind}-${count}`
  }
}

/** Matches fields whose value is always secret. */
const SECRET_KEY = /pass(word|phrase)|secret|token$|api_?key/i

/** Fields that may hold a token or name a company, each with the part that is safe to show. */
const FIELDS = new Map<string, (value: string) => string>([
  ['check', (check) => (check.startsWith('http:') ? 'http:/[path]' : check)],
  ['services', (offer) => offer.replace(/\?.*/s, '?[query]')],
  ['upstreams', originOf],
  ['registries', originOf],
  ['trusted_keys', (key) => (key.startsWith('cache.nixos.org-') ? key : '[key]')],
  ['web_hosts', () => '[host]'],
  ['private_paths', () => '[pattern]'],
  ['signed_images', () => '[pattern]'],
])

function originOf(url: string): string {
  const { origin, href } = URL.parse(url) ?? { origin: '[value]', href: '' }
  return href === `${origin}/` ? origin : `${origin}/[path]`
}

function withoutPort(value: string): string {
  return isIPv6(value) ? value : value.replace(/:\d{1,5}$/, '')
}

/** Addresses and peer ids have their own rules, and the rest identify nobody. */
function isName(value: string): boolean {
  return isIP(value) === 0 && !/^(?:12D3KooW\w+|open|localhost|undernet|\[\])$/.test(value)
}

/** Loopback addresses identify nobody and are kept. */
function shortAddresses(text: string): string {
  return text
    .replace(/(?<![\d.])(\d{1,3})\.(\d{1,3})\.\d{1,3}\.\d{1,3}(?!\.?\d)/g, (address, a: string, b: string) =>
      a === '127' || address === '0.0.0.0' ? address : `${a}.${b}.x.x`,
    )
    .replace(/(?<![\w.])[0-9a-f]*:[0-9a-f:.]*:[0-9a-f.]*/gi, (candidate) => {
      // A port or punctuation may follow.
      const address = [candidate, withoutPort(candidate.replace(/(?::|\.{1,3})$/, ''))].find((one) => isIPv6(one))
      if (address === undefined || address === '::1' || address === '::') return candidate
      return `${address.split(':').slice(0, 2).join(':').replace(/:$/, '')}::x${candidate.slice(address.length)}`
    })
}
