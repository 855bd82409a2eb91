/** Unpacks a NAR to disk. Everything is created exclusively and through a Directory, so nothing that exists is written to or through. */
import { closeSync, mkdirSync, openSync, writeFileSync } from 'node:fs'
import { parseNar } from '../../../../protocols/nar/read.ts'
import { createReceivedLink } from '../../../linux/files/held-path.ts'
import type { Directory } from '../folders/commands/directory.ts'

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
  /** The directories above the current entry, with the lengths of their paths. */
  const above: { directory: Directory; pathBytes: number }[] = []
  const leaveTo = (pathBytes: number) => {
    while ((above.at(-1)?.pathBytes ?? -1) > pathBytes) above.pop()?.directory[Symbol.dispose]()
  }
  using _leaving = { [Symbol.dispose]: () => leaveTo(-1) }
  const create = (path: Buffer, work: (entry: Buffer) => void) => {
    signal?.throwIfAborted()
    const slash = path.lastIndexOf('/')
    leaveTo(Math.max(0, slash))
    const [outer, own] = [above.at(-1)?.directory ?? parent, path.toString('latin1', slash + 1) || name]
    outer.at(own, work)
    hasCreated = true
    return { outer, own }
  }
  const fileEnd = () => {
    const open = fd
    fd = undefined
    if (open !== undefined) closeSync(open)
  }
  try {
    await parseNar(chunks, {
      directory(path) {
        const { outer, own } = create(path, (entry) => (above.length > 0 ? mkdirSync(entry) : parent.create(name)))
        above.push({ directory: outer.enter(own), pathBytes: path.byteLength })
      },
      symlink: (path, target) => void create(path, (entry) => createReceivedLink(target, entry)),
      file: (path, { executable }) =>
        void create(path, (entry) => {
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
    leaveTo(-1)
    if (hasCreated) parent.remove(name)
    throw error
  }
}
