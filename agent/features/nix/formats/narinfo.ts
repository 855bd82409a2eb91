/**
 * Formats and parses narinfos and the related binary cache files. Follows Nix's nar-info.cc and
 * http-binary-cache-store.cc, including the order of fields.
 */

import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { fromHex, hexOf } from '../../../../protocols/hex.ts'
import { type Compression, compressionNamed } from '../../../base/compression.ts'
import { AgentError } from '../../../base/error.ts'
import { decodeNix32, encodeNix32 } from './nix32.ts'
import { fewSignatures, isSignature, type SignedFacts } from './signing.ts'

/** No signature covers the deriver, and Nix refuses a narinfo with an invalid one. Some versions refuse any name that begins with a dot. */
const DERIVER_PATTERN = /^[0-9a-df-np-sv-z]{32}-[\w+?=-][\w+?=.-]{0,206}\.drv$/

/** Lower values are queried first; cache.nixos.org uses 40. Peers are close by, and misses are reported immediately. */
const PRIORITY = 30
/** A path with a thousand references and eight signatures fits. */
export const NARINFO_BYTES_MAX = 256 * 1024
/** More than any package has; each is a base name. */
const REFERENCES_MAX = 4_096
/** The size limit of any blob. */
const SIZE_BYTES_MAX = 2 ** 40
const URL_LENGTH_MAX = 1_024
/** What V8 needs for a string that was joined from parts, besides its text. */
const STRING_BYTES = 80
/** Hash part, dash, name: as in a manifest. */
const BASE_NAME_PATTERN = /^[0-9a-df-np-sv-z]{32}-[0-9a-zA-Z+\-._?=]{1,211}$/
const CONTENT_ADDRESS_PATTERN = /^[a-z0-9:+/=.-]{1,256}$/i
/** Fields that may appear only once. */
const SINGLE = new Set([
  'StorePath',
  'URL',
  'Compression',
  'FileHash',
  'FileSize',
  'NarHash',
  'NarSize',
  'References',
  'Deriver',
  'CA',
])

export type Narinfo = {
  path: string
  narHash: Digest
  narSize: number
  /** Full paths. */
  references: readonly string[]
  signatures: readonly string[]
  ca?: string | undefined
  /** Full path of the derivation. Not covered by signatures. */
  deriver?: string | undefined
}

/** A parsed narinfo: the path's metadata and the location of its NAR. */
export type ForeignNarinfo = SignedFacts & {
  signatures: readonly string[]
  ca: string | undefined
  /** Full path of the derivation. */
  deriver: string | undefined
  /** Relative to the cache, or absolute. */
  url: string
  compression: Compression
}

/** An estimate of the memory that a list of store paths takes. */
export function bytesOfPaths(paths: readonly string[]): number {
  return paths.reduce((sum, { length }) => sum + length + STRING_BYTES, 0)
}

/** The file `nix-cache-info`. */
export function formatCacheInfo(storeDirectory: string): string {
  return `StoreDir: ${storeDirectory}\nWantMassQuery: 1\nPriority: ${PRIORITY}\n`
}

/**
 * Everything is derived from hashes, so the response stays valid for as long as Nix caches it. The URL's query
 * identifies the store path, which lets a restarted agent find the NAR's providers again.
 */
export function formatNarinfo({ path, narHash, narSize, references, signatures, ca, deriver }: Narinfo): string {
  const hash = encodeNix32(fromHex(narHash))
  const lines = [
    `StorePath: ${path}`,
    `URL: nar/${hash}.nar?of=${baseName(path).slice(0, 32)}`,
    'Compression: none',
    `FileHash: sha256:${hash}`,
    `FileSize: ${narSize}`,
    `NarHash: sha256:${hash}`,
    `NarSize: ${narSize}`,
    `References: ${references.map(baseName).join(' ')}`,
    ...(deriver !== undefined && DERIVER_PATTERN.test(baseName(deriver)) ? [`Deriver: ${baseName(deriver)}`] : []),
    ...signatures.map((signature) => `Sig: ${signature}`),
    ...(ca === undefined ? [] : [`CA: ${ca}`]),
  ]
  return `${lines.join('\n')}\n`
}

/** The digest in the name of a NAR file, `<52 characters>.nar`. */
export function digestOfNarFile(file: string): Digest | undefined {
  if (!file.endsWith('.nar')) return undefined
  const bytes = decodeNix32(file.slice(0, -'.nar'.length), 32)
  return bytes && hexOf(bytes)
}

export function baseName(path: string): string {
  return path.slice(path.lastIndexOf('/') + 1)
}

/**
 * Parses a narinfo from an upstream cache or a pushing client. Stricter than Nix: identifying fields may appear only
 * once, and all names are validated. The result is untrusted: the caller verifies signatures and hashes.
 * @param directory the store that the path must be in, `/nix/store`
 * @param trusted the keys whose signatures are kept if there are too many
 * @throws {AgentError} `corrupt` with the reason; `failed` for an unsupported compression method
 */
export function parseNarinfo(
  text: string,
  directory: string,
  trusted: readonly { name: string }[] = [],
): ForeignNarinfo {
  const { single, signatures } = fieldsOf(text)
  const need = (name: string) => single.get(name) ?? fail(`it has no ${name}`)
  const path = need('StorePath')
  if (!path.startsWith(`${directory}/`) || !BASE_NAME_PATTERN.test(path.slice(directory.length + 1)))
    fail(`${shown(path)} is not a path in ${directory}`)
  const inStore = (name: string) =>
    BASE_NAME_PATTERN.test(name) ? `${directory}/${name}` : fail(`${shown(name)} is not a store path name`)
  const names = (single.get('References') ?? '').split(' ').filter((name) => name !== '')
  if (names.length > REFERENCES_MAX) fail(`it has ${names.length} references`)
  const references = [...new Set(names.map(inStore))].sort()
  const deriver = single.get('Deriver')
  const ca = single.get('CA')
  if (ca !== undefined && ca !== '' && !CONTENT_ADDRESS_PATTERN.test(ca)) fail(`${shown(ca)} is not a content address`)
  // A slice would keep the whole text in memory, padding included.
  return structuredClone({
    path,
    narHash: hashOf(need('NarHash')),
    narSize: sizeOf(need('NarSize')),
    references,
    signatures: fewSignatures(signatures, trusted),
    ca: ca === '' ? undefined : ca,
    deriver: deriver === undefined || deriver === '' || deriver === 'unknown-deriver' ? undefined : inStore(deriver),
    url: urlOf(need('URL')),
    // Nix defaults to bzip2.
    compression: compressionOf(single.get('Compression') ?? 'bzip2'),
  })
}

/** `sha256:` and nix32 or hexadecimal, or SRI. @throws {AgentError} `corrupt` */
function hashOf(text: string): Digest {
  const [, value = ''] = /^sha256[:-](.+)$/.exec(text) ?? []
  if (text[6] === '-') {
    const bytes = Buffer.from(value, 'base64')
    if (bytes.byteLength === 32 && bytes.toString('base64') === value) return bytes.toString('hex')
  } else {
    if (/^[0-9a-f]{64}$/.test(value)) return value
    const bytes = decodeNix32(value, 32)
    if (bytes) return hexOf(bytes)
  }
  return fail(`${shown(text)} is not a SHA-256 hash`)
}

function fieldsOf(text: string): { single: Map<string, string>; signatures: string[] } {
  if (text.length > NARINFO_BYTES_MAX) fail('it is too long')
  if (!text.endsWith('\n')) fail('it is truncated')
  const single = new Map<string, string>()
  const signatures: string[] = []
  for (const line of text.slice(0, -1).split('\n')) {
    const colon = line.indexOf(': ')
    // An empty value may have lost its space.
    const name = colon < 0 && line.endsWith(':') ? line.slice(0, -1) : line.slice(0, Math.max(0, colon))
    const value = colon < 0 ? '' : line.slice(colon + 2)
    if (name === '') fail(`${shown(line)} is not a narinfo line`)
    if (name === 'Sig') signatures.push(value)
    else if (SINGLE.has(name)) {
      if (single.has(name)) fail(`it has ${name} twice`)
      single.set(name, value)
    }
  }
  return { single, signatures: signatures.filter(isSignature) }
}

function sizeOf(text: string): number {
  const size = /^\d{1,15}$/.test(text) ? Number(text) : 0
  return size > 0 && size <= SIZE_BYTES_MAX ? size : fail(`${shown(text)} is not a valid NAR size`)
}

function urlOf(text: string): string {
  return text.length <= URL_LENGTH_MAX && /^[!-~]+$/.test(text) ? text : fail(`${shown(text)} is not a URL`)
}

function compressionOf(name: string): Compression {
  const compression = compressionNamed(name)
  if (compression !== undefined) return compression
  throw new AgentError('failed', `its NAR is compressed with ${shown(name)}, which this agent does not support`)
}

function fail(what: string): never {
  throw new AgentError('corrupt', `invalid narinfo: ${what}`)
}

/** Quotes untrusted text for a message. */
function shown(text: string): string {
  return JSON.stringify(text.slice(0, 120))
}
