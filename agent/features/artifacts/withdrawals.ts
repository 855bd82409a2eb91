/**
 * Deletes the content of withdrawn versions, at their publisher and in members' caches. What another version, another publication or a pin needs
 * stays. Strangers' withdrawals delete nothing here, since anyone can list any hash.
 */
import { type ArtifactBody, blobOf, type Digest } from '../../../protocols/artifact/artifact.ts'
import { reasonOf } from '../../base/error.ts'
import { eachInSlices } from '../../base/slices.ts'
import type { Content } from '../../engine/content/start.ts'
import type { Network } from '../../engine/networks/network.ts'
import { ARTIFACT_KIND, type Artifacts, bodyOf } from './artifacts.ts'
import { listedBy } from './stored-manifests.ts'
import type { EarlierBlobs } from './versions.ts'

type Deps = {
  network: Pick<Network, 'id' | 'records' | 'log'>
  artifacts: Pick<Artifacts, 'holders'>
  content: Pick<Content, 'blobs' | 'isFileIn'>
  earlier: Pick<EarlierBlobs, 'isKeptFor'>
}

/** Follows a network's records until disposed. Work that a stop cuts off is done when the record is next renewed. */
export class Withdrawals implements AsyncDisposable {
  readonly #stopping = new AbortController()
  readonly #unlisten: () => void
  #work = Promise.resolve()

  constructor(deps: Deps) {
    const { records, log } = deps.network
    const { signal } = this.#stopping
    this.#unlisten = records.onChange((changes) => {
      for (const { kind, name, record, cause } of changes) {
        const body = kind === ARTIFACT_KIND && (records.isClosed || cause === 'put') && record && bodyOf(record)
        if (!body || body.type === 'nix' || !body.earlier?.some(({ withdrawn }) => withdrawn)) continue
        this.#work = this.#work
          .then(() => deleteWithdrawn(name, body, deps, signal))
          .catch((error: unknown) => {
            if (!signal.aborted) log.warn({ name, reason: reasonOf(error) }, 'artifact.withdraw_failed')
          })
      }
    })
  }

  /** Resolves when the withdrawals so far have been carried out. */
  settled(): Promise<void> {
    return this.#work
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#unlisten()
    this.#stopping.abort()
    await this.#work
  }
}

async function deleteWithdrawn(
  name: string,
  body: Exclude<ArtifactBody, { type: 'nix' }>,
  { network: { id }, artifacts, content, earlier }: Deps,
  signal: AbortSignal,
): Promise<void> {
  const { blobs } = content
  const isHere = ({ cid }: Pick<ArtifactBody, 'cid'>) => content.isFileIn(blobOf(cid).digest, id)
  const blobsOf = async (versions: Pick<ArtifactBody, 'cid'>[]) => {
    const all = new Set<Digest>()
    for (const { cid } of versions.filter(isHere)) {
      const { digest } = blobOf(cid)
      for (const one of body.type === 'folder' ? await listedBy(blobs, digest, signal) : [digest]) all.add(one)
    }
    return all
  }
  const versions = body.earlier ?? []
  const gone = await blobsOf(
    versions.filter((one) => one.withdrawn && artifacts.holders(one.cid.toString()).length === 0),
  )
  if (gone.size === 0) return
  const kept = await blobsOf([body, ...versions.filter((one) => !one.withdrawn)])
  const remove = (digest: Digest) => {
    const sizeBytes = blobs.sizeOf(digest)
    if (sizeBytes === undefined || kept.has(digest) || blobs.index.pins(digest).length > 0) return
    if (!content.isFileIn(digest, id) || earlier.isKeptFor(id, digest, { except: name })) return
    blobs.index.dropFetched(digest, id)
    if (blobs.networksOf(digest).size === 0) blobs.evict({ digest, sizeBytes, partialOf: undefined })
  }
  // The lists go last, since they lead to the rest.
  await eachInSlices([...gone].reverse(), remove, signal)
}
