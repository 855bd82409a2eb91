/**
 * A box that boots Debian with a real systemd, where lines are typed by alice: an ordinary user with sudo and a single-user Nix, who has downloaded
 * the package. She never logs in again, so her session does not gain the agent's group. `npm run soak -- typed` runs tests on these.
 */
import { execFileSync } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import { Box } from '../lab/boxes.ts'
import type { NixClosure } from '../support/nix-paths.ts'
import { Machine } from './machine.ts'

/** From machineRoot(), and a directory with the package and the tarball. */
const { BOOTED_ROOT: root = '', BOOTED_RELEASE: shared = '' } = process.env
export const IS_BOOTED = root !== ''

const HOME = '/home/alice'
const SET_UP = `
  useradd -m -s /bin/bash -G sudo alice
  echo 'alice ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/alice
  install -d -o alice -g alice /run/alice /nix /nix/store /nix/var /nix/var/nix
  runuser -u alice -- nix-store --init
  cp /mnt/undernet_*.deb ${HOME}
  # The examples' other machine is this one.
  printf '#!/bin/sh\\nshift\\nexec sh -c "$*"\\n' | install /dev/stdin /usr/local/bin/ssh
  # Rootless containers cannot be nested in this one.
  printf '#!/bin/sh\\nexec sudo /usr/bin/podman "$@"\\n' >/usr/local/bin/podman
  printf '[storage]\\ndriver = "vfs"\\ngraphroot = "/var/lib/vfs"\\nrunroot = "/run/vfs"\\n' >/etc/containers/storage.conf
  chmod +x /usr/local/bin/podman
  printf '[containers]\\ndefault_sysctls = []\\ndefault_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]\\nkeyring = false\\ncgroups = "disabled"\\n' >/etc/containers/containers.conf
`
const AS_ALICE = ['setpriv', '--reuid=alice', '--regid=alice', '--groups=alice,sudo']
const LOGIN = [
  `PATH=${HOME}/undernet:/usr/local/bin:/usr/bin:/bin`,
  `HOME=${HOME}`,
  'USER=alice',
  'XDG_RUNTIME_DIR=/run/alice',
]

class BootedBox extends Box {
  #booted: Machine | undefined

  get #machine(): Machine {
    if (this.#booted === undefined) throw new Error(`${this.name} has not booted`)
    return this.#booted
  }

  override async begin(namespace: string): Promise<void> {
    this.#booted = await Machine.start({ name: this.name, root, namespace, shared })
    await this.#machine.does('sh', '-ec', SET_UP)
  }

  /** Tests call the home directory /root. */
  override path(path: string): string {
    return this.#machine.path(path.replace(/^\/root/, HOME))
  }

  /** Unpacks the tarball instead. */
  override useBundle(): void {
    execFileSync('sh', ['-c', 'tar xf undernet_*.tar.gz -C "$0"', this.path(HOME)], { cwd: shared })
  }

  override async startAgent(): Promise<void> {
    await this.#does('rm -rf undernet .config && sudo apt install -y ./undernet_*.deb')
  }

  override async addResult({ root: path, paths }: NixClosure): Promise<void> {
    writeFileSync(this.path('/root/closure'), execFileSync('nix-store', ['--export', ...paths]))
    await this.#does(`nix-store --import <closure && ln -s ${path} result`)
  }

  override async [Symbol.asyncDispose](): Promise<void> {
    await this.#booted?.[Symbol.asyncDispose]()
    await super[Symbol.asyncDispose]()
  }

  protected override words(line: string, before: readonly string[] = []): string[] {
    // Tests write her files as root.
    const own = ['sh', '-c', `chown -Rf alice: ${HOME}; exec "$@"`, 'sh']
    return this.#machine.words(
      ...own,
      ...AS_ALICE,
      ...before,
      'env',
      '-C',
      HOME,
      ...LOGIN,
      'bash',
      '-eo',
      'pipefail',
      '-c',
      line,
    )
  }

  async #does(line: string): Promise<void> {
    const { code, stderr } = await this.type(line)
    if (code !== 0) throw new Error(`${line} failed on ${this.name}: ${stderr}`)
  }
}

/** The kind of box for this run. */
export const Kind = IS_BOOTED ? BootedBox : Box
