/**
 * Interprets the path given to `agent publish`. The agent serves a store path from the Nix store. The command reads files and folders,
 * because the agent may run as a user who cannot read them.
 */
import { createReadStream, lstatSync, openSync } from 'node:fs'
import { stat } from 'node:fs/promises'
import { basename, isAbsolute, join, relative, resolve } from 'node:path'
import { AgentError } from '../../error.ts'
import { linkTarget, resolveLinks } from '../../exact-path.ts'
import { holdPath, realPathOf } from '../../held-path.ts'
import { defaultNameOf } from '../default-name.ts'

const READ_BYTES = 256 * 1024
/** As many as Linux follows. */
const LINKS_MAX = 40

export type Source =
  | { kind: 'store path'; path: string }
  | { kind: 'folder'; name: string; path: string }
  | {
      kind: 'file'
      /** Unless chosen, derived from the path and reduced to valid characters. */
      name: string
      /** undefined for standard input. */
      sizeBytes: number | undefined
      bytes: AsyncIterable<Uint8Array>
    }

/** @throws {AgentError} `usage` for special files, `not-allowed` if a build's link leads out of the store; file system errors pass through. */
export async function sourceOf(
  path: string,
  chosenName: string | undefined,
  signal: AbortSignal,
  env = process.env,
): Promise<Source> {
  if (path === '-') return { kind: 'file', name: 'stdin', sizeBytes: undefined, bytes: process.stdin }
  // Every user can read a store path, so any link may lead there.
  const { storePath, storeLink } = followToStore(path, env)
  if (storePath !== undefined) return { kind: 'store path', path: storePath }
  if (storeLink !== undefined) {
    const end = resolveLinks(path)
    if (isStorePath(end, env)) return { kind: 'store path', path: end }
    if (!isInStore(end, env))
      throw new AgentError('not-allowed', `${path} leads out of the Nix store, to ${end}`, {
        next: `The build that made the link ${storeLink} chose that. If you mean to publish it, give that path instead.`,
      })
  }
  const name = chosenName ?? artifactNameOf(resolve(path))
  using held = holdPath(path)
  const stats = await stat(held.alias)
  if (stats.isFile()) {
    const bytes = createReadStream('', { fd: openSync(held.alias, 'r'), highWaterMark: READ_BYTES, signal })
    return { kind: 'file', name, sizeBytes: stats.size, bytes }
  }
  if (!stats.isDirectory()) {
    throw new AgentError('usage', `${path} is neither a file nor a folder`, {
      next: 'Pipe it in instead: agent publish - --name NAME',
    })
  }
  return { kind: 'folder', name, path: realPathOf(path) }
}

/** The store path that `path` leads to, though that may be a link itself, or else the first link in the store on its way. */
function followToStore(path: string, env: NodeJS.ProcessEnv): { storePath?: string; storeLink?: string } {
  const namesIn = (text: string) => text.split('/').filter((name) => name !== '' && name !== '.')
  const names = namesIn(isAbsolute(path) ? path : `${process.cwd()}/${path}`)
  let at = '/'
  try {
    for (let name = names.shift(), links = 0; name !== undefined && links < LINKS_MAX; name = names.shift()) {
      const next = join(at, name)
      const isLink = lstatSync(next).isSymbolicLink()
      if (names.length === 0 && isStorePath(next, env)) return { storePath: next }
      if (isLink && isInStore(next, env)) return { storeLink: next }
      if (!isLink) {
        at = next
        continue
      }
      const target = linkTarget(next)
      links++
      names.unshift(...namesIn(target))
      if (isAbsolute(target)) at = '/'
    }
  } catch {
    // A pipe has no real path, and opening any other reports what is wrong with it.
  }
  return {}
}

function storeOf(env: NodeJS.ProcessEnv): string {
  return resolve(env.NIX_STORE_DIR || '/nix/store')
}

function isInStore(path: string, env: NodeJS.ProcessEnv): boolean {
  return path.startsWith(`${storeOf(env)}/`)
}

/** Only a top-level store path counts; anything inside one is an ordinary file or folder. */
export function isStorePath(path: string, env = process.env): boolean {
  return /^[0-9a-df-np-sv-z]{32}-[^/]+$/.test(relative(storeOf(env), path))
}

function artifactNameOf(path: string): string {
  const name = defaultNameOf(basename(path))
  if (name !== undefined) return name
  throw new AgentError('usage', `cannot make a name from ${JSON.stringify(basename(path))}`, {
    next: 'Choose one with --name, using a-z, digits, dots and dashes.',
  })
}
