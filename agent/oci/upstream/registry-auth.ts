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
import { parseAs } from '../../../protocols/schema.ts'
import { reasonOf } from '../../error.ts'
import type { Log } from '../../log.ts'
import { canonicalRegistry } from '../names.ts'

/** A person is logged in to a handful of registries. */
const FILE_BYTES_MAX = 1024 * 1024

const authFile = z.object({
  auths: z
    .record(z.string(), z.object({ auth: z.string().optional(), identitytoken: z.string().optional() }))
    .optional(),
})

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

  constructor(files: readonly string[], log: Log) {
    this.#files = files
    this.#log = log
  }

  /** The credentials of the most specific matching entry, if any: `host/team` before `host`. */
  async find(host: string, repository: string): Promise<Credentials | undefined> {
    for (const file of this.#files) {
      const auths = await this.#read(file)
      if (auths === undefined) continue
      for (const key of prefixes(`${canonicalRegistry(host)}/${repository}`)) {
        const entry = auths.get(key)
        const [user, ...rest] = Buffer.from(entry ?? '', 'base64')
          .toString('utf8')
          .split(':')
        if (user && rest.length > 0) return { user, password: rest.join(':').replace(/\0+$/, '') }
      }
    }
    return undefined
  }

  async #read(file: string): Promise<Map<string, string> | undefined> {
    try {
      if ((await stat(file)).size > FILE_BYTES_MAX) throw new Error('it is too large')
      const { auths = {} } = parseAs(authFile, JSON.parse(await readFile(file, 'utf8')))
      return new Map(
        Object.entries(auths).flatMap(([key, { auth }]) => (auth === undefined ? [] : [[registryNameOf(key), auth]])),
      )
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT')
        // Never log the file's contents, which include secrets.
        this.#log.warn(
          {
            file,
            reason: error instanceof z.ZodError ? 'not in auth.json format' : reasonOf(error).replace(/".*"/s, '...'),
          },
          'registry.auth_read_failed',
        )
      return undefined
    }
  }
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
