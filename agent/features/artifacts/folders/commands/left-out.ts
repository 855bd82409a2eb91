/**
 * Decides what `agent publish` leaves out of a folder: what its ignore files list, and what looks like a secret.
 *
 * Ignore files have the syntax of gitignore(5), and apply to their directory and those below. Every `.undernetignore` outranks every
 * `.gitignore`. Only the former can bring a secret back, with `!`: that git tracks a file says nothing about who may read it.
 */

import { readFileSync, readSync, type Stats } from 'node:fs'
import { basename } from 'node:path'
import { parentOf } from '../../../../../protocols/artifact/outline.ts'
import { pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { decodeText, encodingFault, splitLines } from '../../../../base/user-text.ts'
import { type Directory, stampOf, unlessGone } from './directory.ts'

export const IGNORE_FILE = '.undernetignore'
const GIT_IGNORE_FILE = '.gitignore'
const IGNORE_BYTES_MAX = 1024 * 1024
/** Larger files are not read. A key with its chain of certificates takes half of this. */
const KEY_BYTES_MAX = 32 * 1024

const REPOSITORY = /^\.(git|hg|svn|jj)$/
const CREDENTIALS = /^\.env\..*|\.env$|^\.(envrc|netrc|pgpass|git-credentials)$/i
const LOGINS = /^\.(aws|azure|gnupg|kube)$/
const TEMPLATE = /\.(example|sample|template|dist)$/i
/** Only for small files: `.key` is also a presentation. */
const KEY_NAME = /^id_(rsa|dsa|ecdsa|ed25519)(_sk)?$|\.(key|p12|pfx|ppk|jks)$/i
const PEM = '-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY( BLOCK)?-----'
/** Further down, and in JSON, the header must be followed by a key: programs and manuals mention it too. */
const KEY_TEXT = new RegExp(
  `^\\W*${PEM}|${PEM}(\\s|\\\\[rn])+([\\w+/]{60}|Proc-Type:)|AGE-SECRET-KEY-1[A-Z0-9]{58}|^\\W*PuTTY-User-Key-File-`,
)

/** `isByName`: the name does not begin with a wildcard. */
type Rule = {
  file: string
  base: string
  pattern: RegExp
  isException: boolean
  isForDirectories: boolean
  isByName: boolean
}
/** The rules that apply in a directory, the strongest last. */
type Scope = { git: readonly Rule[]; own: readonly Rule[] }
export type LeftOut = { why: string; isSecret: boolean }

export class Exclusions {
  readonly #withSecrets: boolean
  #scopes = new Map<string, Scope>()
  /** The stamps of files that are known to be no keys, in this scan and the previous one. */
  #harmless = { now: new Set<string>(), before: new Set<string>() }

  constructor({ withSecrets = false } = {}) {
    this.#withSecrets = withSecrets
  }

  /** Call for each directory before its entries are judged; the root begins a scan. @throws if its ignore file cannot be read */
  enter(root: Directory, path: string, names: readonly string[]): void {
    if (path === '') {
      this.#scopes = new Map()
      this.#harmless = { now: new Set(), before: this.#harmless.now }
    }
    const outer = this.#scopes.get(parentOf(path)) ?? { git: [], own: [] }
    const base = path === '' ? '' : `${path}/`
    const extended = (rules: readonly Rule[], name: string) =>
      names.includes(name)
        ? [...rules, ...linesOf(root, base + name).flatMap((line) => ruleOf(line, pathText(base), name) ?? [])]
        : rules
    this.#scopes.set(path, { git: extended(outer.git, GIT_IGNORE_FILE), own: extended(outer.own, IGNORE_FILE) })
  }

  /** Undefined if the entry is published. */
  judge(root: Directory, path: string, stats: Stats, { isUnreadable = false } = {}): LeftOut | undefined {
    if (path === '') return undefined
    const text = pathText(path)
    const scope = this.#scopes.get(parentOf(path))
    const matches = ({ base, pattern, isForDirectories }: Rule) =>
      (stats.isDirectory() || !isForDirectories) && pattern.test(text.slice(base.length))
    const own = scope?.own.findLast(matches)
    const rule = own ?? scope?.git.findLast(matches)
    if (rule && !rule.isException) return { why: `listed in ${rule.file}`, isSecret: false }
    // `!*/` and `!*.pem` are about what else is ignored, and do not mean secrets.
    if (this.#withSecrets || isUnreadable || own?.isByName) return undefined
    const why = this.#secretIn(root, path, stats)
    return why === undefined ? undefined : { why, isSecret: true }
  }

  #secretIn(root: Directory, path: string, stats: Stats): string | undefined {
    const name = basename(path)
    if (REPOSITORY.test(name)) return 'the history and settings of a repository'
    if (stats.isDirectory()) return LOGINS.test(name) ? 'likely to hold passwords' : undefined
    if (CREDENTIALS.test(name) && !TEMPLATE.test(name)) return 'likely to hold passwords'
    if (!stats.isFile() || stats.size > KEY_BYTES_MAX) return undefined
    return KEY_NAME.test(name) || this.#hasKey(root, path, stats) ? 'likely to hold a private key' : undefined
  }

  #hasKey(root: Directory, path: string, stats: Stats): boolean {
    const stamp = `${stampOf(stats)} ${path}`
    const read = () => {
      using file = root.open(path)
      const bytes = Buffer.allocUnsafe(KEY_BYTES_MAX)
      // A key is ASCII, so without the zero bytes it looks the same in every encoding.
      return KEY_TEXT.test(bytes.toString('latin1', 0, readSync(file.fd, bytes)).replaceAll('\0', ''))
    }
    if (!this.#harmless.before.has(stamp) && unlessGone(read)) return true
    this.#harmless.now.add(stamp)
    return false
  }
}

function linesOf(root: Directory, path: string): string[] {
  const stats = root.stat(path)
  if (!stats?.isFile() || stats.size > IGNORE_BYTES_MAX) {
    // git passes over these too.
    if (stats === undefined || basename(path) === GIT_IGNORE_FILE) return []
    throw new AgentError('usage', `${pathText(path)} must be a plain file of at most 1 MiB, and not a link`, {
      next: 'Nothing new was published. Put a copy in its place.',
    })
  }
  using file = root.open(path)
  return splitLines(decodeText(readFileSync(file.fd)))
}

/** @throws {AgentError} `usage` for a pattern that could not do what it was meant to */
function ruleOf(line: string, base: string, name: string): Rule | undefined {
  const trimmed = line.replace(/(?<!\\)[ \t]+$/, '')
  if (trimmed === '' || trimmed.startsWith('#')) return undefined
  const glob = trimmed.replace(/^!/, '').replace(/\/$/, '')
  const parts = glob.replace(/^\.?\//, '').split('/')
  const source = parts.map((part, at) => {
    if (at === parts.length - 1) return part === '**' ? '.+' : sourceOf(part)
    return part === '**' ? '(?:[^/]+/)*' : `${sourceOf(part)}/`
  })
  const file = base + name
  const fault = encodingFault(trimmed)
  if (fault !== undefined)
    throw new AgentError('usage', `a pattern in ${file} ${fault}`, { next: 'Nothing new was published.' })
  try {
    const pattern = new RegExp(`${glob.includes('/') ? '^' : '(?:^|/)'}${source.join('')}$`, 'su')
    const isByName = !/^[*?]/.test(parts.at(-1) ?? '')
    return {
      file,
      base,
      pattern,
      isByName,
      isException: trimmed.startsWith('!'),
      isForDirectories: trimmed.endsWith('/'),
    }
  } catch (cause) {
    throw new AgentError('usage', `${file} has an invalid pattern: ${trimmed}`, {
      cause,
      next: 'Nothing new was published.',
    })
  }
}

/** The regular expression for one name. */
function sourceOf(glob: string): string {
  return glob.replace(/\\(.)|\*+|\[([!^]?)(\]?[^\]]*)\]|./gsu, (all, escaped?: string, not?: string, set?: string) => {
    if (set) return `[${not ? '^/' : ''}${set.replace(/\\?([^-])/gsu, (_, one: string) => RegExp.escape(one))}]`
    if (all === '?') return '[^/]'
    return all.startsWith('*') ? '[^/]*' : RegExp.escape(escaped ?? all)
  })
}
