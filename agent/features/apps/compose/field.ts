/**
 * One key of a compose file. A field remembers which of its keys were read, so that `refuseUnread` can refuse all the others: a key that no
 * code knows cannot be dropped by accident. A value of the wrong form is refused, and read as undefined.
 */

import { homedir } from 'node:os'
import { resolve } from 'node:path'
import { reasonOf } from '../../../base/error.ts'
import { parseDuration, parseSize } from '../../../tools/config/quantities.ts'
import { entriesOf, keyOf, type Tree } from './document.ts'
import type { Findings } from './findings.ts'

export const EXTENSION = 'x-undernet'

export class Field {
  readonly key: string
  readonly tree: Tree
  readonly #findings: Findings
  readonly #read = new Map<string | number, Field>()
  #isSettled = false
  #allowsUnused = false

  constructor(key: string, tree: Tree, findings: Findings) {
    this.key = key
    this.tree = tree
    this.#findings = findings
  }

  get isMap(): boolean {
    return this.tree.kind === 'map'
  }

  get isList(): boolean {
    return this.tree.kind === 'list'
  }

  get isNull(): boolean {
    return this.tree.kind === 'scalar' && this.tree.value === null
  }

  get text(): string {
    if (this.tree.kind === 'scalar') return this.tree.text
    this.refuse('must be text')
    return ''
  }

  /** Of a variable, a label or the like. As in Docker, a number without quotes loses its spelling. */
  get value(): string {
    const number = this.tree.kind === 'scalar' ? this.tree.number : undefined
    if (number !== undefined && number !== this.text)
      this.note('is read as a number and written differently, as in Docker; put it in quotes to keep it as it is')
    return number ?? this.text
  }

  /** The local file or directory that it names. */
  get path(): string {
    return resolve(this.tree.directory, this.text.replace(/^~(?=\/|$)/, homedir))
  }

  /** Undefined if the key is missing or has no value. */
  get(name: string): Field | undefined {
    const field = this.entry(name)
    return field?.isNull ? undefined : field
  }

  /** Also finds a key without a value, which is how volumes and networks are usually declared. */
  entry(name: string): Field | undefined {
    const tree = this.tree.kind === 'map' ? this.tree.entries.get(name) : undefined
    return tree && this.#child(name, tree)
  }

  /** Of a mapping, or of a list of `NAME=VALUE`. */
  entries(): [string, Field][] {
    return [...new Map(entriesOf(this.tree))].map(([name, tree]) => [name, this.#child(name, tree)])
  }

  /** A single value counts as a list of one. */
  items(): Field[] {
    return this.tree.kind === 'list' ? this.tree.items.map((tree, at) => this.#child(at, tree)) : [this]
  }

  flag(): boolean {
    if (/^(true|y|yes|on)$/i.test(this.text)) return true
    if (!/^(false|n|no|off)$/i.test(this.text)) this.refuse('must be true or false')
    return false
  }

  number(): number | undefined {
    return /^-?(\d+(\.\d*)?|\.\d+)$/.test(this.text) ? Number(this.text) : this.#expected('a number')
  }

  /** As in Docker, `1kb` is 1,024 bytes. */
  bytes(): number | undefined {
    return this.#quantity((text) => parseSize(text, { isBinary: true, allowsBare: true }))
  }

  ms(): number | undefined {
    return this.#quantity(parseDuration)
  }

  /** Permissions. Only a number without a leading zero is decimal. */
  mode(): number | undefined {
    const isNumber = this.tree.kind === 'scalar' && typeof this.tree.value === 'number'
    if (isNumber && /^[1-9]\d*$/.test(this.text)) return Number(this.text)
    const [, digits] = /^(?:0o)?([0-7]{1,5})$/.exec(this.text) ?? []
    return digits === undefined ? this.#expected('permissions, such as 0440') : Number.parseInt(digits, 8)
  }

  refuse(message: string): void {
    this.#isSettled = true
    this.#findings.refuse(this.tree, this.key, message)
  }

  /** Tells the user what is done differently from Docker. */
  note(message: string): void {
    this.#findings.note(this.tree, this.key, message)
  }

  /** Accepts this key and all below it without acting on them, and tells the user. */
  skip(why: string): void {
    this.#isSettled = true
    this.note(`has no effect: ${why}`)
  }

  /** Keys directly below this one may stay unread. */
  allowUnused(): void {
    this.#allowsUnused = true
  }

  /** Refuses every key below this one that was not read. Other tools' extensions (`x-`) are theirs. */
  refuseUnread(): void {
    if (this.#isSettled) return
    for (const field of this.#read.values()) field.refuseUnread()
    if (this.tree.kind !== 'map' || this.#allowsUnused) return
    for (const [name, tree] of this.tree.entries)
      if (!this.#read.has(name) && (name === EXTENSION || !name.startsWith('x-')))
        this.#findings.refuse(tree, keyOf(this.key, name), 'is not supported')
  }

  #child(name: string | number, tree: Tree): Field {
    const key = typeof name === 'number' ? `${this.key}[${name}]` : keyOf(this.key, name)
    const field = this.#read.get(name) ?? new Field(key, tree, this.#findings)
    this.#read.set(name, field)
    return field
  }

  #quantity(parse: (text: string) => number): number | undefined {
    try {
      return parse(this.text)
    } catch (error) {
      this.refuse(`${reasonOf(error)}, not ${JSON.stringify(this.text)}`)
      return undefined
    }
  }

  #expected(what: string): undefined {
    this.refuse(`must be ${what}, not ${JSON.stringify(this.text)}`)
    return undefined
  }
}
