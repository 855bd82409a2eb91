/**
 * Runs Nix as the user. Nix names a result after what went in, and asks its caches before it builds; the agent's offers only what a trusted key
 * has signed. The link `result` keeps Nix's garbage collector from deleting what is published.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync, lstatSync } from 'node:fs'
import { basename, dirname, join, resolve } from 'node:path'
import { text } from 'node:stream/consumers'
import { AgentError } from '../../../base/error.ts'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { refuseCommonDirectory, refusePlanted } from '../../../linux/files/shared-directory.ts'

/** As in Nix, `nixpkgs#hello` and `github:a/b` never mean a local directory, which another user could have made. */
export function isFlakeReference(source: string): boolean {
  return /^[\w+-]+(?::|(?:\/[\w.+-]+)*(?<!\.nix|\.drv)#)/.test(source)
}

/** `source` is a Nix file or a flake, with `#attribute` if needed, or a derivation. Resolves with the store path of the first output. */
export async function buildWithNix(
  source: string,
  settings: readonly [name: string, value: string][],
  signal: AbortSignal,
): Promise<string> {
  const [given = '', attribute] = source.split(/#(.*)/s)
  const place = basename(given) === 'flake.nix' ? dirname(given) : given
  const options = settings.flatMap(([name, value]) => ['--option', name, value])
  const isLocal = !isFlakeReference(source) && existsSync(place)
  const local = isLocal ? place : /^(?:path|git\+file):(?:\/\/)?([^?]+)/.exec(place)?.[1]
  if (local !== undefined && existsSync(local)) refuseCommonDirectory(local)
  const isFlake = !isLocal || existsSync(join(place, 'flake.nix'))
  if (!isFlake) {
    const words = [resolve(place), ...(attribute ? ['--attr', attribute] : []), ...options]
    return (await outputOf('nix-build', words, signal)).split('\n')[0] ?? ''
  }
  if (isLocal) checkRepository(resolveLinks(resolve(place)))
  const flake = isLocal ? resolve(place) + source.slice(given.length) : source
  const words = ['--extra-experimental-features', 'nix-command flakes', 'build', '--json', ...options, '--', flake]
  const [built] = JSON.parse(await outputOf('nix', words, signal)) as {
    outputs?: Record<string, string>
    path?: string
  }[]
  return built?.outputs?.bin ?? built?.outputs?.out ?? Object.values(built?.outputs ?? {})[0] ?? built?.path ?? ''
}

/** Nix reads a local flake from the nearest Git repository above it. */
function checkRepository(directory: string): void {
  const path = join(directory, '.git')
  const stats = lstatSync(path, { throwIfNoEntry: false })
  if (stats) refusePlanted(path, stats)
  else if (directory !== '/') checkRepository(dirname(directory))
}

async function outputOf(program: string, words: string[], signal: AbortSignal): Promise<string> {
  const child = spawn(program, words, { stdio: ['ignore', 'pipe', 'inherit'], signal })
  const [output, [status]] = await Promise.all([text(child.stdout), once(child, 'close')]).catch((cause: unknown) => {
    signal.throwIfAborted()
    throw new AgentError('failed', `cannot run ${program}`, {
      cause,
      next: 'Install Nix, or build on a machine that has it.',
    })
  })
  if (status !== 0) throw new AgentError('failed', `${program} failed; its output above says why`)
  return output
}
