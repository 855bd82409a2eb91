/** Mounts and unmounts FUSE file systems through fusermount3, which needs no root. */
import { spawn, spawnSync } from 'node:child_process'
import { closeSync } from 'node:fs'
import { AgentError } from '../../../base/error.ts'
import { mountLines, unescapedPath } from '../../../linux/files/mount-table.ts'

const SUBTYPE = 'undernet'
/** The agent supplies the name. libc cuts long lines of the mount table, and fusermount3 then cannot find the mount. */
const SOURCE_LENGTH_MAX = 200

/** Returns the descriptor on which the kernel sends its requests. Without `allow_other`, only this user can enter the mount. */
export async function mount(directory: string, name: string): Promise<number> {
  // fusermount3 passes the descriptor over a socket, which Node cannot receive by itself.
  const { AF, requireLibc, SOCK } = await import('../../../linux/libc.ts')
  const libc = requireLibc()
  const pair = new Int32Array(2)
  if (libc.socketpair(AF.unix, SOCK.stream | SOCK.closeOnExec, 0, pair) !== 0)
    throw new AgentError('failed', `cannot create a socket (errno ${libc.errno()})`)
  const [ours = -1, theirs = -1] = pair
  try {
    const source = name.slice(0, SOURCE_LENGTH_MAX).replace(/^-|[^\w@.-]/g, '_')
    const options = `ro,nosuid,nodev,default_permissions,subtype=${SUBTYPE},fsname=${source}`
    fusermount(['-o', options, '--', directory], `cannot mount on ${directory}`, theirs)
    const descriptor = libc.receive(ours, Buffer.alloc(1))?.descriptor
    if (descriptor === undefined) throw new AgentError('failed', 'fusermount3 did not pass on the mount')
    return descriptor
  } finally {
    closeSync(ours)
    closeSync(theirs)
  }
}

/** Also works if the serving process is gone. A lazy unmount succeeds even while programs use the mount. */
export function unmount(directory: string, { isLazy }: { isLazy: boolean }): void {
  fusermount([isLazy ? '-uz' : '-u', '--', directory], `cannot close ${directory}`)
}

/** For the serving process, which must not wait for anything that may touch the mount. */
export function unmountSoon(directory: string): void {
  spawn('fusermount3', ['-uz', '--', directory], { stdio: 'ignore', detached: true })
}

/** The directories on which this user has volumes open. Another user could move a mount's path, and so choose what root unmounts. */
export function openDirectories(): string[] {
  const isOwn = ([type, , options]: string[]) =>
    type === `fuse.${SUBTYPE}` && options?.includes(`,user_id=${process.getuid?.()},`)
  return mountLines()
    .map((line) => line.split(' '))
    .filter((fields) => isOwn(fields.slice(-3)))
    .map((fields) => unescapedPath(fields[4] ?? ''))
    .toArray()
}

function fusermount(args: string[], failure: string, socket?: number): void {
  const { error, status, stderr } = spawnSync('fusermount3', args, {
    stdio: ['ignore', 'ignore', 'pipe', socket ?? 'ignore'],
    env: { PATH: process.env.PATH, _FUSE_COMMFD: '3' },
    encoding: 'utf8',
  })
  if (error !== undefined)
    throw new AgentError('failed', `${failure}: fusermount3 is not installed`, {
      cause: error,
      next: 'Install the package fuse3.',
    })
  if (status === 0) return
  if (stderr.includes('busy'))
    throw new AgentError('taken', `${failure}: a program is using it`, { next: 'Close that program, or use --force.' })
  if (stderr.includes('mount failed: Permission denied'))
    throw new AgentError('not-allowed', `${failure}: ${stderr.trim()}`, {
      next: 'Choose a directory below your home, /mnt, /media or /tmp. On Ubuntu, AppArmor allows few others.',
    })
  throw new AgentError('failed', `${failure}: ${stderr.trim()}`)
}
