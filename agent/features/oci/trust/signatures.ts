/**
 * Verifies cosign image signatures: manifests that are referrers of the image or tagged `sha256-HEX.sig`, whose layers
 * are "simple signing" payloads with the signature in an annotation, or Sigstore bundles (the default since cosign 3).
 * They are checked against the configured keys, without a transparency log. Other formats are listed but not trusted.
 * https://github.com/sigstore/cosign/blob/main/specs/BUNDLE_SPEC.md
 * https://github.com/sigstore/cosign/blob/main/specs/SIGNATURE_SPEC.md
 */

import { createPublicKey, type KeyObject, verify } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { z } from 'zod'
import { BoundedMap } from '../../../../protocols/bounded-map.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { jsonIn, textMap } from '../../../base/json.ts'
import type { Log } from '../../../base/log.ts'
import { decodeText } from '../../../base/user-text.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { algorithmOf, digestHex, type OciDigest, parseDigest, parseTag, type Tag } from '../names.ts'
import { wholeOf } from '../repositories/fetched-manifests.ts'
import type { Descriptor, Repositories, RepositoryName } from '../repositories/repositories.ts'
import { StrangerBudget } from '../repositories/stranger-budget.ts'

/** Signatures examined at once, and reported per image. */
export const SIGNATURES_MAX = 16
/** Signatures examined in search of a valid one. */
const CANDIDATES_MAX = 1_024
/** Manifests and layers that one search reads for a stranger's image. Nobody but its publisher can add any. */
const STRANGERS_READS_MAX = 64
const LAYERS_MAX = 16
const PAYLOAD_BYTES_MAX = 64 * 1024
const MANIFEST_BYTES_MAX = 256 * 1024
/** A manifest has about ten for each signature, and a bundle a hundred. */
const VALUES_MAX = 4_096
/** Results are cached, because a digest's content never changes. */
const VERDICTS_MAX = 10_000

const COSIGN_TYPE = 'application/vnd.dev.cosign.artifact.sig.v1+json'
const PAYLOAD_TYPE = 'application/vnd.dev.cosign.simplesigning.v1+json'
const SIGNATURE_ANNOTATION = 'dev.cosignproject.cosign/signature'
const BUNDLE_TYPE = 'application/vnd.dev.sigstore.bundle'
/** In a registry without the referrers API, cosign 3 lists a bundle under the type of its config. */
const EMPTY_TYPE = 'application/vnd.oci.empty.v1+json'
const STATEMENT_TYPE = 'application/vnd.in-toto+json'
/** Bundles also carry attestations, such as vulnerability reports, which do not endorse the image. */
const SIGN_PREDICATE = 'https://sigstore.dev/cosign/sign/v1'
const PREDICATE_ANNOTATION = 'dev.sigstore.bundle.predicateType'
/** Cosign's choice depends on its version and on the size of the key. */
const HASHES = ['sha256', 'sha384', 'sha512']
/** Cosign signatures, Sigstore bundles and Notation signatures. */
const SIGNATURE_TYPES =
  /^application\/vnd\.(?:dev\.cosign\.artifact\.sig|dev\.sigstore\.bundle|cncf\.notary\.signature)/

const manifestShape = z.object({
  layers: z
    .array(
      z.object({
        mediaType: z.string(),
        digest: z.string(),
        size: z.number(),
        annotations: textMap.optional(),
      }),
    )
    .max(1_024),
})
const payloadShape = z.object({
  critical: z.object({ type: z.string(), image: z.object({ 'docker-manifest-digest': z.string() }) }),
})
const bundleShape = z.object({
  dsseEnvelope: z.object({
    payloadType: z.literal(STATEMENT_TYPE),
    payload: z.string(),
    signatures: z.tuple([z.object({ sig: z.string() })]),
  }),
})
const statementShape = z.object({
  predicateType: z.literal(SIGN_PREDICATE),
  subject: z.array(z.object({ digest: textMap })),
})

/** A message that endorses an image, and its unverified signature in base64. */
type Claim = { message: Uint8Array; signature: string }
type Search = { name: RepositoryName; image: OciDigest; readsLeft: number }
type Candidate = { digest: OciDigest; artifactType: string }

export type SignatureKey = { name: string; key: KeyObject }
/** `verified` is undefined if no key is configured or the signature is unavailable. */
export type FoundSignature = {
  digest: OciDigest
  artifactType: string
  verified: boolean | undefined
  key: string | undefined
}

/** @throws {AgentError} `usage` if a file is not a public key. */
export function readKeys(files: readonly string[]): SignatureKey[] {
  return files.map((file) => {
    try {
      return { name: basename(file), key: createPublicKey(decodeText(readFileSync(file))) }
    } catch (cause) {
      throw new AgentError('usage', `image_keys: ${file} is not a public key: ${reasonOf(cause)}`, {
        cause,
        next: 'Use the .pub file that `cosign generate-key-pair` wrote.',
      })
    }
  })
}

export class Signatures {
  readonly #keys: readonly SignatureKey[]
  readonly #repositories: Pick<Repositories, 'resolve' | 'blob' | 'referrers'>
  readonly #log: Log
  readonly #verdicts = new BoundedMap<string, string | false>(VERDICTS_MAX)
  readonly #budget = new StrangerBudget()

  constructor(
    keys: readonly SignatureKey[],
    repositories: Pick<Repositories, 'resolve' | 'blob' | 'referrers'>,
    log: Log,
  ) {
    this.#keys = keys
    this.#repositories = repositories
    this.#log = log
  }

  get hasKeys(): boolean {
    return this.#keys.length > 0
  }

  /** Finds an image's signatures and verifies them in batches, until one is valid or the signal fires. */
  async of(asked: RepositoryName, image: OciDigest, signal: AbortSignal): Promise<FoundSignature[]> {
    const name = { ...asked, isUnasked: true } as const
    const search = {
      name,
      image,
      readsLeft: name.space === OPEN_NETWORK_ID ? STRANGERS_READS_MAX : Number.POSITIVE_INFINITY,
    }
    const query = { artifactType: undefined, last: undefined }
    const { descriptors, pushedCount = descriptors.length } = await this.#repositories.referrers(
      name,
      image,
      query,
      signal,
    )
    const tag = signatureTag(image)
    const tagged = tag && (await this.#quietly(() => this.#repositories.resolve(name, { tag }, signal)))
    // In batches of their own, mirrored referrers cannot use up the time or the reads that pushed ones need.
    const batches = [
      ...batchesOf(tagged?.digest, descriptors.slice(0, pushedCount)),
      ...batchesOf(undefined, descriptors.slice(pushedCount)),
    ]
    let first: FoundSignature[] = []
    for (const batch of batches) {
      const all = await Promise.all(batch.map((one) => this.#judge(search, one, signal)))
      const judged = all.filter(({ verified, artifactType }) => verified || artifactType !== EMPTY_TYPE)
      if (judged.some(({ verified }) => verified)) return judged
      if (first.length === 0) first = judged
      if (signal.aborted || search.readsLeft <= 0) break
      // Each candidate is a record to read, and a batch may fail without waiting for anything.
      await nextTurn()
    }
    return first
  }

  async #judge(search: Search, found: Candidate, signal: AbortSignal): Promise<FoundSignature> {
    if (this.#keys.length === 0) return { ...found, verified: undefined, key: undefined }
    const known = `${found.digest} ${search.image}`
    let verdict = this.#verdicts.get(known)
    if (verdict === undefined) {
      verdict = await this.#quietly(() => this.#check(search, found.digest, signal))
      if (verdict !== undefined) this.#verdicts.set(known, verdict)
    }
    return { ...found, verified: verdict === undefined ? undefined : verdict !== false, key: verdict || undefined }
  }

  /** The name of the signing key; false if no key matches, or the signature is malformed or for another image. */
  async #check(search: Search, digest: OciDigest, signal: AbortSignal): Promise<string | false> {
    const { name, image } = search
    search.readsLeft--
    const manifest = await this.#repositories.resolve(name, { digest }, signal)
    if (manifest === undefined) throw new AgentError('not-found', 'the signature is not available')
    if (manifest.sizeBytes > MANIFEST_BYTES_MAX) return false
    const load = async () => await wholeOf(await manifest.open(signal), manifest.sizeBytes, signal)
    const layersIn = (bytes: Uint8Array) => jsonIn(bytes, manifestShape, VALUES_MAX)?.layers.slice(0, LAYERS_MAX) ?? []
    for (const { mediaType, digest: named, size, annotations } of await this.#budget.run(
      name,
      signal,
      load,
      layersIn,
    )) {
      const part = parseDigest(named)
      const isBundle = mediaType.startsWith(BUNDLE_TYPE)
      if ((!isBundle && mediaType !== PAYLOAD_TYPE) || part === undefined || size > PAYLOAD_BYTES_MAX) continue
      if (search.readsLeft-- <= 0) throw new AgentError('limit', 'the image has too many signatures')
      const held = await this.#repositories.blob(name, part, signal)
      // The verdict is cached for all repositories, so it must not depend on a size that another manifest claims.
      if (held?.sizeBytes !== size) throw new AgentError('not-found', 'the signed payload is not available')
      const payload = await wholeOf(await held.open(signal), held.sizeBytes, signal)
      const signerOf = (bytes: Uint8Array) => {
        const claim = isBundle
          ? bundleClaim(bytes, image)
          : simpleClaim(bytes, annotations?.[SIGNATURE_ANNOTATION], image)
        return claim && this.#keys.find(({ key }) => isSignedBy(claim, key))
      }
      const signer = await this.#budget.run(name, signal, () => payload, signerOf)
      if (signer !== undefined) return signer.name
    }
    return false
  }

  /** Treats unavailable or unreadable signatures as unknown. */
  async #quietly<T>(work: () => Promise<T>): Promise<T | undefined> {
    try {
      return await work()
    } catch (error) {
      this.#log.debug({ reason: reasonOf(error) }, 'signature.read_failed')
      return undefined
    }
  }
}

/** The tag under which cosign 2 keeps an image's signatures. */
export function signatureTag(image: OciDigest): Tag | undefined {
  return parseTag(`sha256-${digestHex(image)}.sig`)
}

/** The signatures among an image's referrers, without fetching them. `tagged` is the manifest under its `signatureTag`, if any. */
export function uncheckedSignatures(tagged: OciDigest | undefined, referrers: readonly Descriptor[]): FoundSignature[] {
  const found = candidatesOf(tagged, referrers)
  return found.slice(0, SIGNATURES_MAX).map((one) => ({ ...one, verified: undefined, key: undefined }))
}

/** The candidates to verify together, followed by some referrers that may be bundles. */
function batchesOf(tagged: OciDigest | undefined, referrers: readonly Descriptor[]): Candidate[][] {
  const untyped = referrers.filter((one) => one.artifactType === EMPTY_TYPE && one.size <= MANIFEST_BYTES_MAX)
  const found = [
    ...candidatesOf(tagged, referrers),
    ...untyped.slice(0, SIGNATURES_MAX).map(({ digest }) => ({ digest, artifactType: EMPTY_TYPE })),
  ]
  return [...Map.groupBy(found, (_, nth) => Math.floor(nth / SIGNATURES_MAX)).values()]
}

function candidatesOf(tagged: OciDigest | undefined, referrers: readonly Descriptor[]): Candidate[] {
  const referring = referrers.flatMap(({ digest, size, artifactType = '', annotations }) =>
    size <= MANIFEST_BYTES_MAX &&
    SIGNATURE_TYPES.test(artifactType) &&
    (annotations?.[PREDICATE_ANNOTATION] ?? SIGN_PREDICATE) === SIGN_PREDICATE
      ? [{ digest, artifactType }]
      : [],
  )
  const all = [...(tagged ? [{ digest: tagged, artifactType: COSIGN_TYPE }] : []), ...referring]
  return [...new Map(all.map((one) => [one.digest, one])).values()].slice(0, CANDIDATES_MAX)
}

/** Undefined unless the payload names this image. */
function simpleClaim(payload: Uint8Array, signature: string | undefined, image: OciDigest): Claim | undefined {
  const critical = jsonIn(payload, payloadShape, VALUES_MAX)?.critical
  const isOfImage =
    critical?.image['docker-manifest-digest'] === image && critical.type === 'cosign container image signature'
  return isOfImage && signature !== undefined ? { message: payload, signature } : undefined
}

/** Undefined unless the bundle's statement names this image. */
function bundleClaim(bundle: Uint8Array, image: OciDigest): Claim | undefined {
  const envelope = jsonIn(bundle, bundleShape, VALUES_MAX)?.dsseEnvelope
  if (envelope === undefined) return undefined
  const statement = Buffer.from(envelope.payload, 'base64')
  const subjects = jsonIn(statement, statementShape, VALUES_MAX)?.subject ?? []
  if (!subjects.some(({ digest }) => digest[algorithmOf(image)] === digestHex(image))) return undefined
  // DSSE's pre-authentication encoding.
  const header = `DSSEv1 ${STATEMENT_TYPE.length} ${STATEMENT_TYPE} ${statement.byteLength} `
  return { message: Buffer.concat([Buffer.from(header), statement]), signature: envelope.signatures[0].sig }
}

function isSignedBy({ message, signature }: Claim, key: KeyObject): boolean {
  const hashes = key.asymmetricKeyType === 'ed25519' ? [null] : HASHES
  try {
    return hashes.some((hash) => verify(hash, message, key, Buffer.from(signature, 'base64')))
  } catch {
    return false
  }
}
