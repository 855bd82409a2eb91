/**
 * Turns one compose file into a tree in which every value knows its line. Aliases, merge keys and variables are resolved here, and the tree
 * is bounded however the file was written. `merged` follows "Merge and override" of the Compose specification.
 */
import { isAlias, isMap, isScalar, isSeq, Lexer, LineCounter, type ParsedNode, parseDocument } from 'yaml'
import type { Findings, Place } from './findings.ts'
import { respelled } from './numbers.ts'
import { interpolate, type Lookup } from './variables.ts'

/** With aliases and variables expanded. A value weighs its text and VALUE_WEIGHT. */
const WEIGHT_MAX = 4 * 1024 * 1024
const VALUE_WEIGHT = 64
const DEPTH_MAX = 32
/** Counted before any value is built. A line such as `  image: nginx` has eight. */
const TOKENS_MAX = 50_000
/** The longest list that an app can have is its command. */
const LIST_LENGTH_MAX = 1_024

/** An override replaces these lists. It appends to all others. */
const REPLACED = new Set(['command', 'entrypoint', 'test'])
/** Each is either one text or a list. */
const ONE_OR_MORE = new Set(['env_file', 'label_file', 'dns', 'dns_opt', 'dns_search', 'tmpfs'])
/** Their keys are the user's own, and a later value replaces an earlier one, even if it is empty. */
const RECORDS = new Set(['environment', 'labels', 'sysctls', 'args', 'additional_contexts'])
/** The keys of the file lie at depth 1, so here are the names of services, volumes and the like. */
const NAME_DEPTH = 2

/** Relative paths in a file start at `directory`. An included file has variables of its own. */
export type Scope = { directory: string; lookup: Lookup }
type Source = Scope & { file: string }
type Shape =
  /** `text` is as written: `1.10`, `0440`. `number` is the same as Docker would pass it on: `1.1`, `288`. */
  | { kind: 'scalar'; value: string | number | boolean | null; text: string; number?: string | undefined }
  | { kind: 'list'; items: Tree[] }
  | { kind: 'map'; entries: Map<string, Tree> }
export type Tree = Place & Source & Shape & { tag?: '!reset' | '!override' }

/** Undefined if the file cannot be parsed; `findings` then says why. */
export function parseTree(source: Source, text: string, findings: Findings): Tree | undefined {
  const lines = new LineCounter()
  const placeOf = (offset: number) => ({ ...source, line: Math.max(1, lines.linePos(offset).line) })
  if (!new Lexer().lex(text).drop(TOKENS_MAX).next().done) {
    findings.refuse(placeOf(0), '', 'the file is too large; split it and use `include`')
    return undefined
  }
  // The library takes quadratic time to find duplicate keys, also in `!!omap`, and to find anchors.
  const options = { uniqueKeys: false, resolveKnownTags: false, schema: 'core' }
  const document = parseDocument(text, { ...options, lineCounter: lines, prettyErrors: false })
  const [fault] = document.errors
  if (fault !== undefined || !isMap(document.contents)) {
    const message = fault ? `not valid YAML: ${fault.message}` : 'expected a compose file, with a key `services`'
    findings.refuse(placeOf(fault?.pos[0] ?? 0), '', message)
    return undefined
  }

  const anchors = new Map<string, { tree: Tree; weight: number; height: number }>()
  let weight = 0
  let deepest = 0
  let isTooLarge = false

  const convert = (node: ParsedNode | null, place: Place & Source, key: string, depth: number): Tree => {
    const nothing: Tree = { ...place, kind: 'scalar', value: null, text: '' }
    const anchored = isAlias(node) ? anchors.get(node.source) : undefined
    const [weightBefore, deepestBefore] = [weight, deepest]
    weight += key.length + (anchored?.weight ?? VALUE_WEIGHT)
    deepest = depth + (anchored?.height ?? 0)
    if (!isTooLarge && (weight > WEIGHT_MAX || deepest > DEPTH_MAX)) {
      findings.refuse(place, key, 'the file is too large or too deeply nested once its aliases are expanded')
      isTooLarge = true
    }
    if (isAlias(node) && !anchored && !isTooLarge) findings.refuse(place, key, `*${node.source} is not defined above`)
    let tree = anchored ? { ...anchored.tree, ...place } : nothing
    if (node !== null && !isAlias(node) && !isTooLarge) {
      tree = { ...place, ...shapeOf(node, place, key, depth) }
      if (node.tag === '!reset' || node.tag === '!override') tree.tag = node.tag
      else if (node.tag?.startsWith('!')) findings.refuse(place, key, `the tag ${node.tag} is not known`)
      if (node.anchor) anchors.set(node.anchor, { tree, weight: weight - weightBefore, height: deepest - depth })
    }
    deepest = Math.max(deepest, deepestBefore)
    return tree
  }

  const shapeOf = (node: ParsedNode, place: Place, key: string, depth: number): Shape => {
    if (isSeq(node)) {
      if (node.items.length > LIST_LENGTH_MAX) findings.refuse(place, key, `has more than ${LIST_LENGTH_MAX} items`)
      const items = (node.items as ParsedNode[]).slice(0, LIST_LENGTH_MAX)
      return {
        kind: 'list',
        items: items.map((item, at) => convert(item, placeOf(item.range?.[0] ?? 0), `${key}[${at}]`, depth + 1)),
      }
    }
    if (isMap(node)) {
      const own = new Map<string, Tree>()
      const inherited = new Map<string, Tree>()
      for (const pair of node.items) {
        const name = isScalar(pair.key) ? pair.key.source : ''
        const at = placeOf(pair.key?.range[0] ?? node.range[0])
        const value = convert(pair.value, at, keyOf(key, name), depth + 1)
        if (isTooLarge) break
        if (name === '' || own.has(name))
          findings.refuse(at, keyOf(key, name), name === '' ? 'a key must be a word' : 'appears twice')
        else if (name !== '<<') own.set(name, value)
        else
          for (const base of value.kind === 'list' ? value.items : [value]) {
            if (base.kind !== 'map') findings.refuse(at, keyOf(key, name), 'only a mapping can be merged')
            else for (const [one, tree] of base.entries) if (!inherited.has(one)) inherited.set(one, tree)
          }
      }
      return { kind: 'map', entries: new Map([...inherited, ...own]) }
    }
    const { value, source: written, type } = node as { value: unknown; source: string; type: string }
    const number = type === 'PLAIN' && node.tag === undefined ? respelled(written) : undefined
    if (value === null) return { kind: 'scalar', value, text: '' }
    if (typeof value === 'boolean') return { kind: 'scalar', value, text: String(value) }
    if (typeof value === 'number') return { kind: 'scalar', value, text: written, number }
    const text = interpolate(written, source.lookup, {
      refuse: (message) => findings.refuse(place, key, message),
      note: (message) => findings.note(place, key, message),
    })
    weight += text.length
    return { kind: 'scalar', value: text, text, number }
  }

  const tree = convert(document.contents, placeOf(0), '', 0)
  return isTooLarge ? undefined : tree
}

export function keyOf(parent: string, name: string): string {
  return parent === '' ? name : `${parent}.${name}`
}

/**
 * Lists are appended to each other. Their readers let a later port or mount replace an earlier one. `path` has the keys that lead to both trees, from
 * the top of the file.
 */
export function merged(base: Tree | undefined, over: Tree, path: readonly string[] = []): Tree {
  const keyAt = (depth: number) => (depth > NAME_DEPTH ? (path[depth - 1] ?? '') : '')
  const [name, parent] = [keyAt(path.length), keyAt(path.length - 1)]
  if (RECORDS.has(parent)) return over
  const kept = over.tag === '!override' || (REPLACED.has(name) && over.kind !== 'map') ? undefined : base
  if (kept !== undefined && over.kind === 'scalar' && over.value === null) return kept
  const isAppended = ONE_OR_MORE.has(name) || name === 'extra_hosts' || (over.kind === 'list' && kept?.kind === 'list')
  if (kept !== undefined && isAppended && parent !== 'depends_on' && parent !== 'networks')
    return { ...over, kind: 'list', items: [...itemsOf(kept), ...itemsOf(over)] }
  if (over.kind !== 'map' && kept?.kind !== 'map') return over
  if (over.kind === 'scalar' && name !== 'build') return over
  const entries = new Map(kept === undefined ? [] : entriesOf(kept, name))
  for (const [key, value] of entriesOf(over, name)) {
    const isBare = name === 'depends_on' && over.kind === 'list'
    if (value.tag === '!reset') entries.delete(key)
    else entries.set(key, merged(entries.get(key), isBare ? plainDependency(value) : value, [...path, key]))
  }
  return { ...over, kind: 'map', entries }
}

/** What a name in a list of `depends_on` stands for. */
function plainDependency(at: Tree): Tree {
  const scalar = (text: string): Tree => ({ ...at, kind: 'scalar', value: text, text })
  const entries = { condition: scalar('service_started'), required: scalar('true') }
  return { ...at, kind: 'map', entries: new Map(Object.entries(entries)) }
}

function itemsOf(tree: Tree): Tree[] {
  return tree.kind === 'list' ? tree.items : [tree]
}

/** Reads a list of `NAME=VALUE` or `NAME` as the mapping that it stands for, and likewise `build: DIRECTORY`. */
export function entriesOf(tree: Tree, name = ''): [string, Tree][] {
  if (tree.kind === 'map') return [...tree.entries]
  if (tree.kind === 'scalar') return name === 'build' ? [['context', tree]] : []
  return tree.items.map((item) => {
    const text = item.kind === 'scalar' ? item.text : ''
    const at = text.indexOf('=')
    const value = at === -1 ? null : text.slice(at + 1)
    return [
      at === -1 ? text : text.slice(0, at),
      { ...item, kind: 'scalar', value, text: value ?? '', number: undefined },
    ]
  })
}
