/** The ids of Podman's user. The helper looks them up itself, since it does not trust the agent. */
import { readFile } from 'node:fs/promises'
import { RUN_USER } from '../../systemd/podman-units.ts'

const UID_MAX = 2 ** 32 - 2

/** Undefined if this machine runs no containers. */
export async function runUid(): Promise<string | undefined> {
  return new RegExp(`^${RUN_USER}:[^:]*:(\\d+):`, 'm').exec(await readFile('/etc/passwd', 'utf8'))?.[1]
}

/** Its own id, and the ranges of its subordinate ids, which the other users of a container on the host's network have. As nftables writes them. */
export async function containerUids(): Promise<string[]> {
  const uid = await runUid()
  if (uid === undefined) return []
  const text = await readFile('/etc/subuid', 'utf8').catch(() => '')
  const ranges = [...text.matchAll(new RegExp(`^(?:${RUN_USER}|${uid}):(\\d+):([1-9]\\d*)\\s*$`, 'gm'))]
    .map(([, first, count]) => [Number(first), Number(first) + Number(count) - 1] as const)
    .filter(([, last]) => last <= UID_MAX)
  return [uid, ...ranges.map(([first, last]) => (first === last ? String(first) : `${first}-${last}`))]
}
