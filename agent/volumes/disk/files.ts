/** Reads the files of a snapshot. No path leads out of it: its components are checked on arrival, and the image is mounted `nosymfollow`. */
import { lstat, open, opendir, readlink } from 'node:fs/promises'
import { AgentError } from '../../error.ts'
import type { Entry } from './disks.ts'

const ENTRIES_MAX = 512

export async function statFile(root: string, path: readonly string[]): Promise<Entry> {
  const file = pathOf(root, path)
  const stats = await lstat(file)
  const entry = { name: path.at(-1) ?? '', mode: stats.mode, sizeBytes: stats.size, modifiedMs: stats.mtimeMs }
  return stats.isSymbolicLink() ? { ...entry, target: await readlink(file, 'latin1') } : entry
}

export async function listFiles(root: string, path: readonly string[], after = ''): Promise<Entry[]> {
  let names: string[] = []
  // A directory can have more names than fit in memory.
  for await (const { name } of await opendir(pathOf(root, path), { encoding: 'latin1', bufferSize: ENTRIES_MAX })) {
    if (name > after) names.push(name)
    if (names.length > 4 * ENTRIES_MAX) names = names.sort().slice(0, ENTRIES_MAX)
  }
  const entries: Entry[] = []
  for (const name of names.sort().slice(0, ENTRIES_MAX)) entries.push(await statFile(root, [...path, name]))
  return entries
}

export async function readBytes(
  root: string,
  path: readonly string[],
  offset: number,
  length: number,
): Promise<Buffer> {
  // Opening a FIFO would wait for ever. A snapshot cannot change between the two calls.
  if (!(await lstat(pathOf(root, path))).isFile()) throw new AgentError('not-found', 'that is not a regular file')
  await using file = await open(pathOf(root, path))
  const { buffer, bytesRead } = await file.read(Buffer.alloc(length), 0, length, offset)
  return buffer.subarray(0, bytesRead)
}

function pathOf(root: string, path: readonly string[]): Buffer {
  return Buffer.concat([Buffer.from(root), ...path.map((name) => Buffer.from(`/${name}`, 'latin1'))])
}
