/** Where a compose project's files are, and what its parts are called in a network. */
import { createHash } from 'node:crypto'
import { existsSync } from 'node:fs'
import { isAbsolute, join } from 'node:path'
import { NAME_PATTERN } from '../../../../protocols/membership/words.ts'
import { refuseCommonDirectory } from '../../../linux/files/shared-directory.ts'
import { type Surroundings, variablesOf } from './environment.ts'
import { Findings } from './findings.ts'

/** In Docker's order. */
const FILE_NAMES = ['compose.yaml', 'compose.yml', 'docker-compose.yml', 'docker-compose.yaml']
const OVERRIDE_NAMES = ['compose', 'docker-compose'].flatMap((stem) => [
  `${stem}.override.yml`,
  `${stem}.override.yaml`,
])
/** A DNS label. */
const NAME_LENGTH_MAX = 63
/** Leaves room for the suffix of a service, such as `-65535-udp`. */
const APP_LENGTH_MAX = 53
/** Leaves room for the name of a service or volume. */
const PROJECT_LENGTH_MAX = 32
const HASH_LENGTH = 6

/** Later files override earlier ones. `listedFor` is the directory whose COMPOSE_FILE has named them. */
export type ComposePaths = readonly string[] & { listedFor?: string }

/** Those that COMPOSE_FILE names, or else the compose file in a directory and its override file. @throws {AgentError} `not-found`, `usage` */
export function composeFilesIn(directory: string, given: Surroundings = { environment: process.env }): ComposePaths {
  // Planning reads the variables again, and reports their faults.
  const lookup = variablesOf(given, [directory], new Findings())
  const listed =
    lookup('COMPOSE_FILE')
      ?.split(lookup('COMPOSE_PATH_SEPARATOR') || ':')
      .filter(Boolean) ?? []
  const pathOf = (name: string) => (isAbsolute(name) ? name : join(directory, name))
  if (listed.length > 0) return Object.assign(listed.map(pathOf), { listedFor: directory })
  const [main, override] = [FILE_NAMES, OVERRIDE_NAMES].map((names) => names.map(pathOf).find(existsSync))
  if (main === undefined) return []
  refuseCommonDirectory(directory)
  return override === undefined ? [main] : [main, override]
}

/** `My_Blog` becomes `my-blog`. */
export function projectName(text: string): string {
  return nameOf(text, PROJECT_LENGTH_MAX)
}

export function appName(project: string, service: string): string {
  return nameOf(`${project}-${service}`, APP_LENGTH_MAX)
}

/** Of a volume or a network. No project's name contains two dashes in a row, so they show whose it is, even once the project is down. */
export function ownedName(project: string, part: string): string {
  return `${project}--${nameOf(part, NAME_LENGTH_MAX - project.length - 2)}`
}

/** Of a volume or a network that the file names itself, which may be another project's. */
export function sharedName(text: string): string {
  return NAME_PATTERN.test(text) ? text : nameOf(text, NAME_LENGTH_MAX)
}

/** A hash stands in for what does not fit. */
function nameOf(text: string, lengthMax: number): string {
  const name = (text.toLowerCase().match(/[a-z0-9]+/g) ?? []).join('-')
  if (name !== '' && name.length <= lengthMax) return name
  const hash = createHash('sha256').update(text).digest('hex').slice(0, HASH_LENGTH)
  return nameOf(`${name.slice(0, lengthMax - HASH_LENGTH - 1)}-${hash}`, lengthMax)
}
