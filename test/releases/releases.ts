/**
 * What the released versions have stored, as write.ts has saved it in a folder for each. Every later version must open
 * all of it, so never write a release's folder again: add one for each new release.
 */
import { execFileSync } from 'node:child_process'
import { mkdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'

export type Release = { version: string; commit: string; hasApps: boolean }

export const RELEASES: readonly Release[] = [
  { version: '0.1.0', commit: '7463148', hasApps: false },
  { version: '0.2.0', commit: '88bf8939', hasApps: true },
]

/** The values that differ each time a release is written. */
export type Facts = {
  /** Certificates and records expire, so a test sets its agents' clocks to this. */
  writtenMs: number
  networkId: string
  peerIds: Record<Machine, string>
  /** By the artifact's name. */
  cids: Record<string, string>
  storePath: string
  /** As in a narinfo. */
  narHash: string
  imageDigest: string
  /** The CID of the app `web`. */
  app?: string
}

/**
 * `oak` has the root key, `elm` is a member, and `ivy` is revoked. Stored addresses and the token have these ports,
 * which lie between those of `freePort` and the kernel's.
 */
const PORTS = { oak: 32_101, elm: 32_102, ivy: 32_103 } as const
export type Machine = keyof typeof PORTS

export const PASSPHRASE = 'correct-horse-battery-staple'
export const LETTER = 'kept through every upgrade\n'
/** The files of the folder `album`. */
export const ALBUM = { 'cover.txt': 'the cover\n', 'pages/one.txt': 'the first page\n' }
export const TRUSTED_KEY = `friend-1:${Buffer.alloc(32, 7).toString('base64')}`
/** The volume's index.html: in the snapshot `first`, and afterwards. */
export const PAGES = { first: 'first page', latest: 'latest page' }

export function listenAddressOf(machine: Machine): string {
  return `/ip4/127.0.0.1/tcp/${PORTS[machine]}`
}

export function fileOf({ version }: Release, name: string): string {
  return join(import.meta.dirname, version, name)
}

export function factsOf(release: Release): Facts {
  return JSON.parse(readFileSync(fileOf(release, 'facts.json'), 'utf8')) as Facts
}

/** Unpacks a state directory, or the volume helper's images. Returns `directory`. */
export function unpack(release: Release, name: 'oak' | 'elm' | 'images', directory: string): string {
  mkdirSync(directory, { recursive: true, mode: 0o700 })
  const archive = fileOf(release, `${name}.tar.gz`)
  execFileSync('tar', ['--extract', '--no-same-owner', '--file', archive, '--directory', directory])
  return directory
}
