/**
 * Reads a table of keys from flags, the environment, a file and defaults, in that order of precedence, and records where each value came from.
 * All errors are reported together, and an unknown key comes with a suggestion.
 */

import { existsSync, readFileSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { parse, TomlError } from 'smol-toml'
import { AgentError, reasonOf } from '../../base/error.ts'
import { decodeText, encodingFault, splitLines } from '../../base/user-text.ts'
import { nearest } from './nearest.ts'
import { configFile, type Environment } from './paths.ts'
import { type KeyTable, path, quoted, type ValuesOf } from './values.ts'

type ConfigOrigin = 'default' | 'file' | 'env' | 'flag'
type ConfigEntry = {
  /** As in the file: `max_peers`. */
  key: string
  /** As a person would write it. */
  value: string | number | boolean | string[]
  origin: ConfigOrigin
  /** The name of the file, variable or flag; empty for a default. */
  source: string
}

export type LoadedConfig<Values = Record<string, unknown>> = {
  readonly keys: KeyTable
  readonly values: Readonly<Values>
  readonly entries: readonly ConfigEntry[]
  /** The file that was read; undefined when there is none. */
  readonly file: string | undefined
  /** Reads the same sources again. @throws {AgentError} `usage` */
  reload(): LoadedConfig<Values>
}

/** By key name; a repeatable flag yields a list. */
type ConfigFlags = Readonly<Record<string, string | boolean | string[] | undefined>>
export type ConfigSources = {
  flags?: ConfigFlags
  env?: Environment
  /** The file given with `--config`, which must exist. */
  file?: string | undefined
  /** Set if the table has only some of the keys. Other keys are then not errors. */
  isPartial?: boolean
}

/** `readConfig` for the table of all keys. */
export type LoadConfig<Values> = (sources?: ConfigSources) => LoadedConfig<Values>

/** Variables that are not keys. */
const OTHER_VARIABLES = ['UNDERNET_CONFIG']

/** @throws {AgentError} `usage`, listing every error on its own line */
export function readConfig<Table extends KeyTable>(
  keys: Table,
  { flags = {}, env = process.env, file, isPartial = false }: ConfigSources = {},
): LoadedConfig<ValuesOf<Table>> {
  const named = file ?? (env.UNDERNET_CONFIG || undefined)
  const filePath = resolve(named ?? configFile(env))
  const table = readToml(filePath, named !== undefined)
  const names = Object.keys(keys)
  const mistakes = isPartial ? [] : [...unknownKeys(names, table ?? {}, filePath), ...unknownVariables(names, env)]

  const values: Record<string, unknown> = {}
  const entries: ConfigEntry[] = []
  for (const [key, { field, kind, byDefault, credential }] of Object.entries(keys)) {
    const { raw, origin, source, base } = pick(key, flags, env, table, filePath) ?? {
      // `state` precedes the keys that depend on it. If it is invalid, that is reported and their defaults do not matter.
      raw: credentialFile(credential, env) ?? byDefault(env, (values.state as string | undefined) ?? '/'),
      origin: 'default' as const,
      source: '',
      base: '/',
    }
    try {
      const value = kind.read(raw, base)
      values[field] = value
      entries.push({ key, value: kind.show(value), origin, source })
    } catch (error) {
      mistakes.push(`${source}: ${key} ${reasonOf(error)}`)
    }
  }
  if (mistakes.length > 0)
    throw new AgentError('usage', mistakes.join('\n'), {
      next: 'Correct it and try again; `agent start --help` lists every key.',
    })

  return {
    keys,
    values: values as ValuesOf<Table>,
    entries,
    file: table === undefined ? undefined : filePath,
    reload: () => readConfig(keys, { flags, env, file, isPartial }),
  }
}

/** The keys that changed, split by whether they apply on reload or need a restart. */
export function changedKeys(before: LoadedConfig, after: LoadedConfig): { reloaded: string[]; restart: string[] } {
  const changed = Object.entries(before.keys).filter(
    ([, { field }]) => JSON.stringify(before.values[field]) !== JSON.stringify(after.values[field]),
  )
  return {
    reloaded: changed.filter(([, { reloads }]) => reloads).map(([key]) => key),
    restart: changed.filter(([, { reloads }]) => !reloads).map(([key]) => key),
  }
}

/** The socket set in a file, ignoring errors in its other keys. */
export function socketInFile(file: string): string | undefined {
  try {
    const { socket } = parse(tomlIn(file))
    return socket === undefined ? undefined : path.read(socket, dirname(file))
  } catch {
    return undefined
  }
}

type Picked = { raw: unknown; origin: ConfigOrigin; source: string; base: string }

function pick(
  key: string,
  flags: ConfigFlags,
  env: Environment,
  table: Record<string, unknown> | undefined,
  file: string,
): Picked | undefined {
  const base = process.cwd()
  const flag = flags[key]
  if (flag !== undefined) {
    const name = `--${flag === false ? 'no-' : ''}${key.replaceAll('_', '-')}`
    return { raw: flag, origin: 'flag', source: name, base }
  }
  const variable = variableOf(key)
  if (env[variable]) return { raw: env[variable], origin: 'env', source: variable, base }
  if (table?.[key] !== undefined) return { raw: table[key], origin: 'file', source: file, base: dirname(file) }
  return undefined
}

function credentialFile(name: string | undefined, env: Environment): string | undefined {
  if (name === undefined || !env.CREDENTIALS_DIRECTORY) return undefined
  const file = join(env.CREDENTIALS_DIRECTORY, name)
  return existsSync(file) ? file : undefined
}

/** TOML allows no CR alone at the end of a line. */
function tomlIn(file: string): string {
  return splitLines(decodeText(readFileSync(file))).join('\n')
}

function readToml(file: string, mustExist: boolean): Record<string, unknown> | undefined {
  let toml: string
  try {
    toml = tomlIn(file)
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ENOENT' && !mustExist) return undefined
    throw new AgentError('usage', `the configuration ${file} cannot be read: ${reasonOf(cause)}`, {
      cause,
      next: 'Give --config the path of a file that this user can read.',
    })
  }
  try {
    return parse(toml)
  } catch (cause) {
    const where = cause instanceof TomlError ? `${file}:${cause.line}:${cause.column}` : file
    const reason = toml.includes('\0') ? encodingFault(toml) : reasonOf(cause).split('\n')[0]
    throw new AgentError('usage', `${where}: ${reason}`, {
      cause,
      next: 'Correct the line. Text, sizes and times need quotes, like quota = "20GiB".',
    })
  }
}

function unknownKeys(names: string[], table: Record<string, unknown>, file: string): string[] {
  return Object.keys(table)
    .filter((key) => !names.includes(key))
    .map(
      (key) =>
        `${file}: unknown key ${/^[a-z_-]{1,32}$/.test(key) ? key : quoted(key)}; did you mean ${nearest(key, names)}?`,
    )
}

function unknownVariables(names: string[], env: Environment): string[] {
  const known = [...names.map(variableOf), ...OTHER_VARIABLES]
  return Object.keys(env)
    .filter((name) => name.startsWith('UNDERNET_') && !known.includes(name))
    .map((name) => `environment: unknown variable ${name}; did you mean ${nearest(name, known)}?`)
}

function variableOf(key: string): string {
  return `UNDERNET_${key.toUpperCase()}`
}
