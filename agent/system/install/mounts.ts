/**
 * Gets root past the FUSE mounts that an intruder can put wherever one of our accounts may write. Root cannot even stat such a mount, and it outlives
 * its process. Mounts that root made, such as an administrator's disk, are left alone.
 */

import { AgentError } from '../../base/error.ts'
import { mountLines } from '../../linux/files/mount-table.ts'
import { STOP_SERVICE } from '../../tools/config/paths.ts'
import type { Run } from './machine.ts'

/** Enough for the 1,000 mounts that FUSE allows. Their owner can suspend the process that detaches them. */
const DETACH_SECONDS_MAX = 20
/** PATH_MAX, at four bytes for each escape. Renaming can make a mount's path far longer, but no call takes such a path. */
const ESCAPED_PATH_BYTES_MAX = 4 * 4096
const VOLUME_PATH = /^\/[a-z0-9]+\/[0-9a-f]{32}$/

/**
 * Shell functions, shared with the package's scripts. Each takes directories whose parents only root can write.
 *
 * Root must not unmount here: an intruder can swap in a link or withdraw a mount, and so lead `umount` to any other. Each mount is detached as its owner,
 * who gains nothing by misleading that process. Only the parent's listing proves that a directory is gone, since a mount can answer that it does not exist.
 */
export const PAST_FUSE = String.raw`# Users' FUSE mounts on the directory $1, and below it if $2 is "/": the uid, the gid and the path, escaped for printf's %b. Outermost first.
fuse_mounts() {
  awk -F '[ ]' -v top="$(realpath -m "$(dirname "$1")")/$(basename "$1")" -v below="$2" '
    length($5) > ${ESCAPED_PATH_BYTES_MAX} { next }
    / - fuse[. ]/ && ($5 == top || (below && index($5, top below) == 1)) && match($NF, /,user_id=[1-9][0-9]*,group_id=[0-9]+/) {
      split(substr($NF, RSTART, RLENGTH), ids, /[,=]/)
      print ids[3], ids[5], $5
    }' /proc/self/mountinfo 2>/dev/null | sed 's/\\/\\0/g' | LC_ALL=C sort -k3
}

detach() {
  program=/bin/fusermount3
  [ -u $program ] || program=/bin/fusermount
  # The owner could trace a program that is not setuid, and take what it inherits from root.
  [ -u $program ] && ! grep -q '^NoNewPrivs:.1' /proc/self/status || return 0
  # Not xargs: it also splits its input by size, which made a path the program.
  env -i -C / PATH="$PATH" setsid -w timeout -s KILL ${DETACH_SECONDS_MAX} sh -c 'while read -r uid gid escaped; do
    path=$(printf %b. "$escaped")
    setpriv --reuid="$uid" --regid="$gid" --clear-groups -- "$1" -uz -- "${'$'}{path%.}" </dev/null
  done' sh $program >/dev/null 2>&1 || true
}

uncover() {
  for top; do fuse_mounts "$top" ''; done | detach
}

# A purge frees the uid that owns the files on such a disk, or behind a link.
refuse_disks() {
  for top; do
    if [ -L "$top" ]; then
      echo "$top is a link to $(readlink "$top"). Delete the agent's files there, or the next new account may own them. Then delete the link." >&2
      return 1
    fi
    disks=$(awk -v top="$(realpath -m "$(dirname "$top")")/$(basename "$top")" '
      index($5 "/", top "/") == 1 && !(/ - fuse[. ]/ && $NF ~ /,user_id=[1-9]/) { printf " %s", $5 }' /proc/self/mountinfo 2>/dev/null)
    [ -n "$disks" ] || continue
    echo "another disk is mounted at$disks. Delete the agent's files on it, or the next new account may own them. Then unmount it." >&2
    return 1
  done
}

is_all_btrfs() {
  [ "$(stat -fc %T "$(dirname "$1")" 2>/dev/null)" = btrfs ] &&
    awk -F '[ ]' -v top="$(realpath -m "$(dirname "$1")")/$(basename "$1")" 'top ~ /[ \t\n\\]/ || index($5 "/", top "/") == 1 { exit 1 }' /proc/self/mountinfo
}

remove_trees() {
  for top; do fuse_mounts "$top" /; done | detach
  for top; do
    # To rm, a subvolume is another file system, and any user can make one.
    if is_all_btrfs "$top"; then rm -rf -- "$top" 2>/dev/null || true; fi
  done
  rm -rf --one-file-system -- "$@" || { echo "If something is mounted there, restart the machine first." >&2; return 1; }
  for top; do
    if ls -A "$(dirname "$top")" 2>/dev/null | grep -qFx "$(basename "$top")"; then
      echo "$top is still there" >&2
      return 1
    fi
  done
}`

/**
 * Unmounts the volumes at `top/DIRECTORY/ID`, and then `top`. Only root can change those paths, and only the system call keeps to them: systemd also unmounts
 * what was mounted inside a volume, by paths that may lead anywhere by then, and `umount` falls back on any mount whose source has that name.
 *
 * @throws {AgentError} `failed` if one is in use
 */
export async function unmountVolumes(run: Run, top: string): Promise<void> {
  await run(['/bin/sh', '-c', `${PAST_FUSE}\nfuse_mounts "$1" / | detach`, 'sh', top])
  // The program is removed only after this.
  const { unmount } = await import('../helpers/volumes/kernel.ts')
  const paths = mountLines().map((line) => line.split(' ')[4] ?? '')
  const volumes = paths.filter((path) => path.startsWith(top) && VOLUME_PATH.test(path.slice(top.length)))
  // Any user can keep the empty directory busy.
  for (const path of [top, ...volumes].reverse())
    await unmount(path, path === top ? 'now' : 'if-unused').catch((cause: NodeJS.ErrnoException) => {
      if (cause.code === 'EINVAL' || cause.code === 'ENOENT') return
      throw new AgentError('failed', `cannot unmount ${path}, which may be in use: ${cause.message}`, { cause })
    })
}

/** Detaches the mounts that cover these directories. */
export async function uncover(run: Run, paths: readonly string[]): Promise<void> {
  // A mount that stays makes the next step fail, with a better error.
  await run(['/bin/sh', '-c', `${PAST_FUSE}\nuncover "$@"`, 'sh', ...paths])
}

/** @throws {AgentError} `taken` if root has mounted something on or below one of these directories, or replaced one with a link */
export async function refuseDisks(run: Run, paths: readonly string[]): Promise<void> {
  const { status, output } = await run(['/bin/sh', '-c', `${PAST_FUSE}\nrefuse_disks "$@"`, 'sh', ...paths])
  if (status !== 0)
    throw new AgentError('taken', output, {
      next: `Nothing was removed. Stop the agent first with \`${STOP_SERVICE}\`, and run this command again afterwards.`,
    })
}

/** Deletes directories without following links or entering other file systems. @throws {AgentError} `failed` */
export async function removeTrees(run: Run, paths: readonly string[]): Promise<void> {
  const { status, output } = await run(['/bin/sh', '-c', `${PAST_FUSE}\nremove_trees "$@"`, 'sh', ...paths])
  if (status === 0) return
  throw new AgentError('failed', `cannot delete ${paths.join(', ')}:\n${output}`, {
    next: 'Unmount any disk of yours there, or else restart the machine. A read-only subvolume needs `btrfs subvolume delete`. Then run the command again.',
  })
}
