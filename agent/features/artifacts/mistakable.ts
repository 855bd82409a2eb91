/** References that people take for a hash or an id. Whoever pastes or mistypes one must not get what a stranger has published under that name. */
import { looksLikeId } from '../../../protocols/membership/words.ts'

/** A hash after its algorithm, one in padded base64, or that of a Nix store path. */
const DIGEST = /^(?:sha\d+[-=][0-9a-z+/]{20}|sha\d+-.{43,}=$|[\w+/-]{22,}=+$|[0-9a-z]{32}(?:-|$))/i
/** In either alphabet, and nearly as long as a hash of 32 bytes. */
const BASE64 = /[\w+/-]{40,}/g
/** Over 99% of such hashes have this many letters of each case, and at most one separator in eight characters. Names such as Llama-3-Instruct-GGUF-Q4_K_M have more. */
const [EACH_CASE_MIN, SEPARATORS_SHARE_MAX] = [8, 1 / 8]

/** Also for a whole `NODE/NAME`, since base64 has slashes. */
export function isDigest(ref: string): boolean {
  return DIGEST.test(ref) || (ref.match(BASE64) ?? []).some(looksRandom)
}

/** A commit hash after a name, as in `tool-HASH.tar.gz`, is ordinary. */
export function isMistakable(name: string): boolean {
  return isDigest(name) || looksLikeId(name.replace(/(?<=\w{3})[-_.][0-9a-f]{40}(?![0-9a-z])/, ''))
}

function looksRandom(text: string): boolean {
  const count = (pattern: RegExp) => text.match(pattern)?.length ?? 0
  return (
    Math.min(count(/[A-Z]/g), count(/[a-z]/g)) >= EACH_CASE_MIN && count(/[-_]/g) <= SEPARATORS_SHARE_MAX * text.length
  )
}
