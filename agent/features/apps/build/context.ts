/**
 * Packs a directory as the context of a build. The command does this, because the agent may be unable to read the user's files.
 *
 * The same files give the same archive on every machine: times and owners are left out, and names are sorted. The builder dates them.
 */

import { createHash } from 'node:crypto'
import { existsSync, lstatSync, type Stats } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { AgentError } from '../../../base/error.ts'
import { tarEnd, tarFile, tarHeader, tarPadding } from '../../../base/tar.ts'
import { encodingFault, splitLines } from '../../../base/user-text.ts'
import { readHeld, realPathOf } from '../../../linux/files/held-path.ts'
import { refuseCommonDirectory } from '../../../linux/files/shared-directory.ts'
import { Directory } from '../../artifacts/folders/commands/directory.ts'
import { type Confined, isWithin } from './containerfile.ts'

/** The Containerfile may be ignored, or lie outside the directory, so the archive has its own copy. */
export const PACKED_CONTAINERFILE = '.undernet.Containerfile'
const IGNORE_FILES = ['.containerignore', '.dockerignore'] as const
/** 1980, since ZIP tools in a build reject anything earlier. */
const TIME_MS = 315_619_200_000

/** The first that exists applies. `file` is the Containerfile; both are absolute or relative to the context. */
export function ignoreFilesOf(file: string): string[] {
  return [...IGNORE_FILES.map((name) => file + name), ...IGNORE_FILES]
}

/** Without `containerfile`, it is an additional context. @throws {AgentError} `usage` if a step binds a path that is a link or lies behind one */
export async function* packContext(directory: string, file = '', containerfile?: Confined): AsyncGenerator<Uint8Array> {
  const hashes = new Map(containerfile?.bound.map((path) => [path, createHash('sha256')]))
  using root = new Directory(realPathOf(directory))
  for (const name of namesIn(root, '', await rulesOf(directory, file))) {
    if (name === PACKED_CONTAINERFILE || name === IGNORE_FILES[0]) continue
    const path = join(directory, name)
    const stats = root.at(bytesOf(name), (entry) => lstatSync(entry))
    const behind = stats.isSymbolicLink() ? containerfile?.bound.find((one) => isWithin(one, name)) : undefined
    if (behind !== undefined)
      throw new AgentError('usage', `a step binds ${behind}, but ${path} is a link and could lead outside the build`, {
        next: 'Give source= the path that the link leads to, or use COPY.',
      })
    const covering = [...hashes].filter(([bound]) => isWithin(name, bound))
    for await (const bytes of entryOf(root, name, stats)) {
      for (const [, hash] of covering) hash.update(bytes)
      yield bytes
    }
  }
  if (containerfile !== undefined) {
    const text = containerfile.write((path) => hashes.get(path)?.copy().digest('hex') ?? '')
    yield tarFile(PACKED_CONTAINERFILE, text, 0o644, TIME_MS)
    yield tarFile(IGNORE_FILES[0], `${PACKED_CONTAINERFILE}\n${IGNORE_FILES[0]}\n`, 0o644, TIME_MS)
  }
  yield tarEnd()
}

/** A context of these files, by their paths. */
export async function* packFiles(files: ReadonlyMap<string, string>): AsyncGenerator<Uint8Array> {
  for (const [path, content] of files) yield tarFile(path, content, 0o644, TIME_MS)
  yield tarEnd()
}

async function* entryOf(root: Directory, name: string, stats: Stats): AsyncGenerator<Uint8Array> {
  const mode = stats.mode & 0o7777
  if (stats.isDirectory()) yield tarHeader({ type: 'directory', name, mode }, TIME_MS)
  else if (stats.isSymbolicLink())
    yield tarHeader(
      { type: 'symlink', name, mode: 0o777, target: Buffer.from(root.target(bytesOf(name)), 'latin1') },
      TIME_MS,
    )
  else if (stats.isFile()) {
    yield tarHeader({ type: 'file', name, mode, sizeBytes: stats.size }, TIME_MS)
    const stream = root.stream(bytesOf(name))
    yield* stream
    if (stream.bytesRead !== stats.size)
      throw new AgentError('failed', `${join(root.path, name)} changed while it was being read`, {
        next: 'Try again, or list it in .containerignore.',
      })
    yield tarPadding(stats.size)
  }
}

type Rules = { ignores(name: string): boolean; mayKeepBelow(name: string): boolean }

async function rulesOf(directory: string, containerfile: string): Promise<Rules> {
  const file = ignoreFilesOf(containerfile)
    .map((name) => resolve(directory, name))
    .find((path) => existsSync(path))
  // It may lie beside a Containerfile in /tmp.
  if (file !== undefined) refuseCommonDirectory(dirname(file))
  const lines = file === undefined ? [] : splitLines(readHeld(file))
  for (const [at, line] of lines.entries()) {
    const fault = line.startsWith('#') ? undefined : encodingFault(line)
    if (fault !== undefined) throw new AgentError('usage', `${file}, line ${at + 1} ${fault}`)
  }
  const { default: module } = await import('@balena/dockerignore')
  const matcher = module.default({ ignorecase: false }).add(lines)
  // What each exception starts with, up to its first wildcard.
  const starts = lines.flatMap((line) => /^\s*!\s*(?:\.?\/)*([^*?[\\]*)/.exec(line)?.[1]?.trim() ?? [])
  return {
    ignores: (name) => matcher.ignores(name),
    mayKeepBelow: (name) => starts.some((start) => start.startsWith(`${name}/`) || `${name}/`.startsWith(start)),
  }
}

function* namesIn(root: Directory, below: string, rules: Rules): Generator<string> {
  const entries = root
    .names(bytesOf(below))
    .map((name) => Buffer.from(name, 'latin1').toString())
    .sort()
  for (const entry of entries) {
    const name = join(below, entry)
    const isIgnored = rules.ignores(name)
    if (!isIgnored) yield name
    if ((!isIgnored || rules.mayKeepBelow(name)) && root.stat(bytesOf(name))?.isDirectory())
      yield* namesIn(root, name, rules)
  }
}

/** As a Directory takes a path: one character per byte. */
function bytesOf(name: string): string {
  return Buffer.from(name).toString('latin1')
}
