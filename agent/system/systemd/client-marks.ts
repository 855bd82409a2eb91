/**
 * The comment with which `agent install` marks each setting that points another program at the agent. The generator (socket-unit.ts) holds every
 * marked address, whatever agent.toml says by then, and `agent status` and `agent doctor` compare the two.
 *
 * The manifest would not do: /var may not be mounted when generators run. And the settings alone do not tell the agent from another local registry.
 */

import { globSync } from 'node:fs'
import { join } from 'node:path'
import type { HttpAddress } from '../../base/loopback-names.ts'
import { isRootsAlone } from '../../linux/files/shared-directory.ts'
import type { Warning } from '../../tools/api/schemas.ts'
import { PODMAN_CONF } from '../../tools/config/paths.ts'
import { showHttp } from '../../tools/config/values.ts'

/** An address follows it. */
export const MARK = '# undernet: systemd holds this address for the agent: '

/** Where marks can be, as shell patterns, by the flag of `agent install`. */
export const MARKED_FILES = {
  nix: ['/etc/nix/nix.conf', '/etc/nix/nix.custom.conf'],
  containers: [PODMAN_CONF, '/etc/containerd/certs.d/*/hosts.toml'],
} as const

/** Marks the lines that point at `url`. */
export function withMark(url: string, lines: readonly string[]): string[] {
  const { hostname, port } = new URL(url)
  return [`${MARK}${hostname}:${port || 80}`, ...lines]
}

export function markedAddresses(text: string): string[] {
  return text.split('\n').flatMap((line) => (line.startsWith(MARK) ? line.slice(MARK.length) : []))
}

/** An address that one part's settings name. `where` says so in words. */
type Mark = { part: string; address: string; where: string }

/** The marks in the files below the directory `root`. `read` returns undefined for a file that it cannot read. */
export function marksIn(root: string, read: (file: string, part: string) => string | undefined): Mark[] {
  // As in the generator. Another user's files could be of any number, size and kind.
  const isTrusted = (path: string) => root !== '/' || isRootsAlone(path)
  return Object.entries(MARKED_FILES).flatMap(([part, patterns]) => {
    const trusted = patterns.filter((pattern) => isTrusted(pattern.replace(/\/\*.*/, '')))
    const files = globSync(trusted.map((pattern) => join(root, pattern))).filter(isTrusted)
    const marks = files.flatMap((file) => markedAddresses(read(file, part) ?? '').map((address) => ({ file, address })))
    return [...Map.groupBy(marks, ({ address }) => address)].map(([address, same]) => ({
      part,
      address,
      where: `${address} is set in ${same.map(({ file }) => file).join(', ')}`,
    }))
  })
}

/** Undefined if the mark names the agent's HTTP address. */
export function staleWarning({ part, address, where }: Mark, configured: HttpAddress | undefined): Warning | undefined {
  const http = configured?.port ? showHttp(configured) : undefined
  if (address === http) return undefined
  return {
    code: 'address.stale',
    message: `${where}, but the agent ${http ? `has moved to ${http}` : 'has no fixed HTTP port now'}`,
    next: `Run \`sudo agent uninstall --${part}${http ? ` && sudo agent install --${part}` : ''}\`.`,
  }
}
