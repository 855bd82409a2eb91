/**
 * Checks a compose file against the official schema.
 *
 * compose-spec.json is an unchanged copy of schema/compose-spec.json in https://github.com/compose-spec/compose-spec at commit
 * 170098ba07d9f53c383a41bfd4c5166b0a4529a6. Copyright 2020 The Compose Specification Authors, under the Apache License 2.0.
 */
import { Ajv, type ErrorObject, type ValidateFunction } from 'ajv'
import specification from './compose-spec.json' with { type: 'json' }
import { keyOf, type Tree } from './document.ts'
import type { Findings } from './findings.ts'

const TYPE_NAMES: Readonly<Record<string, string>> = {
  object: 'a mapping',
  array: 'a list',
  string: 'text',
  integer: 'a whole number',
  number: 'a number',
  boolean: 'true or false',
  null: 'empty',
}

let validate: ValidateFunction | undefined

export function checkSchema(tree: Tree, findings: Findings): void {
  // Without these options, compiling takes longer than the rest of the command.
  const options = { meta: false, validateSchema: false, inlineRefs: false, code: { optimize: false } }
  // An item that is listed twice does no harm, and looking for one takes quadratic time.
  validate ??= new Ajv({ ...options, allErrors: true, strict: false })
    .removeKeyword('uniqueItems')
    .compile(specification)
  if (validate(plain(tree))) return

  // Where the schema offers several forms, each reports an error. The one that got furthest is the form that was meant.
  const byPath = Map.groupBy(validate.errors ?? [], pathOf)
  const parents = new Set([...byPath.keys()].flatMap(parentsOf))
  for (const [path, errors] of byPath) {
    if (parents.has(path)) continue
    const { found, key } = locate(tree, path)
    findings.refuse(found, key, messageOf(errors))
  }
}

export function plain(tree: Tree): unknown {
  if (tree.kind === 'scalar') return tree.value
  if (tree.kind === 'list') return tree.items.map(plain)
  const entries = [...tree.entries].filter(([, value]) => value.tag !== '!reset')
  return Object.fromEntries(entries.map(([key, value]) => [key, plain(value)]))
}

/** A JSON pointer. */
function pathOf({ instancePath, params }: ErrorObject): string {
  const unknown = params.additionalProperty as string | undefined
  return unknown === undefined ? instancePath : `${instancePath}/${unknown.replaceAll('~', '~0').replaceAll('/', '~1')}`
}

function parentsOf(path: string): string[] {
  return [...path.matchAll(/\//g)].map(({ index }) => path.slice(0, index))
}

function locate(tree: Tree, path: string): { found: Tree; key: string } {
  let [found, key] = [tree, '']
  for (const step of path.split('/').slice(1)) {
    const name = step.replaceAll('~1', '/').replaceAll('~0', '~')
    key = found.kind === 'list' ? `${key}[${name}]` : keyOf(key, name)
    if (found.kind === 'list') found = found.items[Number(name)] ?? found
    else if (found.kind === 'map') found = found.entries.get(name) ?? found
  }
  return { found, key }
}

function messageOf(errors: readonly ErrorObject[]): string {
  const error = errors.find(({ keyword }) => keyword !== 'type' && keyword !== 'oneOf')
  if (error?.keyword === 'additionalProperties') return 'the Compose specification has no such key'
  if (error?.keyword === 'enum') return `must be one of ${(error.params.allowedValues as string[]).join(', ')}`
  if (error !== undefined) return error.message ?? 'is not valid'
  const types = errors.flatMap(({ params }) => (params.type as string | string[] | undefined) ?? [])
  return `must be ${[...new Set(types)].map((type) => TYPE_NAMES[type]).join(' or ')}`
}
