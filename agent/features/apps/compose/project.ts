/** Loads a compose project: its variables, its files merged into one, and its services with `extends` and `profiles` applied. */
import { basename, dirname, resolve } from 'node:path'
import { merged, parseTree, type Tree } from './document.ts'
import { type Surroundings, textOf, variablesOf } from './environment.ts'
import { Field } from './field.ts'
import { ComposeFiles } from './files.ts'
import { Findings } from './findings.ts'
import { type ComposePaths, projectName } from './names.ts'
import type { Lookup } from './variables.ts'

/** The most that one node runs. */
const SERVICES_MAX = 256
/** Of a chain of `extends`, which also ends a circle. */
const EXTENDS_MAX = 8

export type ProjectChoices = Surroundings & {
  files: ComposePaths
  name?: string | undefined
  profiles?: readonly string[] | undefined
}

export type Project = {
  name: string
  root: Field
  /** Those that the chosen profiles enable, by their names in the file. */
  services: Map<string, Field>
  /** Those that they do not enable. */
  disabled: string[]
  findings: Findings
}

/** Undefined if a file cannot be parsed; `findings` then says why. @throws {AgentError} `not-found`, `usage` */
export function loadProject(choices: ProjectChoices, findings: Findings): Project | undefined {
  const directory = dirname(resolve(choices.files[0] ?? ''))
  const { listedFor } = choices.files
  const given = variablesOf(choices, [resolve(listedFor ?? directory), directory], findings)
  let name = choices.name ?? (given('COMPOSE_PROJECT_NAME') || undefined)
  const lookup: Lookup = (one) =>
    one === 'COMPOSE_PROJECT_NAME' ? dockerName(name ?? basename(directory)) : given(one)

  const files = new ComposeFiles(findings)
  let whole: Tree | undefined
  for (const path of choices.files) {
    const text = textOf(path, listedFor === undefined ? directory : '/', findings)
    // The file may use its own name as a variable.
    if (choices.name === undefined && !given('COMPOSE_PROJECT_NAME')) name = declaredName(text, given) ?? name
    const tree = files.load(path, text, { directory, lookup })
    if (tree === undefined) return undefined
    whole = whole === undefined ? tree : merged(whole, tree)
  }
  if (whole === undefined) return undefined

  const root = new Field('', whole, findings)
  const all = whole.kind === 'map' ? whole.entries.get('services') : undefined
  const declared = all?.kind === 'map' ? [...all.entries] : []
  if (declared.length === 0) findings.refuse(whole, 'services', 'the file has no services')
  if (declared.length > SERVICES_MAX) root.get('services')?.refuse(`has more than ${SERVICES_MAX} services`)
  const profiles: readonly string[] = choices.profiles ?? given('COMPOSE_PROFILES')?.match(/[^\s,]+/g) ?? []
  const services = new Map<string, Field>()
  const disabled: string[] = []
  for (const [one, tree] of declared.slice(0, SERVICES_MAX)) {
    const key = `services.${one}`
    const service = new Field(key, extended(new Field(key, tree, findings), whole, files, findings), findings)
    const needed = service.get('profiles')?.items() ?? []
    if (needed.length === 0 || profiles.includes('*') || needed.some(({ text }) => profiles.includes(text)))
      services.set(one, service)
    else disabled.push(one)
  }
  return { name: projectName(name ?? basename(directory)), root, services, disabled, findings }
}

/** What Docker calls the project. */
function dockerName(text: string): string {
  return text
    .toLowerCase()
    .replace(/[^\w-]/g, '')
    .replace(/^[_-]+/, '')
}

function declaredName(text: string, lookup: Lookup): string | undefined {
  const tree = parseTree({ file: '', directory: '', lookup }, text, new Findings())
  const name = tree?.kind === 'map' ? tree.entries.get('name') : undefined
  return (name?.kind === 'scalar' && name.text) || undefined
}

/** The service merged over the one that it extends. `file` is the file that the service is in. */
function extended(service: Field, file: Tree, files: ComposeFiles, findings: Findings, depth = 0): Tree {
  const base = service.get('extends')
  if (base === undefined || service.tree.kind !== 'map') return service.tree
  const own = { ...service.tree, entries: new Map([...service.tree.entries].filter(([key]) => key !== 'extends')) }
  const other = base.get('file')
  const home = other === undefined ? file : files.extended(other)
  if (home === undefined) return own
  const name = (base.get('service') ?? base).text
  const found = new Field('', home, findings).get('services')?.get(name)
  if (found === undefined) base.refuse(`there is no service ${name} in ${home.file}`)
  else if (depth >= EXTENDS_MAX) base.refuse(`goes in a circle, or through more than ${EXTENDS_MAX} services`)
  else return merged(extended(found, home, files, findings, depth + 1), own, ['services', name])
  return own
}
