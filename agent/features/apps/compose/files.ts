/** Reads the compose files of one project, and copies into each what it includes ("Include" in the Compose specification). */

import { dirname, resolve } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { decodeText } from '../../../base/user-text.ts'
import { merged, parseTree, type Scope, type Tree } from './document.ts'
import { envFileIn, FILE_BYTES_MAX } from './environment.ts'
import { Field } from './field.ts'
import type { Findings } from './findings.ts'
import { readLocalFile, shown } from './local-file.ts'
import { checkSchema, plain } from './schema.ts'
import { type Lookup, parseEnvFile } from './variables.ts'

/** Those that `extends` and `include` name, with their env files. */
const FILES_MAX = 64

/** The top-level keys that declare things by name. */
export const SECTIONS = ['services', 'volumes', 'networks', 'secrets', 'configs'] as const

/** Each method returns undefined if a file cannot be read or parsed; `findings` then says why. */
export class ComposeFiles {
  readonly #findings: Findings
  /** By the variables with which they were read, and then by path. */
  readonly #extended = new Map<Lookup, Map<string, Tree | undefined>>()
  #count = 0

  constructor(findings: Findings) {
    this.#findings = findings
  }

  /** `above` has the paths of the files that include this one. */
  load(path: string, text: string, scope: Scope, above: readonly string[] = []): Tree | undefined {
    const tree = this.#parse(path, text, scope)
    if (tree?.kind !== 'map' || !tree.entries.has('include')) return tree
    const include = new Field('', tree, this.#findings).get('include')
    const entries = new Map([...tree.entries].filter(([key]) => key !== 'include'))
    for (const item of include?.items() ?? []) {
      const included = this.#included(item, [...above, resolve(path)])
      // Without it, each use of what it declares would be refused as well.
      if (included === undefined) return undefined
      this.#copy(included, entries)
    }
    include?.refuseUnread()
    return { ...tree, entries }
  }

  /** The file that `extends` names. */
  extended(named: Field): Tree | undefined {
    const { lookup } = named.tree
    const path = named.path
    const known = this.#extended.get(lookup) ?? new Map<string, Tree | undefined>()
    this.#extended.set(lookup, known)
    if (known.has(path)) return known.get(path)
    const text = this.#read(named, path)
    if (text !== undefined) known.set(path, this.#parse(path, text, { directory: dirname(path), lookup }))
    return known.get(path)
  }

  #included(item: Field, above: readonly string[]): Tree | undefined {
    const files = (item.isMap ? item.get('path') : item)?.items() ?? []
    if (files[0] === undefined) return refused(item, 'needs a `path`')
    const given = item.get('project_directory')
    const directory = given ? given.path : dirname(files[0].path)
    const scope = { directory, lookup: this.#variablesOf(item, directory) }
    let whole: Tree | undefined
    for (const file of files) {
      const path = file.path
      if (/^(\w+:\/\/|git@)/.test(file.text)) return refused(file, 'must be a file; download it first')
      if (above.includes(path)) return refused(file, `goes in a circle: ${shown(path)} includes this file`)
      const text = this.#read(file, path)
      const tree = text === undefined ? undefined : this.load(path, text, scope, above)
      if (tree === undefined) return undefined
      whole = whole === undefined ? tree : merged(whole, tree)
    }
    return whole
  }

  /** Those of the including file come before the included project's own. */
  #variablesOf(item: Field, directory: string): Lookup {
    const outer = item.tree.lookup
    const named = item.get('env_file')?.items()
    const usual = envFileIn(directory)
    const files = named?.map((one) => [one, one.path] as const) ?? (usual ? [[item, usual] as const] : [])
    const values = new Map<string, string>()
    const lookup: Lookup = (name) => outer(name) ?? values.get(name)
    for (const [from, path] of files) {
      const text = this.#read(from, path) ?? ''
      for (const [name, value] of parseEnvFile(shown(path), text, lookup, this.#findings)) values.set(name, value)
    }
    return lookup
  }

  /** As in Docker, two files may declare the same name only if they agree. */
  #copy(included: Tree, into: Map<string, Tree>): void {
    const root = new Field('', included, this.#findings)
    root.get('version')
    root.get('name')?.skip('an included file belongs to the project that includes it')
    for (const key of SECTIONS) {
      const section = root.get(key)
      section?.allowUnused()
      if (section?.tree.kind !== 'map') continue
      const own = into.get(key)
      const entries = new Map(own?.kind === 'map' ? own.entries : [])
      const hasPaths = key !== 'volumes' && key !== 'networks'
      for (const [name, tree] of section.tree.entries) {
        const other = entries.get(name)
        if (other === undefined) entries.set(name, tree)
        else if (!isDeepStrictEqual(plain(other), plain(tree)) || (hasPaths && other.directory !== tree.directory))
          this.#findings.refuse(tree, `${key}.${name}`, `${other.file} declares it differently; rename one`)
      }
      into.set(key, { ...(own ?? section.tree), kind: 'map', entries })
    }
    root.refuseUnread()
  }

  #parse(path: string, text: string, scope: Scope): Tree | undefined {
    const tree = parseTree({ file: shown(path), ...scope }, text, this.#findings)
    if (tree !== undefined) checkSchema(tree, this.#findings)
    return tree
  }

  #read(from: Field, path: string): string | undefined {
    const file =
      this.#count < FILES_MAX
        ? readLocalFile(path, FILE_BYTES_MAX, this.#findings.paths)
        : { fault: 'is one file too many' }
    if (!('bytes' in file)) return refused(from, `${shown(path)} ${file.fault}`)
    this.#count++
    return decodeText(file.bytes)
  }
}

function refused(field: Field, message: string): undefined {
  field.refuse(message)
  return undefined
}
