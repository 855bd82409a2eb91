/** CIDs as people type them. Every common spelling counts, or a publisher could use one as a name for other content. */
import { base16, base16upper } from 'multiformats/bases/base16'
import { base32upper } from 'multiformats/bases/base32'
import { base36upper } from 'multiformats/bases/base36'
import { base64, base64url } from 'multiformats/bases/base64'
import { CID } from 'multiformats/cid'

/** Besides base32, base36 and base58, which `CID.parse` knows. */
const OTHER_BASES = [base16, base16upper, base32upper, base36upper, base64, base64url]

/** Some bases take quadratic time. The longest link of 128 bytes has 257 characters in base 16. */
const CID_LENGTH_MAX = 512

/** Undefined if the text is not a CID. */
export function parseCid(text: string): CID | undefined {
  if (text.length > CID_LENGTH_MAX) return undefined
  try {
    const base = OTHER_BASES.find(({ prefix }) => text.startsWith(prefix))
    // `CID.parse` would keep the spelling for `toString`.
    return CID.decode(base ? base.decode(text) : CID.parse(text).bytes)
  } catch {
    return undefined
  }
}

/** The canonical form of a CID; undefined if `ref` is not one. */
export function cidOf(ref: string): string | undefined {
  return parseCid(ref)?.toV1().toString()
}
