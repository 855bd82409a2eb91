/** Reads another program's settings, which a user may own and may have replaced with a pipe that blocks, or with a file without end. */

import { closeSync, constants, fstatSync, openSync, readSync } from 'node:fs'
import { decodeText } from '../../base/user-text.ts'
import { O_PATH } from './exact-path.ts'

/** Larger than any configuration file. */
export const SETTINGS_BYTES_MAX = 16 * 1024 * 1024
const READ_BYTES = 16 * 1024

/** Undefined unless it is a readable, regular file within the limit. Files in /proc state no size. */
export function readSettings(path: string): string | undefined {
  try {
    using stack = new DisposableStack()
    // Opening a device can have effects.
    const held = stack.adopt(openSync(path, O_PATH), closeSync)
    if (!fstatSync(held).isFile()) return undefined
    const fd = stack.adopt(openSync(`/proc/self/fd/${held}`, constants.O_RDONLY | constants.O_NONBLOCK), closeSync)
    const chunks: Buffer[] = []
    for (let totalBytes = 0; totalBytes <= SETTINGS_BYTES_MAX;) {
      const chunk = Buffer.allocUnsafe(READ_BYTES)
      const readBytes = readSync(fd, chunk)
      if (readBytes === 0) return decodeText(Buffer.concat(chunks))
      chunks.push(chunk.subarray(0, readBytes))
      totalBytes += readBytes
    }
    return undefined
  } catch {
    return undefined
  }
}
