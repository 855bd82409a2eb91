/**
 * Credentials for private binary caches, from a netrc file like the one that Nix's `netrc-file` names. The file is reread while the agent runs,
 * because tokens get rotated. A `default` entry is ignored: it would send a password to public caches, too.
 * https://everything.curl.dev/usingcurl/netrc.html
 */

import { readFile, stat } from 'node:fs/promises'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { decodeText, encodingFault, splitLines } from '../../../base/user-text.ts'
import type { Warning } from '../../../tools/api/schemas.ts'

/** A machine uses a handful of caches. */
const FILE_BYTES_MAX = 1024 * 1024
/** A closure takes thousands of requests, which share one read. */
const FRESH_MS = 5_000

/** A word, perhaps in quotes. */
const WORD = /"((?:[^"\\]|\\.)*)"|\S+/g
/** Nix, too, looks for the host alone. */
const MORE_THAN_A_HOST = /[/@]|^[^:]*:\d+$/

type Login = { login?: string; password?: string }
/** `fault` is about the first line that is not understood, and repeats nothing of it. */
type Parsed = { logins: Map<string, Login>; fault?: string }

export class Netrc {
  readonly #file: string
  readonly #log: Log
  #cached: { logins: Promise<Map<string, Login>>; untilMs: number }
  #fault: string | undefined

  constructor(file: string, log: Log) {
    this.#file = file
    this.#log = log
    // At once, so that a fault shows in the status after a restart.
    this.#cached = { logins: this.#read(), untilMs: 0 }
  }

  /** The Authorization header for a host; undefined if the file has no entry for it or cannot be read. */
  async authorization(hostname: string): Promise<string | undefined> {
    if (this.#cached.untilMs < performance.now())
      this.#cached = { logins: this.#read(), untilMs: performance.now() + FRESH_MS }
    const found = (await this.#cached.logins).get(hostname.replaceAll(/^\[|\]$/g, ''))
    // attic and Cachix write a password only.
    return found && `Basic ${Buffer.from(`${found.login ?? ''}:${found.password ?? ''}`).toString('base64')}`
  }

  /** What was wrong when the file was last read. */
  warnings(): Warning[] {
    if (this.#fault === undefined) return []
    const next = 'Correct the file. An entry looks like: machine cache.example.org login NAME password "SECRET"'
    return [{ code: 'netrc.invalid', message: `the netrc file ${this.#file} ${this.#fault}`, next }]
  }

  async #read(): Promise<Map<string, Login>> {
    let parsed: Parsed
    try {
      if ((await stat(this.#file)).size > FILE_BYTES_MAX) throw new Error('it is too large')
      parsed = parseNetrc(decodeText(await readFile(this.#file)))
    } catch (error) {
      parsed = { logins: new Map(), fault: `cannot be read: ${reasonOf(error)}` }
    }
    if (parsed.fault !== undefined && parsed.fault !== this.#fault)
      this.#log.warn({ file: this.#file, reason: parsed.fault }, 'netrc.read_failed')
    this.#fault = parsed.fault
    return parsed.logins
  }
}

/** The first entry of each machine. A `#` starts a comment unless a value is due, since a password may begin with one. */
export function parseNetrc(text: string): Parsed {
  const parsed: Parsed = { logins: new Map() }
  let entry: Login = {}
  /** The keyword whose value comes next. */
  let due: string | undefined
  let isMacro = false
  for (const [at, line] of splitLines(text).entries()) {
    const refuse = (why: string | undefined) => {
      if (why !== undefined) parsed.fault ??= `has a fault: line ${at + 1} ${why}`
    }
    // A macro ends at an empty line.
    isMacro = isMacro ? line.trim() !== '' : due === undefined && /^\s*macdef\b/.test(line)
    if (isMacro || /^\s*#/.test(line)) continue
    for (const [written, quoted] of line.matchAll(WORD)) {
      if (due === undefined && written.startsWith('#')) break
      refuse(encodingFault(written))
      if (quoted === undefined && written.startsWith('"')) refuse('has a quote that is not closed')
      const word = quoted?.replaceAll(/\\(.)/g, '$1') ?? written
      const [keyword, lower] = [due, word.toLowerCase()]
      due = undefined
      if (keyword === 'login' || keyword === 'password') entry[keyword] = word
      else if (keyword === 'machine' && MORE_THAN_A_HOST.test(word))
        refuse('must name a host alone after `machine`, without https://, a port or a path')
      else if (keyword === 'machine') parsed.logins.getOrInsert(lower, entry)
      else if (keyword === undefined) {
        if (lower === 'machine' || lower === 'default') entry = {}
        if (/^(machine|login|password|account)$/.test(lower)) due = lower
        else if (lower !== 'default')
          refuse('has a word that is no keyword; put a password with spaces in double quotes')
      }
    }
  }
  if (due !== undefined) parsed.fault ??= `ends after \`${due}\`, without its value`
  return parsed
}
