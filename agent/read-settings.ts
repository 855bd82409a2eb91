/** Reads another program's settings, which a user may own and may have replaced with a pipe that blocks, or with a huge file. */
import { closeSync, constants, fstatSync, openSync, readFileSync } from 'node:fs'

/** Larger than any configuration file. */
export const SETTINGS_BYTES_MAX = 16 * 1024 * 1024

/** Undefined unless it is a readable, regular file. */
export function readSettings(path: string): string | undefined {
  try {
    using stack = new DisposableStack()
    const fd = stack.adopt(openSync(path, constants.O_RDONLY | constants.O_NONBLOCK | constants.O_NOCTTY), closeSync)
    const stats = fstatSync(fd)
    return stats.isFile() && stats.size <= SETTINGS_BYTES_MAX ? readFileSync(fd, 'utf8') : undefined
  } catch {
    return undefined
  }
}
