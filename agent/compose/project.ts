/** Loads a compose project: its variables, its files merged into one, and its services with `extends` and `profiles` applied. */
import { basename, dirname, resolve } from 'node:path'
import { AgentError } from '../error.ts'
import { FILE_BYTES_MAX, merged, parseTree, type Tree } from './document.ts'
import { Field } from './field.ts'
import { ComposeFiles, envFileIn } from './files.ts'
import { Findings } from './findings.ts'
import { isBelow, readLocalFile, shown } from './local-file.ts'
import { projectName } from './names.ts'
import { type Lookup, parseEnvFile } from './variables.ts'

/** The most that one node runs. */
const SERVICES_MAX = 256
/** Of a chain of `extends`, which also ends a circle. */
const EXTENDS_MAX = 8

export type ProjectChoices = {
  /** Later files override earlier ones. */
  files: readonly string[]
  name?: string | undefined
  envFile?: string | undefined
  profiles?: readonly string[] | undefined
  environment: Readonly<Record<string, string | undefined>>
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
  const given = variablesOf(choices, directory, findings)
  let name = choices.name ?? (given('COMPOSE_PROJECT_NAME') || undefined)
  const lookup: Lookup = (one) =>
    given(one) ?? (one === 'COMPOSE_PROJECT_NAME' ? (name ?? basename(directory)) : undefined)

  const files = new ComposeFiles(findings)
  let whole: Tree | undefined
  for (const path of choices.files) {
    const text = textOf(path, directory, findings)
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
  const profiles = choices.profiles ?? given('COMPOSE_PROFILES')?.split(',') ?? []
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

/** The environment comes before the env file. */
function variablesOf({ envFile, environment }: ProjectChoices, directory: string, findings: Findings): Lookup {
  const outer: Lookup = (name) => (Object.hasOwn(environment, name) ? environment[name] : undefined)
  const path = envFile ?? envFileIn(directory)
  if (path === undefined) return outer
  const values = parseEnvFile(shown(path), textOf(path, directory, findings), outer, findings)
  return (name) => outer(name) ?? values.get(name)
}

function textOf(path: string, directory: string, findings: Findings): string {
  // Any other was typed by the user, but the project's own may be links.
  const file = readLocalFile(path, FILE_BYTES_MAX, isBelow(directory, path) ? findings.paths : undefined)
  if (file.fault === undefined) return file.bytes.toString()
  throw new AgentError(file.isMissing ? 'not-found' : 'usage', `${shown(path)} ${file.fault}`)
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
  else return merged(extended(found, home, files, findings, depth + 1), own)
  return own
}
