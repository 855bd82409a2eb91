/** The nix.conf(5) lines that point Nix at the agent. Pure, so the command line can build them itself rather than trust the agent's. */
import type { NixConfView } from './schemas.ts'

/** Takes the binary cache's URL and the agent's public key (`name:base64`). */
export function nixConf(url: string, publicKey: string): NixConfView {
  return { url, publicKey, lines: nixSettings(url, publicKey).map(([name, value]) => `${name} = ${value}`) }
}

/** The same, as names and values. */
export function nixSettings(url: string, publicKey: string): [string, string][] {
  return [
    ['extra-substituters', url],
    ['extra-trusted-public-keys', publicKey],
    // By default, Nix caches a miss for an hour.
    ['narinfo-cache-negative-ttl', '0'],
  ]
}
