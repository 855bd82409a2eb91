/**
 * Fetches manifests from other nodes and registries by hash, parses them, and records their parts for the requested repository.
 *
 * Content stored for one repository is not thereby available to those who may pull from another: it becomes part of a
 * repository only when it is fetched for that repository, or the caller allows its reuse.
 */

import { createHash } from 'node:crypto'
import type { Digest } from '../../../../protocols/artifact/artifact.ts'
import { hexOf } from '../../../../protocols/hex.ts'
import { AgentError } from '../../../base/error.ts'
import type { BlobFetcher, BlobSource, BlobStore, FetchOptions } from '../../../engine/content/content.ts'
import { OPEN_NETWORK_ID } from '../../../engine/content/publication-key.ts'
import { MANIFEST_BYTES_MAX, type Manifest, readManifest } from '../manifests.ts'
import { algorithmOf, digestHex, type OciDigest } from '../names.ts'
import { factsOf, type ImageFacts, type ReadPart } from '../tags/image-facts.ts'
import type { ImageTerms } from '../trust/privacy.ts'
import type { LocalRepositories } from './local-repositories.ts'
import type { Part, Parts } from './parts.ts'
import type { HeldManifest, RepositoryName } from './repositories.ts'
import { StrangerBudget } from './stranger-budget.ts'

/** Skip a member that is silent for this long: the client is waiting for just a few kilobytes. */
const HASTE_MS = 1_000
/** An estimate for a config that consists of labels. */
const PARSED_BYTES_PER_MS = 4_096
/** Recorded for a stranger's manifest that no client has named. A larger one is not kept, so a listing shows only the annotations in its record. */
const UNASKED_PARTS_MAX = 64

export type FetchedManifestsInit = {
  local: Pick<LocalRepositories, 'resolve' | 'blob' | 'blobNamed' | 'adoptManifest'>
  parts: Pick<Parts, 'note' | 'isNoted'>
  blobs: Pick<BlobStore, 'has' | 'open' | 'write'>
  fetcher: Pick<BlobFetcher, 'fetch'>
}

/** What is known about a manifest before fetching it. */
export type WantedManifest = {
  digest: OciDigest
  blob: Digest
  sizeBytes?: number | undefined
  mediaType?: string | undefined
  /** Blobs that it names by SHA-512. */
  aliases?: readonly { digest: string; blob: Uint8Array }[] | undefined
  /** Nothing shows that it belongs to the repository, so it is not added there, and no peer may fetch it through it. */
  isUnlisted?: boolean
  /** Only a member says that the upstream registry has it. It is not stored as a referrer, so it is listed only while that member's record counts. */
  isHearsay?: boolean
  /** Its foreign layers are not recorded as parts, since only the upstream registry knows whether it has them. */
  isMirrored?: boolean
}

type NotedManifest = Pick<WantedManifest, 'digest' | 'aliases' | 'isMirrored'>

export class FetchedManifests {
  readonly #init: FetchedManifestsInit
  readonly #budget = new StrangerBudget()

  constructor(init: FetchedManifestsInit) {
    this.#init = init
  }

  /** The repository's copy of a manifest, if it has one. Records its parts again, since they may have been dropped. */
  async held(name: RepositoryName, wanted: NotedManifest, signal: AbortSignal): Promise<HeldManifest | undefined> {
    const { local, parts } = this.#init
    const held = await local.resolve(name, { digest: wanted.digest })
    if (held === undefined || parts.isNoted(name, wanted.digest)) return held
    await this.read(name, held, (manifest) => this.#note(name, wanted, manifest), signal)
    return held
  }

  /** Parses a stored manifest. `pick` should keep little of it, since any number of requests may wait afterwards. */
  read<T>(name: RepositoryName, held: HeldManifest, pick: (manifest: Manifest) => T, signal: AbortSignal): Promise<T> {
    const load = async () => await wholeOf(await held.open(signal), held.sizeBytes, signal)
    return this.#budget.run(name, signal, load, (bytes) => pick(readManifest(bytes, held.mediaType)))
  }

  /** Fetches a manifest from a network's peers. @throws {AgentError} as BlobFetcher.fetch */
  async fetch(
    name: RepositoryName,
    wanted: WantedManifest,
    from: ImageTerms & Pick<FetchOptions, 'sources' | 'evenIfHere' | 'hasUpstream'>,
    signal: AbortSignal,
  ): Promise<HeldManifest> {
    const { local, blobs, fetcher } = this.#init
    const { digest, blob, sizeBytes } = wanted
    const held = await local.resolve(name, { digest })
    if (held) return held
    // An unprivileged user is not entitled to a blob just because it is on disk.
    const isHere = !name.isForAnyone && !from.evenIfHere && blobs.has(blob)
    const size = sizeBytes === undefined ? { sizeBytesMax: MANIFEST_BYTES_MAX } : { sizeBytes }
    if (!isHere) await fetcher.fetch(blob, { ...from, ...size, signal, hasteMs: HASTE_MS, evenIfHere: true })
    return await this.#take(name, wanted, signal)
  }

  /** The registry lists it as a referrer, so a copy that was stored as hearsay becomes one. */
  async confirm(name: RepositoryName, digest: OciDigest, signal: AbortSignal): Promise<void> {
    const { local } = this.#init
    const [held, blob] = [await local.resolve(name, { digest }), local.blobNamed(digest)]
    if (held && blob) await this.#take(name, { digest, blob, mediaType: held.mediaType, isMirrored: true }, signal)
  }

  /** Verifies and stores a manifest from an upstream registry. `network` is where it may be shared. */
  async put(
    name: RepositoryName,
    { bytes, ...wanted }: Omit<WantedManifest, 'blob'> & { bytes: Uint8Array },
    network: string | undefined,
    signal: AbortSignal,
  ): Promise<HeldManifest> {
    const blob = createHash('sha256').update(bytes).digest('hex')
    checkDigest(bytes, wanted.digest)
    await this.#init.blobs.write(blob, [bytes], signal, network === undefined ? {} : { network })
    return await this.#take(name, { ...wanted, blob, isMirrored: true }, signal)
  }

  /** The metadata to announce for a manifest. It comes only from the repository's own content: a manifest may name a private config. */
  async facts(
    name: RepositoryName,
    { open, sizeBytes, mediaType }: HeldManifest,
    signal: AbortSignal,
  ): Promise<ImageFacts> {
    const { local } = this.#init
    const readPart: ReadPart = async (digest, bytesMax) => {
      const part = (await local.blob(name, digest)) ?? (await local.resolve(name, { digest }))
      if (part === undefined || part.sizeBytes > bytesMax) return undefined
      return await wholeOf(await part.open(signal), part.sizeBytes, signal)
    }
    const load = async () => await wholeOf(await open(signal), sizeBytes, signal)
    return await this.#budget.run(name, signal, load, (bytes, charge) =>
      factsOf(bytes, mediaType, async (...asked) => {
        const part = await readPart(...asked)
        charge((part?.byteLength ?? 0) / PARSED_BYTES_PER_MS)
        return part
      }),
    )
  }

  /** Returns whether all parts were recorded. */
  #note(name: RepositoryName, { digest, aliases = [], isMirrored }: NotedManifest, manifest: Manifest): boolean {
    const named = new Map(aliases.map((one) => [one.digest, hexOf(one.blob)]))
    const partOf = ({ digest: part, size }: { digest: OciDigest; size: number }): Part => ({
      digest: part,
      blob: algorithmOf(part) === 'sha256' ? digestHex(part) : named.get(part),
      sizeBytes: size,
    })
    const layers = manifest.blobs.filter(({ isForeign }) => !(isForeign && isMirrored))
    const all = [...layers, ...manifest.manifests]
    const noted = name.isUnasked && name.space === OPEN_NETWORK_ID ? all.slice(0, UNASKED_PARTS_MAX) : all
    const isWhole = noted.length === all.length
    this.#init.parts.note(name, isWhole ? digest : undefined, noted.map(partOf))
    return isWhole
  }

  async #take(name: RepositoryName, wanted: WantedManifest, signal: AbortSignal): Promise<HeldManifest> {
    const { local, blobs } = this.#init
    const { digest, blob, mediaType, isHearsay = false } = wanted
    const load = async () => {
      const source = await blobs.open(blob, signal)
      if (source === undefined)
        throw new AgentError('not-found', `the manifest ${digest} is no longer stored on this node`)
      if (source.sizeBytes <= MANIFEST_BYTES_MAX) return await wholeOf(source, source.sizeBytes, signal)
      await source.close?.()
      throw new AgentError('corrupt', `${digest} is too large for a manifest: it has ${source.sizeBytes} bytes`)
    }
    const found = await this.#budget.run(name, signal, load, async (bytes) => {
      checkDigest(bytes, digest)
      const read = readManifest(bytes, mediaType === '' ? undefined : mediaType)
      if (this.#note(name, wanted, read) && !wanted.isUnlisted)
        await local.adoptManifest(name, { digest, tags: [], bytes, mediaType: read.mediaType, isHearsay }, signal)
      return { sizeBytes: bytes.byteLength, mediaType: read.mediaType }
    })
    return { digest, ...found, open: (reader) => opened(blobs, blob, reader) }
  }
}

/** Reads the whole source and closes it. */
export async function wholeOf(source: BlobSource, sizeBytes: number, signal: AbortSignal): Promise<Uint8Array> {
  try {
    return Buffer.concat(await Array.fromAsync(source.read(0, sizeBytes, signal)))
  } finally {
    await source.close?.()
  }
}

/** @throws {AgentError} `not-found` */
export async function opened(blobs: Pick<BlobStore, 'open'>, blob: Digest, signal: AbortSignal): Promise<BlobSource> {
  const source = await blobs.open(blob, signal)
  if (source) return source
  throw new AgentError('not-found', `the blob ${blob} is no longer stored on this node`, { next: 'Retry the request.' })
}

function checkDigest(bytes: Uint8Array, digest: OciDigest): void {
  const found = createHash(algorithmOf(digest)).update(bytes).digest('hex')
  if (found !== digestHex(digest))
    throw new AgentError('corrupt', `the manifest has the digest ${found}, not ${digest}`)
}
