/**
 * Gets root past the FUSE mounts that an intruder can put wherever one of our accounts may write. Root cannot even stat such a mount, and it outlives
 * its process. Mounts that root made, such as an administrator's disk, are left alone.
 */
import { AgentError } from '../error.ts'
import type { Run } from './machine.ts'

/**
 * Shell functions, shared with the package's scripts. Each takes directories whose parents only root can write.
 *
 * Below such a directory, a link could be swapped in and lead `umount` to any mount of the machine. `remove_trees` therefore unmounts in a namespace of
 * its own. Deleting a mount point there detaches the mount everywhere.
 */
export const PAST_FUSE = String.raw`# Users' FUSE mounts on the directory $1, and below it if $2 is "/". Outermost first, and escaped for printf's %b.
fuse_mounts() {
  awk -F '[ ]' -v top="$(realpath -m "$(dirname "$1")")/$(basename "$1")" -v below="$2" '
    / - fuse[. ]/ && $NF !~ /,user_id=0,/ && ($5 == top || (below && index($5, top below) == 1)) { print $5 }
  ' /proc/self/mountinfo 2>/dev/null | sed 's/\\/\\0/g' | LC_ALL=C sort
}

detach='while IFS= read -r path; do printf "%b\0" "$path"; done | xargs -0rn1 umount --lazy --no-canonicalize --internal-only'

uncover() {
  for top; do fuse_mounts "$top" ''; done | sh -c "$detach"
}

remove_trees() {
  mounts=$(for top; do fuse_mounts "$top" /; done)
  if [ -z "$mounts" ]; then
    rm -rf --one-file-system -- "$@"
  else
    printf '%s\n' "$mounts" | unshare --mount sh -c "$detach 2>/dev/null"'; rm -rf --one-file-system -- "$@"' sh "$@"
  fi
}`

/** Detaches the mounts that cover these directories. */
export async function uncover(run: Run, paths: readonly string[]): Promise<void> {
  // A mount that stays makes the next step fail, with a better error.
  await run(['/bin/sh', '-c', `${PAST_FUSE}\nuncover "$@"`, 'sh', ...paths])
}

/** Deletes directories without following links or entering other file systems. @throws {AgentError} `failed` */
export async function removeTrees(run: Run, paths: readonly string[]): Promise<void> {
  const { status, output } = await run(['/bin/sh', '-c', `${PAST_FUSE}\nremove_trees "$@"`, 'sh', ...paths])
  if (status === 0) return
  throw new AgentError('failed', `cannot delete ${paths.join(', ')}:\n${output}`, {
    next: 'Unmount any disk of yours there, or else restart the machine. Then run the command again.',
  })
}
