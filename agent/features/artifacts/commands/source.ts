/**
 * Interprets the path given to `agent publish`. The agent serves a store path from the Nix store. The command reads files and folders,
 * because the agent may run as a user who cannot read them.
 */
import { createReadStream, openSync } from 'node:fs'
import { stat } from 'node:fs/promises'
import { basename, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { holdPath, realPathOf } from '../../../linux/files/held-path.ts'
import { followLinks, isStorePath } from '../../../linux/files/store-links.ts'
import { defaultNameOf } from '../default-name.ts'

const READ_BYTES = 256 * 1024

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
      executable?: true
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
  const end = followLinks(path, { keepStorePath: true, env })
  if (end !== undefined && isStorePath(end, env)) return { kind: 'store path', path: end }
  const name = chosenName ?? artifactNameOf(resolve(path))
  using held = holdPath(path)
  const stats = await stat(held.alias)
  if (stats.isFile()) {
    const bytes = createReadStream('', { fd: openSync(held.alias, 'r'), highWaterMark: READ_BYTES, signal })
    return { kind: 'file', name, sizeBytes: stats.size, bytes, ...((stats.mode & 0o100) !== 0 && { executable: true }) }
  }
  if (!stats.isDirectory()) {
    throw new AgentError('usage', `${path} is neither a file nor a folder`, {
      next: 'Pipe it in instead: agent publish - --name NAME',
    })
  }
  return { kind: 'folder', name, path: realPathOf(path) }
}

function artifactNameOf(path: string): string {
  const name = defaultNameOf(basename(path))
  if (name !== undefined) return name
  throw new AgentError('usage', `cannot make a name from ${JSON.stringify(basename(path))}`, {
    next: 'Choose one with --name, using a-z, digits, dots and dashes.',
  })
}
