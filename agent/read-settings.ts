/** Reads another program's settings, which a user may own and may have replaced with a pipe that blocks, or with a file without end. */
import { closeSync, constants, fstatSync, openSync, readSync } from 'node:fs'

/** Larger than any configuration file. */
export const SETTINGS_BYTES_MAX = 16 * 1024 * 1024
const READ_BYTES = 16 * 1024

/** Undefined unless it is a readable, regular file of at most that size. Files in /proc state no size. */
export function readSettings(path: string, bytesMax = SETTINGS_BYTES_MAX): string | undefined {
  try {
    using stack = new DisposableStack()
    const fd = stack.adopt(openSync(path, constants.O_RDONLY | constants.O_NONBLOCK | constants.O_NOCTTY), closeSync)
    if (!fstatSync(fd).isFile()) return undefined
    const chunks: Buffer[] = []
    for (let totalBytes = 0; totalBytes <= bytesMax; ) {
      const chunk = Buffer.allocUnsafe(READ_BYTES)
      const readBytes = readSync(fd, chunk)
      if (readBytes === 0) return Buffer.concat(chunks).toString('utf8')
      chunks.push(chunk.subarray(0, readBytes))
      totalBytes += readBytes
    }
    return undefined
  } catch {
    return undefined
  }
}
