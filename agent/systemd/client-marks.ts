/**
 * The comment with which `agent install` marks each setting that points another program at the agent. The generator (socket-unit.ts) holds every
 * marked address, whatever agent.toml says by then, and `agent doctor` compares the two.
 *
 * The manifest would not do: /var may not be mounted when generators run. And the settings alone do not tell the agent from another local registry.
 */

/** An address follows it. */
export const MARK = '# undernet: systemd holds this address for the agent: '

/** Where marks can be, as shell patterns, by the flag of `agent install`. */
export const MARKED_FILES = {
  nix: ['/etc/nix/nix.conf'],
  containers: ['/etc/containers/registries.conf.d/undernet.conf', '/etc/containerd/certs.d/*/hosts.toml'],
} as const

/** Marks the lines that point at `url`. */
export function withMark(url: string, lines: readonly string[]): string[] {
  const { hostname, port } = new URL(url)
  return [`${MARK}${hostname}:${port || 80}`, ...lines]
}

export function markedAddresses(text: string): string[] {
  return text.split('\n').flatMap((line) => (line.startsWith(MARK) ? line.slice(MARK.length) : []))
}
