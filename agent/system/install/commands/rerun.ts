/** Runs the current command again with what it lacks: root, through sudo, or a bundle built from the sources. */
import { spawnSync } from 'node:child_process'
import { mkdtempDisposableSync, statSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import type { Terminal } from '../../../tools/cli/terminal.ts'
import { Manifest } from '../manifest.ts'
import type { Root } from '../root.ts'

/** Returns the exit status, or undefined if root is not needed or sudo cannot provide it. */
export function rerunAsRoot(root: Root, isDryRun: boolean, terminal: Terminal): number | undefined {
  const isOwner = [0, statSync(root.directory).uid].includes(process.geteuid?.() ?? 0)
  if (isOwner || (isDryRun && !Manifest.exists(root))) return undefined
  const { status, error } = spawnSync('sudo', ['-n', 'true'])
  if (error !== undefined || (status !== 0 && !terminal.canAsk)) return undefined
  terminal.note('This needs root: running it with sudo.')
  // The paths are absolute, because root's PATH may have no Node.
  return spawnSync('sudo', process.argv, { stdio: 'inherit' }).status ?? 1
}

/** Returns the exit status, or undefined if this is a bundle already. @throws {AgentError} `failed` */
export function rerunFromBundle(): number | undefined {
  const [, entry = '', ...words] = process.argv
  if (!entry.endsWith('/agent/main.ts')) return undefined
  const sources = dirname(dirname(entry))
  // Here the bundle finds the packages that are not part of it.
  using bundle = mkdtempDisposableSync(join(sources, 'node_modules', '.undernet-'))
  const built = spawnSync(process.execPath, [join(sources, 'nix/build.ts'), bundle.path], { encoding: 'utf8' })
  if (built.status !== 0)
    throw new AgentError('failed', `building the agent failed:\n${built.stderr}`, {
      next: 'Run `npm ci` and try again.',
    })
  return spawnSync(process.execPath, [join(bundle.path, 'main.js'), ...words], { stdio: 'inherit' }).status ?? 1
}
