/** Reads the files of a snapshot. No path leads out of it: its components are checked on arrival, and the image is mounted `nosymfollow`. */
import { constants, lstat, open, opendir, readlink } from 'node:fs/promises'
import { AgentError } from '../../../base/error.ts'
import type { Entry } from './disks.ts'

const ENTRIES_MAX = 512
/** Names that one pass over a directory keeps for the next pages: 16 MiB at most. A directory can have more than fit in memory. */
const NAMES_MAX = 128 * ENTRIES_MAX
const LISTINGS_MAX = 4

/** The sorted names from `after` on, for the large directories that were listed last. */
const listings = new Map<string, { after: string; names: string[] }>()
/** Only one pass at a time may gather that many names. */
let isGathering = false

export async function statFile(root: string, path: readonly string[]): Promise<Entry> {
  const file = pathOf(root, path)
  const stats = await lstat(file)
  const entry = { name: path.at(-1) ?? '', mode: stats.mode, sizeBytes: stats.size, modifiedMs: stats.mtimeMs }
  return stats.isSymbolicLink() ? { ...entry, target: await readlink(file, 'latin1') } : entry
}

export async function listFiles(root: string, path: readonly string[], after = ''): Promise<Entry[]> {
  const entries: Entry[] = []
  for (const name of await pageOf(pathOf(root, path), after)) entries.push(await statFile(root, [...path, name]))
  return entries
}

export async function readBytes(
  root: string,
  path: readonly string[],
  offset: number,
  length: number,
): Promise<Buffer> {
  // Opening a FIFO would wait for ever, and another snapshot can take this one's name between the two calls.
  if (!(await lstat(pathOf(root, path))).isFile()) throw new AgentError('not-found', 'that is not a regular file')
  await using file = await open(pathOf(root, path), constants.O_RDONLY | constants.O_NONBLOCK)
  const { buffer, bytesRead } = await file.read(Buffer.alloc(length), 0, length, offset)
  return buffer.subarray(0, bytesRead)
}

async function pageOf(directory: Buffer, after: string): Promise<string[]> {
  // A snapshot never changes, but another can take its name.
  const { dev, ino, ctimeNs } = await lstat(directory, { bigint: true })
  const key = [dev, ino, ctimeNs, directory.toString('latin1')].join()
  const known = listings.get(key)
  const rest = known && known.after <= after ? known.names.filter((name) => name > after) : []
  if (rest.length >= ENTRIES_MAX) return rest.slice(0, ENTRIES_MAX)
  if (isGathering) return await firstNames(directory, after, ENTRIES_MAX)
  isGathering = true
  try {
    const names = await firstNames(directory, after, NAMES_MAX)
    listings.delete(key)
    if (names.length > ENTRIES_MAX) listings.set(key, { after, names })
    for (const oldest of listings.keys().toArray().slice(0, -LISTINGS_MAX)) listings.delete(oldest)
    return names.slice(0, ENTRIES_MAX)
  } finally {
    isGathering = false
  }
}

async function firstNames(directory: Buffer, after: string, count: number): Promise<string[]> {
  let names: string[] = []
  for await (const { name } of await opendir(directory, { encoding: 'latin1', bufferSize: ENTRIES_MAX })) {
    if (name > after) names.push(name)
    if (names.length > 2 * count) names = names.sort().slice(0, count)
  }
  return names.sort().slice(0, count)
}

function pathOf(root: string, path: readonly string[]): Buffer {
  return Buffer.concat([Buffer.from(root), ...path.map((name) => Buffer.from(`/${name}`, 'latin1'))])
}
