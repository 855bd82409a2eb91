/** Unpacks a NAR to disk. Everything is created exclusively and through a Directory, so nothing that exists is written to or through. */
import { closeSync, mkdirSync, openSync, writeFileSync } from 'node:fs'
import { parseNar } from '../../../protocols/nar/read.ts'
import type { Directory } from '../../folders/commands/directory.ts'
import { createReceivedLink } from '../../held-path.ts'

/**
 * Creates the entry `name` in `parent`. After a failure, what was created is removed.
 *
 * @throws {WireError} as parseNar; and the errors of the file system as they are.
 */
export async function unpackNar(
  chunks: AsyncIterable<Uint8Array>,
  parent: Directory,
  name: string,
  signal?: AbortSignal,
): Promise<void> {
  let fd: number | undefined
  let hasCreated = false
  const create = (path: Buffer, work: (entry: Buffer) => void) => {
    signal?.throwIfAborted()
    parent.at(path.byteLength > 0 ? `${name}/${path.toString('latin1')}` : name, work)
    hasCreated = true
  }
  const fileEnd = () => {
    const open = fd
    fd = undefined
    if (open !== undefined) closeSync(open)
  }
  try {
    await parseNar(chunks, {
      directory: (path) => create(path, (entry) => mkdirSync(entry)),
      symlink: (path, target) => create(path, (entry) => createReceivedLink(target, entry)),
      file: (path, { executable }) =>
        create(path, (entry) => {
          fd = openSync(entry, 'wx', executable ? 0o777 : 0o666)
        }),
      contents(bytes) {
        signal?.throwIfAborted()
        if (fd !== undefined) writeFileSync(fd, bytes)
      },
      fileEnd,
    })
  } catch (error) {
    fileEnd()
    if (hasCreated) parent.remove(name)
    throw error
  }
}
