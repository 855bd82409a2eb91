/** Reads the small files and directories that an app carries in its manifest. */
import { opendirSync, statSync } from 'node:fs'
import { join, posix, relative } from 'node:path'
import { resolveLinks } from '../../../linux/files/exact-path.ts'
import { holdPath } from '../../../linux/files/held-path.ts'
import { readLocalFile } from './local-file.ts'
import type { Copy } from './local-mounts.ts'

/** Per service. In base64, this leaves 85 KiB of a manifest for everything else. */
export const COPY_BYTES_MAX = 512 * 1024

/** What a service has left. */
export type Room = { bytes: number; entries: number }

/** Undefined if it does not fit; the rest of a sentence if it cannot be read. `sources` gets its real path. */
export function copyOfFile(local: string, path: string, room: Room, sources: Set<string>): Copy[] | string | undefined {
  const file = readLocalFile(local, COPY_BYTES_MAX, sources)
  if (file.fault !== undefined) return file.fault.startsWith('is larger') ? undefined : file.fault
  if (file.bytes.byteLength > room.bytes || room.entries < 1) return undefined
  return [{ path, mode: file.mode, content: file.bytes.toString('base64'), readOnly: true }]
}

/** As `copyOfFile`. An app cannot carry links. */
export function copyOfDirectory(
  local: string,
  path: string,
  room: Room,
  sources: Set<string>,
): Copy[] | string | undefined {
  using held = holdPath(local)
  sources.add(resolveLinks(held.alias))
  const copies = [directoryAt(path, statSync(held.alias).mode)]
  let leftBytes = room.bytes
  using directory = opendirSync(held.alias, { recursive: true })
  for (let entry = directory.readSync(); entry !== null; entry = directory.readSync()) {
    if (copies.length >= room.entries || !(entry.isFile() || entry.isDirectory())) return undefined
    const below = relative(held.alias, join(entry.parentPath, entry.name))
    const [from, to] = [join(local, below), posix.join(path, below)]
    const copy = entry.isDirectory()
      ? [directoryAt(to, statSync(from).mode)]
      : copyOfFile(from, to, { ...room, bytes: leftBytes }, sources)
    if (!Array.isArray(copy)) return copy && `contains ${below}, which ${copy}`
    copies.push(...copy)
    leftBytes -= Buffer.byteLength(copy[0]?.content ?? '', 'base64')
  }
  // The same directory must give the same app.
  return copies.sort((a, b) => (a.path < b.path ? -1 : 1))
}

export function directoryAt(path: string, mode = 0o755): Copy {
  return { path, mode: mode & 0o777, content: '', directory: true, readOnly: true }
}
