/** The constants and request targets of restic's REST backend between members. See spec.md. */
import { NAME_PATTERN } from '../membership/words.ts'

export const RESTIC_PROTOCOL = '/undernet/restic/1'
/** restic makes five requests at a time by default. */
export const STREAMS_PER_MEMBER_MAX = 32
/** Twice restic's largest pack size, which a pack can exceed by one blob and its header. */
export const OBJECT_BYTES_MAX = 256 * 1024 * 1024
/** Either end resets a stream that has carried nothing for this long. */
export const IDLE_MS_MAX = 120_000
export const LISTING_TYPE = 'application/vnd.x.restic.rest.v2'
export const DIGEST_PATTERN = /^[0-9a-f]{64}$/

const TYPES = ['data', 'index', 'keys', 'locks', 'snapshots'] as const
export type ObjectType = (typeof TYPES)[number]

export type Listing = { is: 'listing'; repository: string; type: ObjectType }
export type StoredObject =
  { is: 'config'; repository: string } | { is: 'object'; repository: string; type: ObjectType; digest: string }
export type Target = { is: 'repository'; repository: string } | Listing | StoredObject

/** Undefined for anything that the specification does not list. Nothing is decoded or normalised. */
export function parseTarget(text: string): Target | undefined {
  const [root, repository = '', word, digest, ...rest] = text.split('/')
  if (root !== '' || !NAME_PATTERN.test(repository) || rest.length > 0) return undefined
  if (digest === undefined) {
    if (word === '?create=true') return { is: 'repository', repository }
    return word === 'config' ? { is: 'config', repository } : undefined
  }
  const type = TYPES.find((one) => one === word)
  if (type === undefined) return undefined
  if (digest === '') return { is: 'listing', repository, type }
  return DIGEST_PATTERN.test(digest) ? { is: 'object', repository, type, digest } : undefined
}
