/** A container without an image, which runs one of the agent's own programs with the agent's Node and the machine's libraries, all read-only. */
import { chmodSync, existsSync, mkdirSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'

/** Where Node's libraries may be. Otherwise /nix is left alone, since any user may own it. */
const LIBRARIES = [
  '/usr',
  '/lib',
  '/lib64',
  '/etc/ld.so.cache',
  ...(process.execPath.startsWith('/nix/store/') ? ['/nix/store'] : []),
]

export type NodeProgram = {
  /** The directory that the agent shares with containers. */
  directory: string
  /** The program sees the files beside it. */
  path: string
  args: readonly string[]
  /** Further paths of the machine, each with its place in the container. Those that do not exist are left out. */
  mounts?: readonly (readonly [string, string])[]
}

/** A part of Podman's SpecGenerator. */
export function nodeContainer({ directory, path, args, mounts = [] }: NodeProgram) {
  const rootfs = join(directory, 'empty')
  mkdirSync(rootfs, { recursive: true })
  chmodSync(rootfs, 0o755)
  const all = [
    ...LIBRARIES.map((one) => [one, one] as const),
    [process.execPath, '/agent/node'],
    [dirname(path), '/agent/program'],
    ...mounts,
  ] as const
  return {
    rootfs,
    rootfs_overlay: true,
    command: ['/agent/node', '--max-semi-space-size=2', `/agent/program/${basename(path)}`, ...args],
    mounts: all
      .filter(([source]) => existsSync(source))
      .map(([source, destination]) => ({ type: 'bind', source, destination, options: ['rbind', 'ro'] })),
    no_new_privileges: true,
    systemd: 'false',
    httpproxy: false,
    // As a container's first process, Node ignores SIGTERM.
    stop_timeout: 0,
    log_configuration: { driver: 'k8s-file' },
  }
}
