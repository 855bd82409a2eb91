/**
 * The body of an `oci-tag` record, which describes an image tag or an untagged manifest, and the rule that picks between competing records
 * for one tag. See spec.md.
 *
 * A record holds only what is needed to search for the image and fetch its manifest by SHA-256. Everything else is in the manifest.
 */

import { createHash } from 'node:crypto'
import { z } from 'zod'
import { hexOf } from '../hex.ts'
import { REPOSITORY_PATTERN } from '../membership/words.ts'
import { ISSUED_AHEAD_MS_MAX } from '../records/record.ts'

export const OCI_TAG_KIND = 'oci-tag'

/** By the distribution specification. */
const TAG_PATTERN = /^[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}$/
const DIGEST_PATTERN = /^(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$/
/** RFC 6838, each part at most 127. */
const MEDIA_TYPE_PATTERN = /^[a-zA-Z0-9][a-zA-Z0-9!#$&^_.+-]{0,126}\/[a-zA-Z0-9][a-zA-Z0-9!#$&^_.+-]{0,126}$/
/** `linux/arm64/v8`; `unknown/unknown` is what builders call an attestation. */
const PLATFORM_PATTERN = /^[a-z0-9._-]{1,32}\/[a-z0-9._-]{1,32}(?:\/[a-z0-9._-]{1,32})?$/
/** Manifests are held in memory; the specification asks for at least this. */
const OCI_MANIFEST_BYTES_MAX = 4 * 1024 * 1024
/** An image for more platforms shows the first of them. */
export const PLATFORMS_MAX = 32
/** Labels that do not fit are dropped, last keys first. */
export const LABELS_MAX = 24
export const LABEL_KEY_LENGTH_MAX = 128
export const LABEL_VALUE_LENGTH_MAX = 512
/** Total length of keys and values, so that many tags fit in a publisher's record quota. */
export const LABELS_LENGTH_MAX = 2_048
/** Blobs that a manifest names by SHA-512. */
export const ALIASES_MAX = 64
/** The limit for a record name. */
const NAME_LENGTH_MAX = 128

const sha256 = z.custom<Uint8Array>((value) => value instanceof Uint8Array && value.byteLength === 32, 'not 32 bytes')
const count = z.int().min(0).max(Number.MAX_SAFE_INTEGER)
const ociDigest = z.string().regex(DIGEST_PATTERN, 'not a digest')
const mediaType = z.string().regex(MEDIA_TYPE_PATTERN, 'not a media type')
/** Only the size is checked here. Code that displays labels must sanitise them. */
const labels = z
  .record(z.string().min(1).max(LABEL_KEY_LENGTH_MAX), z.string().max(LABEL_VALUE_LENGTH_MAX))
  .refine((all) => Object.keys(all).length <= LABELS_MAX, 'too many')
  .refine((all) => lengthOf(all) <= LABELS_LENGTH_MAX, 'too long together')

const place = {
  /** Without the network's name. */
  repository: z.string().regex(REPOSITORY_PATTERN, 'not a repository'),
  /** Absent for an untagged manifest, such as a signature. */
  tag: z.string().regex(TAG_PATTERN, 'not a tag').optional(),
  /** When the tag moved, in milliseconds since 1970. The latest wins; renewing the record does not change it. */
  moved: count,
  /** About an upstream registry's content at `moved`, rather than about what members have pushed. */
  upstream: z.literal(true).optional(),
}

const present = z.object({
  ...place,
  gone: z.undefined().optional(),
  /** The manifest's digest, as clients write it. */
  digest: ociDigest,
  /** SHA-256 of the manifest: the blob that it is fetched as. */
  blob: sha256,
  sizeBytes: z.int().min(1).max(OCI_MANIFEST_BYTES_MAX),
  mediaType,
  /** Set for artifacts other than images. */
  artifactType: mediaType.optional(),
  /** The digest of the manifest that it belongs to. */
  subject: ociDigest.optional(),
  /** Total size of its distinct blobs, including manifests. */
  imageBytes: count,
  platforms: z.array(z.string().regex(PLATFORM_PATTERN, 'not a platform')).max(PLATFORMS_MAX),
  /** Labels of an image, annotations of another manifest, as far as they fit. */
  labels,
  /** The local digests of blobs that its manifests reference by SHA-512. */
  aliases: z
    .array(z.object({ digest: ociDigest, blob: sha256 }))
    .max(ALIASES_MAX)
    .optional(),
  /** Fetched with credentials, or built on such an image, so pulling it requires `image:private`. */
  private: z.literal(true).optional(),
})
/** Deletes the tag, whichever member set it. */
const absent = z.object({
  ...place,
  tag: z.string().regex(TAG_PATTERN, 'not a tag'),
  gone: z.literal(true),
  /** Nobody deleted it: its latest move went with its publisher. Nodes keep the images that they pushed before. */
  lapsed: z.literal(true).optional(),
})
/** Deletes the manifest from the repository, whichever members pushed or pulled it. */
const deleted = z.object({ ...place, tag: z.undefined().optional(), gone: z.literal(true), digest: ociDigest })

/** Body of a record of kind `oci-tag`. Unknown fields are ignored: later versions add some. */
export const ociTagBody = z
  .union([absent, deleted, present])
  .refine(
    (body) => body.gone === true || body.digest.startsWith('sha512:') || body.digest.slice(7) === hexOf(body.blob),
    'the blob does not match the digest',
  )
export type OciTagBody = z.infer<typeof ociTagBody>
export type OciManifestBody = Extract<OciTagBody, { blob: Uint8Array }>

/**
 * The record name, which gives each publisher one record per tag: `repository:tag`, or `repository@digest` if untagged. A name that is too
 * long is replaced by its SHA-256 in hexadecimal.
 */
export function ociTagName(of: { repository: string; tag?: string | undefined; digest?: string | undefined }): string {
  const text = of.tag === undefined ? `${of.repository}@${of.digest ?? ''}` : `${of.repository}:${of.tag}`
  return text.length <= NAME_LENGTH_MAX ? text : createHash('sha256').update(text).digest('hex')
}

/** The digest of the manifest that a record deletes, if any. */
export function deletedBy(body: OciTagBody): string | undefined {
  return body.gone === true && body.tag === undefined ? body.digest : undefined
}

/** The fields that decide which record for a tag wins. */
export type Move = { moved: number; publisher: Uint8Array; upstream?: boolean | 0 | 1 }

/** Positive if `a` wins: only the other is from upstream, or else it is later, or has the greater key in a tie. */
export function compareMoves(a: Move, b: Move): number {
  return Number(!a.upstream) - Number(!b.upstream) || a.moved - b.moved || Buffer.compare(a.publisher, b.publisher)
}

/** Records dated too far ahead are ignored until then; otherwise their publisher could hold the tag forever. */
export function countsBy({ moved }: Pick<Move, 'moved'>, now: number): boolean {
  return moved <= now + ISSUED_AHEAD_MS_MAX
}

function lengthOf(all: Readonly<Record<string, string>>): number {
  return Object.entries(all).reduce((sum, [key, value]) => sum + key.length + value.length, 0)
}
