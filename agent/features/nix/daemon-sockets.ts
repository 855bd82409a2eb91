/** Finds nix-daemon's socket under every path that leads to it. The service's sandbox hides only the usual one, and /nix may be a bind mount. */
import { closeSync, existsSync, openSync } from 'node:fs'
import { basename, dirname, join, relative } from 'node:path'
import { linkTarget, O_PATH, resolveLinks } from '../../linux/files/exact-path.ts'
import { mountLineOf, mountLines, unescapedPath } from '../../linux/files/mount-table.ts'

const SOCKET = 'socket'

/** `place` is what hides it: its directory, or itself if it is a mount point. */
type Alias = { socket: string; place: string }

/** The places at which this process sees the socket. The sandbox may cover the usual directory, so this starts above it. */
export function visibleDaemonPlaces(usual: string): string[] {
  return placesOf(aliasesOf(dirname(usual), basename(usual)).filter(({ socket }) => existsSync(socket)))
}

/** The socket's places in other mounts, whether or not its directory exists yet. */
export function otherDaemonPlaces(usual: string): string[] {
  const [start, rest] = existsSync(usual) ? [usual, ''] : [dirname(usual), basename(usual)]
  return placesOf(aliasesOf(start, rest)).filter((place) => place !== join(resolveLinks(start), rest))
}

function placesOf(aliases: Alias[]): string[] {
  return [...new Set(aliases.map(({ place }) => place))]
}

/** The socket in `directory/rest`, in each mount of that directory's file system. None if the directory is missing. */
function aliasesOf(directory: string, rest: string): Alias[] {
  if (!existsSync(directory)) return []
  using stack = new DisposableStack()
  const fd = stack.adopt(openSync(directory, O_PATH), closeSync)
  const line = mountLineOf(fd)
  if (line === undefined) return [{ socket: join(directory, rest, SOCKET), place: join(directory, rest) }]
  const own = mountOf(line)
  const inside = join(own.root, relative(own.point, linkTarget(`/proc/self/fd/${fd}`)), rest, SOCKET)
  return mountLines()
    .map(mountOf)
    .filter(({ device, root }) => device === own.device && !relative(root, inside).startsWith('..'))
    .map(({ root, point }) => {
      const socket = join(point, relative(root, inside))
      return { socket, place: root === inside ? socket : dirname(socket) }
    })
    .toArray()
}

/** See proc_pid_mountinfo(5). */
function mountOf(line: string) {
  const [, , device, root = '', point = ''] = line.split(' ', 5).map(unescapedPath)
  return { device, root, point }
}
