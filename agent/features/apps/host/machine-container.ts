/** Describes a container that needs no image: it runs a program of the machine as Podman's user, who can read files that the agent cannot. */
import { chmodSync, existsSync, mkdirSync } from 'node:fs'
import { join } from 'node:path'

/** Where programs and their libraries may be. Otherwise /nix is left alone, since any user may own it. */
const PROGRAMS = [
  '/usr',
  '/bin',
  '/lib',
  '/lib64',
  '/etc/ld.so.cache',
  ...(process.execPath.startsWith('/nix/store/') ? ['/nix/store'] : []),
]

export type MachineMount = { source: string; destination: string; options: string[] }

/** It has no network and no capabilities. `sharedDirectory` is `run_sockets`. */
export function machineContainer(name: string, command: string[], mounts: MachineMount[], sharedDirectory: string) {
  const rootfs = join(sharedDirectory, 'empty')
  mkdirSync(rootfs, { recursive: true })
  chmodSync(rootfs, 0o755)
  const programs = PROGRAMS.filter((path) => existsSync(path)).map((path) => readOnly(path, path))
  return {
    name,
    rootfs,
    rootfs_overlay: true,
    command,
    env: { PATH: `/usr/bin:/bin:${process.env.PATH ?? ''}` },
    mounts: [...programs, ...mounts].map((mount) => ({ type: 'bind', ...mount })),
    netns: { nsmode: 'none' },
    cap_drop: ['ALL'],
    no_new_privileges: true,
    // The files that it is there for have the labels of other containers.
    selinux_opts: ['disable'],
    systemd: 'false',
    httpproxy: false,
    // As a container's first process, a program ignores SIGTERM.
    stop_timeout: 0,
    log_configuration: { driver: 'k8s-file' },
  }
}

export function readOnly(source: string, destination: string): MachineMount {
  return { source, destination, options: ['rbind', 'ro'] }
}
