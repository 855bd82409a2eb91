/**
 * The syntax of names, labels and name patterns (spec.md). This file has no imports, so that validating user input does not load the
 * statement code.
 */

/** The limit for a revocation's reason. */
const REASON_BYTES_MAX = 200
/** Control characters, line breaks, and what changes the direction of writing. */
const UNPRINTABLE = /[\p{Cc}\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/u

/** A label of a DNS name: what a member is called, and so its name in DNS. */
export const NAME_PATTERN = /^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$/
export const LABEL_KEY_PATTERN = /^[a-z0-9][a-z0-9.-]{0,31}$/
export const LABEL_VALUE_PATTERN = /^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$/
/** The one form in which a member's key is written. */
export const PEER_ID_PATTERN = /^12D3KooW[1-9A-HJ-NP-Za-km-z]{44}$/
/** How peer ids and CIDs begin, also shortened as lists show them. */
const ID_BEGINNING = /12d3koo|k51qzi5|\b(?:bafkrei|bafyrei|bafybei|bafzaaj)/i
/** In any base, an id has at least this many consecutive letters and digits. */
const ID_LENGTH = /(?=[a-z]{0,39}\d)[0-9a-z]{40}/i
/** The start of a peer id in look-alikes, such as `l2d3k00w`. */
const ID_IMITATION = /[2z]d3k[o0]{2}/i
/** A name, or the part of one on either side of a single `*`. */
export const NAME_GLOB_PATTERN = /^(?=.{1,63}$)[a-z0-9-]*\*?[a-z0-9-]*$/
/** A repository of images: components between slashes, as the OCI distribution specification has them. */
export const REPOSITORY_PATTERN =
  /^(?=.{1,239}$)[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*(?:\/[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*)*$/
/** All repositories, or all under a prefix. */
export const REPOSITORY_GLOB_PATTERN = /^(?=.{1,239}$)(?:[a-z0-9]+(?:(?:\.|__?|-+)[a-z0-9]+)*\/)*\*$/
/** Per certificate. */
export const LABELS_MAX = 16

/** Whether people could take a text for a peer id or a CID: whole or shortened, in any base and case. */
export function looksLikeId(text: string): boolean {
  return hasIdForm(text) || ID_IMITATION.test(text)
}

/** Whether a name could pass for something other than one member's name: an id, or the word for all members in `agent allow`. */
export function isMisleading(name: string): boolean {
  return name === 'everyone' || hasIdForm(name)
}

/** Whether this is a valid new name for a member, network or service. Older certificates may contain others. */
export function isGoodName(text: string): boolean {
  return NAME_PATTERN.test(text) && !looksLikeId(text)
}

/** Returns an error message for an invalid revocation reason. */
export function reasonFault(reason: string): string | undefined {
  if (Buffer.byteLength(reason) > REASON_BYTES_MAX) return `over ${REASON_BYTES_MAX} bytes`
  return UNPRINTABLE.test(reason) ? 'not printable' : undefined
}

/** All nodes must agree on this, since it decides whether a delegate's certificate is valid. */
function hasIdForm(text: string): boolean {
  return ID_BEGINNING.test(text) || ID_LENGTH.test(text)
}
