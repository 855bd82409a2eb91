/**
 * Parses names, tags and digests according to the distribution specification 1.1. Uppercase names, dot segments,
 * percent signs and control characters are rejected, so the results are safe in paths, headers and logs.
 */

/** Clients bound host, slash and name at 255; this leaves them `127.0.0.1:65535/`. */
export const NAME_LENGTH_MAX = 239
/** From the specification. */
const TAG_PATTERN = /^[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}$/
/** Matches one path component. Names are split first, because the specification's full expression is slow on hostile input. */
const COMPONENT_PATTERN = /^[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*$/
const DIGEST_PATTERN = /^(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$/

declare const brand: unique symbol
type Branded<Name extends string> = string & { readonly [brand]: Name }

/** `home/team/app`, or a part of it. */
export type RepositoryPath = Branded<'path'>
export type Tag = Branded<'tag'>
/** `sha256:` and 64, or `sha512:` and 128 digits in lower case. */
export type OciDigest = Branded<'digest'>
export type Algorithm = 'sha256' | 'sha512'
export type Reference =
  { readonly tag: Tag; readonly digest?: never } | { readonly digest: OciDigest; readonly tag?: never }

export function parsePath(text: string): RepositoryPath | undefined {
  if (text.length > NAME_LENGTH_MAX) return undefined
  return text.split('/').every((component) => COMPONENT_PATTERN.test(component)) ? (text as RepositoryPath) : undefined
}

export function parseTag(text: string): Tag | undefined {
  return TAG_PATTERN.test(text) ? (text as Tag) : undefined
}

export function parseDigest(text: string): OciDigest | undefined {
  return DIGEST_PATTERN.test(text) ? (text as OciDigest) : undefined
}

/** A digest has a colon, and a tag has none. */
export function parseReference(text: string): Reference | undefined {
  if (text.includes(':')) {
    const digest = parseDigest(text)
    return digest && { digest }
  }
  const tag = parseTag(text)
  return tag && { tag }
}

export function algorithmOf(digest: OciDigest): Algorithm {
  return digest.startsWith('sha256:') ? 'sha256' : 'sha512'
}

/** The digest without its algorithm prefix. */
export function digestHex(digest: OciDigest): string {
  return digest.slice('sha256:'.length)
}

/** Converts a blob store digest to OCI notation. */
export function ofSha256(hex: string): OciDigest {
  return `sha256:${hex}` as OciDigest
}

export function ofSha512(hex: string): OciDigest {
  return `sha512:${hex}` as OciDigest
}

/** One spelling for each registry. It takes a host with or without a port, or a name that begins with one. */
export function canonicalRegistry(name: string): string {
  return name.replace(/^[^/]+/, (host) =>
    host
      .toLowerCase()
      .replace(/\.?(?::0*(0|[1-9]\d*))?$/, (_, port = '443') => (port === '443' ? '' : `:${port}`))
      .replace(/^(?:(?:index|registry-1)\.docker\.io|registry\.hub\.docker\.com)$/, 'docker.io'),
  )
}
