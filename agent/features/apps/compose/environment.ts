/** The variables of a project, which also choose its files ("Pre-defined environment variables" in Docker Compose's manual). */

import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { decodeText } from '../../../base/user-text.ts'
import { refuseCommonDirectory } from '../../../linux/files/shared-directory.ts'
import type { Findings } from './findings.ts'
import { isBelow, readLocalFile, shown } from './local-file.ts'
import { type Lookup, parseEnvFile } from './variables.ts'

/** Of a compose file or an env file. Real ones are far smaller. */
export const FILE_BYTES_MAX = 512 * 1024

export type Surroundings = {
  /** Later ones override earlier ones. With any, no .env is read. */
  envFiles?: readonly string[] | undefined
  environment: Readonly<Record<string, string | undefined>>
}

/** The environment comes first, and then the .env of each directory in turn. @throws {AgentError} `not-found`, `usage` */
export function variablesOf(given: Surroundings, directories: readonly string[], findings: Findings): Lookup {
  const { environment } = given
  let lookup: Lookup = (name) => (Object.hasOwn(environment, name) ? environment[name] : undefined)
  const named = given.envFiles ?? lookup('COMPOSE_ENV_FILES')?.split(',').filter(Boolean) ?? []
  const usual = named.length > 0 || isOn(lookup('COMPOSE_DISABLE_ENV_FILE')) ? [] : [...new Set(directories)]
  for (const paths of [named, ...usual.map((one) => [envFileIn(one) ?? []].flat())]) {
    const [outer, values] = [lookup, new Map<string, string>()]
    lookup = (name) => outer(name) ?? values.get(name)
    for (const path of paths) {
      const text = textOf(path, paths === named ? directories[0] : '/', findings)
      for (const [name, value] of parseEnvFile(shown(path), text, lookup, findings)) values.set(name, value)
    }
  }
  return lookup
}

export function isOn(variable: string | undefined): boolean {
  return /^(?:1|t|true|y)$/i.test(variable?.trim() ?? '')
}

/** Undefined if there is none. Python users call their virtual environment .env. */
export function envFileIn(directory: string): string | undefined {
  const path = join(directory, '.env')
  if (!existsSync(path) || existsSync(`${path}/`)) return undefined
  refuseCommonDirectory(directory)
  return path
}

/** The project has chosen what lies below `own`, which may be a link. The user has typed any other. @throws {AgentError} `not-found`, `usage` */
export function textOf(path: string, own: string | undefined, findings: Findings): string {
  const file = readLocalFile(path, FILE_BYTES_MAX, isBelow(resolve(own ?? ''), path) ? findings.paths : undefined)
  if (file.fault === undefined) return decodeText(file.bytes)
  throw new AgentError(file.isMissing ? 'not-found' : 'usage', `${shown(path)} ${file.fault}`)
}
