/**
 * Paths that the kernel reports. Node replaces bytes that are not UTF-8 with U+FFFD, and the result names another entry: whoever supplied a folder
 * can make that one a link, so that a check and a later read go different ways.
 */
import { readlinkSync, realpathSync } from 'node:fs'
import { AgentError } from '../../base/error.ts'

/** As many as Linux follows. */
export const LINKS_MAX = 40
/** See open(2). Node does not define it. */
export const O_PATH = 0o10000000

/** @throws {AgentError} `usage` if the result is not UTF-8 */
export function linkTarget(link: string): string {
  return exactly(readlinkSync(link, 'buffer'))
}

/** Follows every link, whoever placed it: see held-path.ts. @throws {AgentError} `usage` if the result is not UTF-8 */
export function resolveLinks(path: string): string {
  return exactly(realpathSync.native(path, 'buffer'))
}

/** For a path that Node has decoded already, such as an argument or the working directory. @throws {AgentError} `usage` */
export function refuseReplacedBytes(path: string): void {
  if (path.includes('\uFFFD')) throw notUtf8(path)
}

function exactly(bytes: Buffer): string {
  const path = bytes.toString()
  if (!bytes.equals(Buffer.from(path))) throw notUtf8(path)
  return path
}

function notUtf8(path: string): AgentError {
  return new AgentError('usage', `the path ${path} is not valid UTF-8`, { next: 'Rename it, or choose another.' })
}
