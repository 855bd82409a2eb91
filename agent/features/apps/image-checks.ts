/**
 * Refuses images that would make Podman do more than run their files: act on their metadata, or hand over a layer of another image.
 *
 * Known gap: a member who knows a layer's digest can read that layer from Podman's store, through an image on a
 * registry that is not mirrored.
 */
import { z } from 'zod'
import { AgentError } from '../../base/error.ts'
import { jsonIn } from '../../base/json.ts'
import { isIndex, readManifest, VALUES_MAX } from '../oci/manifests.ts'
import { type OciDigest, parseDigest } from '../oci/names.ts'

/** Podman copies a manifest's annotations to the container, where it, its hooks and the runtimes take these as settings. */
const SETTING =
  /^(?:run\.oci|module\.wasm|org\.(?:systemd|criu|opencontainers\.runc)|io\.(?:podman|kubernetes|containers?|katacontainers)|dev\.gvisor|cdi\.k8s)\./i
/** Containers inherit labels too. Real images have the two exceptions: one only drops capabilities, and the other needs PODMAN_SYSTEMD_UNIT. */
const RESERVED_LABEL = /^(?:undernet\.|podman_|io\.podman\.|io\.containers\.(?!(?:capabilities|autoupdate)$))/i
/** The fields that decide which layers Podman uses. */
const FIELDS = ['mediaType', 'manifests', 'platform', 'architecture', 'os', 'config', 'layers', 'digest', 'annotations']
/** Of one index, for one architecture. */
const VARIANTS_MAX = 16
/** A JSON string. If it is a key, also the colon, and the start of a list that is not empty. An unclosed one matches too, or each quote in it would start a scan. */
const STRING = /("[^"\\]*(?:\\.[^"\\]*)*"?)(\s*:(\s*\[(?!\s*\]))?)?/g

const word = z.string().nullish()
const index = z.object({
  manifests: z.array(z.object({ digest: z.string(), platform: z.object({ os: word, architecture: word }).nullish() })),
})

/** As Podman reports it. */
export type Metadata = {
  Annotations?: Readonly<Record<string, string>> | null | undefined
  Config?: { Env?: string[] | null; Labels?: Record<string, string> | null } | null
}

/** @throws {AgentError} `not-allowed` */
export function expectPlain(image: string, { Annotations, Config }: Metadata): void {
  for (const key of Object.keys(Annotations ?? {}))
    if (SETTING.test(key)) throw refusal(image, `its annotation ${quoted(key)} would configure the container`)
  for (const key of Object.keys(Config?.Labels ?? {}))
    if (RESERVED_LABEL.test(key)) throw refusal(image, `its label ${quoted(key)} is reserved`)
  // Podman would fill it in from its own environment.
  for (const entry of Config?.Env ?? [])
    if (!/^[^=]+=/.test(entry)) throw refusal(image, `its variable ${quoted(entry)} has no value`)
}

/** The manifests that Podman could choose from an index, or else the blobs of the image. @throws {AgentError} `not-allowed` */
export function partsOf(
  image: string,
  { bytes, mediaType }: { bytes: Uint8Array; mediaType: string },
  architecture: string,
): { manifests: OciDigest[]; blobs: OciDigest[] } {
  const { blobs, annotations } = readManifest(bytes, mediaType)
  const fields = new Map(FIELDS.map((field) => [folded(field), field]))
  for (const { key } of keysOf(bytes))
    if ((fields.get(folded(key)) ?? key) !== key)
      throw refusal(image, `its manifest has the ambiguous field ${quoted(key)}`)
  if (!isIndex(mediaType)) {
    expectPlain(image, { Annotations: annotations })
    if (blobs.some(({ isForeign }) => isForeign)) throw refusal(image, 'it has a foreign layer')
    return { manifests: [], blobs: blobs.map(({ digest }) => digest) }
  }
  const manifests = (jsonIn(bytes, index, VALUES_MAX)?.manifests ?? [])
    .filter(({ platform }) => (platform?.os || 'linux') === 'linux')
    .filter(({ platform }) => (platform?.architecture || architecture) === architecture)
    .flatMap(({ digest }) => parseDigest(digest) ?? [])
  if (manifests.length === 0 || manifests.length > VARIANTS_MAX)
    throw refusal(image, `its index lists ${manifests.length} images for linux/${architecture}`)
  return { manifests, blobs: [] }
}

/** Such steps run in every build that starts from the image, and can mount any path of Podman's user. @throws {AgentError} `not-allowed` */
export function expectNoTriggers(image: string, config: Uint8Array): void {
  for (const { key, hasItems } of keysOf(config))
    if (hasItems && folded(key) === 'ONBUILD') throw refusal(image, 'it has ONBUILD steps')
}

export function refusal(image: string, reason: string): AgentError {
  return new AgentError('not-allowed', `the image ${image} is refused: ${reason}`, {
    next: 'Use another image, or build this one again without that.',
  })
}

/** Go matches keys in any case, also by the Kelvin sign, the long s and the Turkish i. Normalising would cover more, but can make a key 18 times as long. */
function folded(key: string): string {
  return key.toLowerCase().replaceAll('\u0307', '').toUpperCase()
}

/** Reads the text, because Go merges the values of a repeated key where JSON.parse keeps only the last. */
function* keysOf(json: Uint8Array): Generator<{ key: string; hasItems: boolean }> {
  for (const [, text = '', colon, list] of new TextDecoder().decode(json).matchAll(STRING))
    if (colon !== undefined) yield { key: JSON.parse(text) as string, hasItems: list !== undefined }
}

function quoted(text: string): string {
  return JSON.stringify(text.slice(0, 100))
}
