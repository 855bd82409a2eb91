/** The ids of Podman's user, from root's files. The VPN's helper reads them itself, since it does not trust the agent. */
import { existsSync, readFileSync } from 'node:fs'
import { findUser, rangesIn } from './account-files.ts'

const UID_MAX = 2 ** 32 - 2

/** Undefined if this machine runs no containers. */
export function runUid(): string | undefined {
  return findUser(RUN_USER, read('/etc/passwd'))?.uid.toString()
}

/** Its own id, and the ranges of its subordinate ids, which the other users of a container on the host's network have. */
export function containerUids(): (readonly [first: number, last: number])[] {
  const uid = runUid()
  if (uid === undefined) return []
  const ranges = rangesIn(read('/etc/subuid'))
    .filter(({ user }) => user === RUN_USER || user === uid)
    .map(({ first, count }) => [first, first + count - 1] as const)
    .filter(([, last]) => last <= UID_MAX)
  return [[Number(uid), Number(uid)], ...ranges]
}

/** Unlike `accountFile`, this throws if the file is unreadable: containers must not pass for ordinary users. */
function read(path: string): string {
  return existsSync(path) ? readFileSync(path, 'utf8') : ''
}
export const RUN_USER = 'undernet-run'
/** Holds the images, containers and volumes. */
export const RUN_HOME = `/var/lib/${RUN_USER}`
