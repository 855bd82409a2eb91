/**
 * Reads registry credentials from the auth.json files of podman, skopeo and Docker. They are reread on every lookup,
 * because users log in and out while the agent runs. Credential helpers are not run, since the daemon has no user
 * session.
 * https://github.com/containers/image/blob/main/docs/containers-auth.json.5.md
 */

import { readFile, stat } from 'node:fs/promises'
import { homedir } from 'node:os'
import { join } from 'node:path'
import { z } from 'zod'
import { parseAs } from '../../../../protocols/schema.ts'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { decodeText } from '../../../base/user-text.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { RecentWarnings } from '../../../tools/health/recent-warnings.ts'
import { canonicalRegistry } from '../names.ts'

/** A person is logged in to a handful of registries. */
const FILE_BYTES_MAX = 1024 * 1024

const optionalText = z.string().optional()
const entrySchema = z.object({
  auth: optionalText,
  username: optionalText,
  password: optionalText,
  identitytoken: optionalText,
})
const authFile = z.object({
  auths: z.record(z.string(), entrySchema).optional(),
  credsStore: optionalText,
  credHelpers: z.record(z.string(), z.string()).optional(),
})

const IN_HELPER = 'is kept by a credential helper, which the agent does not run'

/** A login, or why the agent cannot use it. */
type Entry = Credentials | { fault: string }
export type Credentials = { readonly user: string; readonly password: string }

/** The files to search, in order of precedence. `configured` replaces the defaults. */
export function authFiles(configured: string | undefined, env: NodeJS.ProcessEnv = process.env): string[] {
  if (configured !== undefined) return [configured]
  const home = env.HOME ?? homedir()
  return [
    ...(env.REGISTRY_AUTH_FILE ? [env.REGISTRY_AUTH_FILE] : []),
    ...(env.XDG_RUNTIME_DIR ? [join(env.XDG_RUNTIME_DIR, 'containers', 'auth.json')] : []),
    join(env.XDG_CONFIG_HOME ?? join(home, '.config'), 'containers', 'auth.json'),
    join(env.DOCKER_CONFIG ?? join(home, '.docker'), 'config.json'),
  ]
}

export class RegistryAuth {
  readonly #files: readonly string[]
  readonly #log: Log
  readonly #warnings = new RecentWarnings()

  constructor(files: readonly string[], log: Log) {
    this.#files = files
    this.#log = log
  }

  /** The credentials of the most specific matching entry, if any: `host/team` before `host`. */
  async find(host: string, repository: string): Promise<Credentials | undefined> {
    const registry = canonicalRegistry(host)
    let fault: string | undefined
    for (const file of this.#files) {
      const entries = await this.#read(file)
      for (const entry of prefixes(`${registry}/${repository}`).flatMap((key) => entries.get(key) ?? [])) {
        if ('user' in entry) {
          this.#report(registry, undefined)
          return entry
        }
        fault ??= `the login for ${registry} in ${file} ${entry.fault}`
      }
    }
    this.#report(registry, fault)
    return undefined
  }

  /** The files and logins that were of no use when they were last needed. */
  warnings(): Warning[] {
    return this.#warnings.list()
  }

  async #read(file: string): Promise<Map<string, Entry>> {
    let entries = new Map<string, Entry>()
    let fault: string | undefined
    try {
      if ((await stat(file)).size > FILE_BYTES_MAX) throw new Error('it is too large')
      entries = entriesOf(parseAs(authFile, JSON.parse(decodeText(await readFile(file)))))
    } catch (error) {
      // The parsers' messages quote the file, which has secrets.
      const isMalformed = error instanceof z.ZodError || error instanceof SyntaxError
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT')
        fault = `${file} cannot be read: ${isMalformed ? 'it is not JSON in the format of auth.json' : reasonOf(error)}`
    }
    this.#report(file, fault)
    return entries
  }

  /** Undefined clears the subject's warning. */
  #report(subject: string, message: string | undefined): void {
    const next = 'Write a file with `podman login --authfile FILE REGISTRY`, and name it in `registry_auth`.'
    this.#warnings.set(subject, message === undefined ? undefined : { code: 'registry.login-unusable', message, next })
    if (message !== undefined) this.#log.warn({ reason: message }, 'registry.auth_read_failed')
  }
}

function entriesOf({ auths = {}, credsStore, credHelpers = {} }: z.infer<typeof authFile>): Map<string, Entry> {
  const entries = new Map<string, Entry>()
  for (const key of Object.keys(credHelpers)) entries.set(registryNameOf(key), { fault: IN_HELPER })
  for (const [key, entry] of Object.entries(auths)) {
    const name = registryNameOf(key)
    const login = loginOf(entry)
    if (login !== undefined) entries.set(name, login)
    else if (entry.identitytoken)
      entries.getOrInsert(name, { fault: 'is an identity token, which the agent cannot use' })
    else entries.getOrInsert(name, { fault: credsStore ? IN_HELPER : 'has no user name and password' })
  }
  return entries
}

/** As in Docker, `auth` comes before `username` and `password`. */
function loginOf({ auth, username, password, identitytoken }: z.infer<typeof entrySchema>): Credentials | undefined {
  const [, user = username, secret = password] =
    /^([^:]+):(.*?)\0*$/s.exec(Buffer.from(auth ?? '', 'base64').toString()) ?? []
  return user && secret !== undefined && (secret !== '' || !identitytoken) ? { user, password: secret } : undefined
}

/** Docker writes whole URLs: `https://host/v1/`. */
function registryNameOf(key: string): string {
  return canonicalRegistry(key.replace(/^https?:\/\//, '').replace(/\/(?:v[12]\/?)?$/, ''))
}

/** `host/a/b`, `host/a`, `host`. */
function prefixes(name: string): string[] {
  const parts = name.split('/')
  return parts.map((_, at) => parts.slice(0, parts.length - at).join('/'))
}
