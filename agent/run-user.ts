/** The ids of Podman's user, from root's files. The VPN's helper reads them itself, since it does not trust the agent. */
import { existsSync, readFileSync } from 'node:fs'
import { RUN_USER } from './systemd/podman-units.ts'

const UID_MAX = 2 ** 32 - 2

/** Undefined if this machine runs no containers. */
export function runUid(): string | undefined {
  return new RegExp(`^${RUN_USER}:[^:]*:(\\d+):`, 'm').exec(read('/etc/passwd'))?.[1]
}

/** Its own id, and the ranges of its subordinate ids, which the other users of a container on the host's network have. */
export function containerUids(): (readonly [first: number, last: number])[] {
  const uid = runUid()
  if (uid === undefined) return []
  const ranges = [...read('/etc/subuid').matchAll(new RegExp(`^(?:${RUN_USER}|${uid}):(\\d+):([1-9]\\d*)\\s*$`, 'gm'))]
    .map(([, first, count]) => [Number(first), Number(first) + Number(count) - 1] as const)
    .filter(([, last]) => last <= UID_MAX)
  return [[Number(uid), Number(uid)], ...ranges]
}

function read(path: string): string {
  return existsSync(path) ? readFileSync(path, 'utf8') : ''
}
