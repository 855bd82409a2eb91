/** Follows the links in a path that may lead into a Nix build. Whoever wrote the derivation chose its links, and must not choose among the user's files. */
import { lstatSync, type Stats } from 'node:fs'
import { basename, dirname, isAbsolute, join, relative, resolve } from 'node:path'
import { AgentError } from '../../base/error.ts'
import { LINKS_MAX, linkTarget, refuseReplacedBytes } from './exact-path.ts'

const STORE_NAME = /^[0-9a-df-np-sv-z]{32}-./

/** Only a top-level path of this machine's store counts; anything inside one is an ordinary file or folder. */
export function isStorePath(path: string, env = process.env): boolean {
  return dirname(path) === resolve(env.NIX_STORE_DIR || '/nix/store') && STORE_NAME.test(basename(path))
}

/**
 * Where a path leads. With `keepStorePath`, a store path that is a link is not followed. Undefined if nothing is there, as for a pipe.
 *
 * @throws {AgentError} `not-allowed` if a build's link leads out of its store, even to come back; `usage`; file system errors pass through
 */
export function followLinks(path: string, { keepStorePath = false, env = process.env } = {}): string | undefined {
  const absolute = isAbsolute(path) ? path : `${process.cwd()}/${path}`
  refuseReplacedBytes(absolute)
  const names = namesIn(absolute)
  let at = '/'
  let links = 0
  let built: { link: string; store: string } | undefined
  for (let name = names.shift(); name !== undefined; name = names.shift()) {
    const next = join(at, name)
    const isLast = names.length === 0
    if (built && !isInBuild(next, built.store) && (isLast || !isBelow(`${built.store}/`, next)))
      throw leadsOut(path, built.link)
    const stats = built ? lstatSync(next) : entryAt(next)
    if (stats === undefined) return undefined
    if (!stats.isSymbolicLink() || (keepStorePath && isLast && isStorePath(next, env))) {
      at = next
      continue
    }
    if (++links > LINKS_MAX) throw new AgentError('usage', `${path} has too many levels of symbolic links`)
    const store = built ? undefined : storeAbove(next, env)
    if (store !== undefined) built = { link: next, store }
    const target = linkTarget(next)
    names.unshift(...namesIn(target))
    if (isAbsolute(target)) at = '/'
  }
  if (built && !isInBuild(at, built.store)) throw leadsOut(path, built.link)
  return at
}

/** Undefined if it does not exist. A directory that cannot be searched is an error: the kernel would still follow a relative path below it. */
function entryAt(path: string): Stats | undefined {
  try {
    return lstatSync(path)
  } catch (error) {
    if (['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')) return undefined
    throw error
  }
}

/** This machine's store, or another, such as the one that `agent get` writes. */
function storeAbove(path: string, env: NodeJS.ProcessEnv): string | undefined {
  const outer = path === '/' ? undefined : storeAbove(dirname(path), env)
  const isBuild = isStorePath(path, env) || (basename(dirname(path)) === 'store' && STORE_NAME.test(basename(path)))
  return outer ?? (isBuild ? dirname(path) : undefined)
}

function namesIn(path: string): string[] {
  return path.split('/').filter((name) => name !== '' && name !== '.')
}

/** The store also has `.links`, with the files of all builds. */
function isInBuild(path: string, store: string): boolean {
  return isBelow(path, store) && STORE_NAME.test(relative(store, path))
}

function isBelow(path: string, directory: string): boolean {
  return directory === '/' || path.startsWith(`${directory}/`)
}

function leadsOut(path: string, link: string): AgentError {
  return new AgentError('not-allowed', `${path} leads out of its Nix store, by a link that a build chose: ${link}`, {
    next: 'See where it leads with `ls -l`. If you mean that target, use its path instead.',
  })
}
