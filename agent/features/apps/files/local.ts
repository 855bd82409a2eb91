/** The command's side of a transfer of files: it reads the user's files, which the agent may be unable to, and talks to api.ts. */
import { createReadStream, lstatSync, readdirSync, readlinkSync, type Stats } from 'node:fs'
import { join } from 'node:path'
import { create, WriteEntry } from 'tar'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Client, Query } from '../../../tools/api/client.ts'
import type { FilesMessage } from './schemas.ts'

/** A container has no higher user or group id. */
const ID_MAX = 65_535
/** Small files are sent together, since each message costs a frame. */
const MESSAGE_BYTES = 256 * 1024

/** A file, directory or link at `local`, which is called `name` in an archive. */
export type Entry = { local: string; name: string; stats: Stats }

/** Each directory comes before its entries. Sockets, pipes and devices are left out. @throws {AgentError} `usage` */
export function* entriesAt(local: string, name: string): Generator<Entry> {
  const stats = reading(local, () => lstatSync(local))
  if (stats.isFile() || stats.isDirectory() || stats.isSymbolicLink()) yield { local, name, stats }
  if (!stats.isDirectory()) return
  for (const child of reading(local, () => readdirSync(local)).sort())
    yield* entriesAt(join(local, child), join(name, child))
}

/** @throws {AgentError} `usage` */
export async function* contentOf({ local, stats }: Entry): AsyncGenerator<Buffer> {
  const stream = createReadStream(local)
  try {
    yield* stream
  } catch (cause) {
    throw unreadable(local, cause)
  }
  if (stream.bytesRead !== stats.size)
    throw new AgentError('usage', `${local} changed while it was being read`, {
      next: 'Stop the program that writes to it, and try again.',
    })
}

/** Keeps owners, modes and times. `own` are further entries, which come first. */
export function pack(entries: Iterable<Entry>, own: readonly WriteEntry[] = []): AsyncIterable<Uint8Array> {
  return create({}, [...own, Iterator.from(entries).map(writeEntryOf)])
}

/** Sends `input`, if any, and yields the reply's bytes. */
export async function* transfer(
  client: Client,
  { path, query }: { path: string; query: Query },
  input: AsyncIterable<Uint8Array> | undefined,
  signal: AbortSignal,
): AsyncGenerator<Uint8Array> {
  const failed = new AbortController()
  using socket = await client.webSocket<object, FilesMessage>(path, query, AbortSignal.any([signal, failed.signal]))
  const send = async (bytes: AsyncIterable<Uint8Array>) => {
    for await (const message of joined(bytes)) await socket.send(message)
    await socket.send({ type: 'end' })
  }
  // If the socket has closed, reading tells why.
  const isClosed = (error: unknown) => error instanceof AgentError && error.code === 'cancelled'
  if (input) send(input).catch((error: unknown) => isClosed(error) || failed.abort(error))
  for await (const message of socket) if (message instanceof Uint8Array) yield message
}

async function* joined(chunks: AsyncIterable<Uint8Array>): AsyncGenerator<Uint8Array> {
  let [waiting, sizeBytes] = [[] as Uint8Array[], 0]
  for await (const chunk of chunks) {
    waiting.push(chunk)
    sizeBytes += chunk.byteLength
    if (sizeBytes < MESSAGE_BYTES) continue
    yield Buffer.concat(waiting)
    ;[waiting, sizeBytes] = [[], 0]
  }
  if (sizeBytes > 0) yield Buffer.concat(waiting)
}

function writeEntryOf(entry: Entry): WriteEntry {
  const { local, name: path, stats } = entry
  const [uid = 0, gid = 0] = [stats.uid, stats.gid].map((id) => (id > ID_MAX ? 0 : id))
  const common = { path, uid, gid, mode: stats.mode & 0o7777, mtime: stats.mtime }
  if (stats.isDirectory()) return new WriteEntry({ ...common, type: 'Directory' })
  if (stats.isFile()) return new WriteEntry({ ...common, size: stats.size }, contentOf(entry))
  return new WriteEntry({ ...common, type: 'SymbolicLink', linkpath: readlinkSync(local, 'buffer').toString() })
}

function reading<T>(local: string, read: () => T): T {
  try {
    return read()
  } catch (cause) {
    throw unreadable(local, cause)
  }
}

function unreadable(local: string, cause: unknown): AgentError {
  const { code } = cause as NodeJS.ErrnoException
  const reason = code === 'ENOENT' && local.includes('\uFFFD') ? 'its name is not UTF-8' : reasonOf(cause)
  return new AgentError(code === 'ENOENT' ? 'not-found' : 'usage', `cannot read ${local}: ${reason}`, {
    cause,
    ...(code === 'EACCES' && { next: 'If it belongs to a container’s user, run the command with sudo.' }),
  })
}
