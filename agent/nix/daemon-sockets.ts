/** Finds nix-daemon's socket under every path that leads to it. The service's sandbox hides only the usual one, and /nix may be a bind mount. */
import { closeSync, existsSync, openSync, readFileSync } from 'node:fs'
import { basename, dirname, join, relative } from 'node:path'
import { linkTarget, O_PATH, resolveLinks } from '../exact-path.ts'
import { mountLineOf } from '../true-owner.ts'

/** The paths of the socket's directory in which this process sees the socket. */
export function visibleDaemonDirectories(usual: string): string[] {
  const all = aliasesOf(dirname(usual)).map((parent) => join(parent, basename(usual)))
  return [...new Set(all)].filter((directory) => existsSync(join(directory, 'socket')))
}

/** The directory's paths in other mounts, whether or not it exists yet. */
export function otherDaemonDirectories(usual: string): string[] {
  const [start, rest] = existsSync(usual) ? [usual, ''] : [dirname(usual), basename(usual)]
  return [...new Set(aliasesOf(start))].filter((path) => path !== resolveLinks(start)).map((path) => join(path, rest))
}

/** The directory's real path in each mount of its file system. None if it is missing. */
function aliasesOf(directory: string): string[] {
  if (!existsSync(directory)) return []
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(directory, O_PATH), closeSync)
  const line = mountLineOf(fd)
  if (line === undefined) return [directory]
  const own = mountOf(line)
  const inside = join(own.root, relative(own.point, linkTarget(`/proc/self/fd/${fd}`)))
  const mounts = readFileSync('/proc/self/mountinfo', 'latin1').split('\n').map(mountOf)
  return mounts
    .filter(({ device, root }) => device === own.device && !relative(root, inside).startsWith('..'))
    .map(({ root, point }) => join(point, relative(root, inside)))
}

/** See proc_pid_mountinfo(5). */
function mountOf(line: string) {
  const unescaped = (field: string) =>
    field.replace(/\\([0-7]{3})/g, (_, code: string) => String.fromCharCode(Number.parseInt(code, 8)))
  const [, , device, root = '', point = ''] = Buffer.from(line, 'latin1').toString().split(' ', 5).map(unescaped)
  return { device, root, point }
}
