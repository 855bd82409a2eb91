/**
 * Parses manifests and indexes of the OCI image specification 1.1, and Docker's equivalents, which differ only in media
 * type. Only the fields that the registry needs are read; manifests are stored byte for byte.
 *
 * It is as lenient as Docker's registry, whose images a mirror has to pass on: Go programs write empty values as null or omit them.
 */
import { z } from 'zod'
import { safeParseAs } from '../../../protocols/schema.ts'
import { reasonOf } from '../../base/error.ts'
import { isMap } from '../../base/json.ts'
import { parseJson } from '../../base/parse-json.ts'
import { OciError } from './errors.ts'
import { type OciDigest, parseDigest } from './names.ts'

/** The specification asks for 4 MB at least. */
export const MANIFEST_BYTES_MAX = 4 * 1024 * 1024
/** Each is looked up when the manifest is pushed. Images have up to 127 layers, indexes an entry for each platform. */
const DESCRIPTORS_MAX = 4_096
/** JSON values in a manifest or any other registry response: eight per descriptor. */
export const VALUES_MAX = 8 * DESCRIPTORS_MAX
/** RFC 6838 allows 127 characters on each side of the slash. */
const MEDIA_TYPE_PATTERN = /^[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}\/[A-Za-z0-9][A-Za-z0-9!#$&^_.+-]{0,126}$/

export const OCI_MANIFEST = 'application/vnd.oci.image.manifest.v1+json'
export const OCI_INDEX = 'application/vnd.oci.image.index.v1+json'
const OCI_ARTIFACT = 'application/vnd.oci.artifact.manifest.v1+json'
const DOCKER_MANIFEST = 'application/vnd.docker.distribution.manifest.v2+json'
const DOCKER_LIST = 'application/vnd.docker.distribution.manifest.list.v2+json'
const KINDS: ReadonlyMap<string, 'image' | 'index' | 'artifact'> = new Map([
  [OCI_MANIFEST, 'image'],
  [DOCKER_MANIFEST, 'image'],
  [OCI_INDEX, 'index'],
  [DOCKER_LIST, 'index'],
  [OCI_ARTIFACT, 'artifact'],
])
/** Non-distributable layers, which are referenced but never pushed. */
const FOREIGN = /^application\/vnd\.(?:docker\.image\.rootfs\.foreign|oci\.image\.layer\.nondistributable)\./

const mediaType = z.string().regex(MEDIA_TYPE_PATTERN, 'not a media type')
const optionalType = z.union([mediaType, z.literal('')]).nullish()
/** Not `z.record`: see `textMap`. */
const annotations = z
  .custom<Record<string, string | null>>(
    (value) => isMap(value) && Object.values(value).every((text) => text === null || typeof text === 'string'),
    'not a map of strings',
  )
  .transform((all) => Object.fromEntries(Object.entries(all).map(([key, text]) => [key, text ?? ''])))
const descriptor = z.object({
  mediaType: optionalType,
  digest: z.string().transform((text, context) => {
    const digest = parseDigest(text)
    if (digest !== undefined) return digest
    context.addIssue({ code: 'custom', message: 'not a SHA-256 or SHA-512 digest' })
    return z.NEVER
  }),
  size: z.int().min(0),
  urls: z.array(z.string()).nullish(),
})
const descriptors = z
  .array(descriptor)
  .max(DESCRIPTORS_MAX)
  .nullish()
  .transform((all) => all ?? [])
const common = {
  mediaType: optionalType,
  artifactType: optionalType,
  subject: descriptor.nullish(),
  annotations: annotations.nullish(),
}
/** Forbids fields of other manifest kinds: clients could misread the type and run different content. */
const absent = z.undefined().optional()
const versioned = { ...common, schemaVersion: z.literal(2) }
const image = z.object({ ...versioned, config: descriptor, layers: descriptors, manifests: absent })
const index = z.object({ ...versioned, manifests: descriptors, config: absent, layers: absent })
/** From release candidates of the image specification 1.1; some clients still send it. */
const artifact = z.object({ ...common, blobs: descriptors, config: absent, manifests: absent, layers: absent })

type Named = z.infer<typeof descriptor>

export type Manifest = {
  readonly mediaType: string
  /** Config and layers. Foreign ones need not be present. */
  readonly blobs: readonly { readonly digest: OciDigest; readonly size: number; readonly isForeign: boolean }[]
  /** The manifests that an index lists. */
  readonly manifests: readonly { readonly digest: OciDigest; readonly size: number }[]
  readonly subject: OciDigest | undefined
  /** As in the referrers API, this defaults to the media type of an image's config. */
  readonly artifactType: string | undefined
  readonly annotations: Readonly<Record<string, string>> | undefined
}

/**
 * @param contentType as the client sent it, without parameters
 * @throws {OciError} MANIFEST_INVALID, with status 413 when it is too large
 */
export function readManifest(bytes: Uint8Array, contentType: string | undefined): Manifest {
  if (bytes.byteLength > MANIFEST_BYTES_MAX) throw tooLarge()
  let json: unknown
  try {
    json = parseJson(bytes, VALUES_MAX)
  } catch (error) {
    throw invalid(`it is not valid JSON: ${reasonOf(error)}`)
  }
  const type = typeOf(json, contentType)
  const kind = KINDS.get(type)
  if (kind === undefined) throw invalid(`${type.slice(0, 256)} is not a supported manifest media type`)
  if (kind === 'index') {
    const read = checked(index, json)
    return {
      ...partsOf(read, type),
      blobs: read.manifests.filter(isBlob).map(blobOf),
      manifests: read.manifests.filter((one) => !isBlob(one)).map(({ digest, size }) => ({ digest, size })),
    }
  }
  if (kind === 'artifact') {
    const read = checked(artifact, json)
    return { ...partsOf(read, type), blobs: read.blobs.map(blobOf), manifests: [] }
  }
  const read = checked(image, json)
  const blobs = [read.config, ...read.layers].map(blobOf)
  const artifactType = read.artifactType || read.config.mediaType || undefined
  return { ...partsOf(read, type), artifactType, blobs, manifests: [] }
}

export function isIndex(type: string): boolean {
  return KINDS.get(type) === 'index'
}

export function tooLarge(): OciError {
  return new OciError('MANIFEST_INVALID', `a manifest must not exceed ${MANIFEST_BYTES_MAX} bytes`, { status: 413 })
}

/**
 * The Content-Type and the manifest's mediaType must agree if both are given. Only OCI's formats may omit the field. Otherwise whoever sends
 * another's manifest first could choose a type that clients refuse.
 */
function typeOf(json: unknown, contentType: string | undefined): string {
  const { mediaType: own, manifests } = (json ?? {}) as { mediaType?: unknown; manifests?: unknown }
  if (typeof own === 'string' && own !== '') {
    if (contentType === undefined || contentType === own || !KINDS.has(contentType)) return own
    throw invalid(`its mediaType is ${own.slice(0, 256)}, but it was sent as ${contentType}`)
  }
  if (contentType === DOCKER_MANIFEST) return OCI_MANIFEST
  if (contentType === DOCKER_LIST) return OCI_INDEX
  if (contentType !== undefined && contentType !== 'application/json' && contentType !== 'application/octet-stream')
    return contentType
  return manifests === undefined ? OCI_MANIFEST : OCI_INDEX
}

function checked<T>(schema: z.ZodType<T>, json: unknown): T {
  const { success, data, error } = safeParseAs(schema, json)
  if (success) return data
  const [issue] = error.issues
  throw invalid(`${issue?.path.join('.') || 'it'}: ${issue?.message}`)
}

function partsOf(
  { subject, artifactType, annotations: noted }: z.infer<z.ZodObject<typeof common>>,
  type: string,
): Pick<Manifest, 'mediaType' | 'subject' | 'artifactType' | 'annotations'> {
  return {
    mediaType: type,
    subject: subject?.digest,
    artifactType: artifactType || undefined,
    annotations: noted ?? undefined,
  }
}

/** BuildKit exports its cache as an index that lists layers. */
function isBlob({ mediaType: type }: Named): boolean {
  return type ? !KINDS.has(type) : false
}

function blobOf({ digest, size, urls, mediaType: type }: Named): Manifest['blobs'][number] {
  return { digest, size, isForeign: FOREIGN.test(type ?? '') || (urls?.length ?? 0) > 0 }
}

function invalid(reason: string): OciError {
  return new OciError('MANIFEST_INVALID', `invalid manifest: ${reason}`)
}
