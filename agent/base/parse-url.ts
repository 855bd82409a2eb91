/** Parses untrusted URLs. An international host name takes quadratic time, a third of a second for 16 KiB, so its length is checked first. */

/** A host name has 253 characters at most. The rest is for a login and a port. */
const AUTHORITY_LENGTH_MAX = 512
/** Captures the scheme and all that could be the authority: see the URL Standard, "basic URL parser". */
const START_PATTERN = /^(?:([^:/\\?#]*):)?[/\\]*([^/?#]*)/

/** Null if it is not valid. So is a `blob:` URL, which contains another. */
export function parseUrl(text: string, base?: string): URL | null {
  const [, scheme = '', authority = ''] = START_PATTERN.exec(text.replace(/[^!-\u{10ffff}]/gu, '')) ?? []
  if (scheme.length + authority.length > AUTHORITY_LENGTH_MAX || scheme.toLowerCase() === 'blob') return null
  return URL.parse(text, base)
}

/** For Fastify's `rewriteUrl`. Its router parses an absolute target before any hook runs, and refuses the replacement. */
export function checkedTarget({ url = '/' }: { url?: string | undefined }): string {
  return url.startsWith('/') || url === '*' || parseUrl(url) !== null ? url : '/%'
}
