/** Reads this process's mounts: see proc_pid_mountinfo(5). Any user can make that table take gigabytes, by moving FUSE mounts into a deep tree. */
import { closeSync, openSync, readFileSync, readSync } from 'node:fs'

/** Longer than any path that a program can use, even if all of it is escaped. */
const FIELD_LENGTH_MAX = 4 * 4_096
const CHUNK_BYTES = 64 * 1024

/** The lines as Latin-1, with overlong fields cut. The mounts of the boot come first, so stop as soon as you can. */
export function* mountLines(table = '/proc/self/mountinfo'): Generator<string> {
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(table, 'r'), closeSync)
  const chunk = Buffer.allocUnsafe(CHUNK_BYTES)
  let begun = ''
  for (let count = readSync(fd, chunk); count > 0; count = readSync(fd, chunk)) {
    const lines = (begun + chunk.toString('latin1', 0, count)).split('\n').map(shortened)
    begun = lines.pop() ?? ''
    yield* lines
  }
  if (begun !== '') yield begun
}

/** The line for the mount that a descriptor is on. */
export function mountLineOf(fd: number): string | undefined {
  const id = /^mnt_id:\s*(\d+)/m.exec(readFileSync(`/proc/self/fdinfo/${fd}`, 'latin1'))?.[1]
  return mountLines().find((line) => line.startsWith(`${id} `))
}

/** A path as the table spells it. */
export function unescapedPath(field: string): string {
  const bytes = field.replace(/\\([0-7]{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8)))
  return Buffer.from(bytes, 'latin1').toString()
}

function shortened(line: string): string {
  if (line.length <= FIELD_LENGTH_MAX) return line
  return line
    .split(' ')
    .map((field) => field.slice(0, FIELD_LENGTH_MAX))
    .join(' ')
}
