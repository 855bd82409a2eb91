/** After a database was lost together with its spare, takes up this node's publications again from their records, which peers hand back. */
import { blobOf } from '../../../protocols/artifact/artifact.ts'
import { reasonOf } from '../../base/error.ts'
import { PUBLICATION_PIN, publicationKey } from '../../engine/content/publication-key.ts'
import type { Blobs } from '../../engine/content/store/blobs.ts'
import type { Network } from '../../engine/networks/network.ts'
import { ARTIFACT_KIND, type Artifacts } from './artifacts.ts'
import { listedBy } from './stored-manifests.ts'

/** Pins the content of each record again, and resumes its renewal. Content that is no longer here was withdrawn, and stays so. */
export async function reclaim(
  { id, records, log }: Network,
  artifacts: Artifacts,
  blobs: Blobs,
  stack: AsyncDisposableStack,
): Promise<void> {
  const { signal } = stack.adopt(new AbortController(), (stopping) => stopping.abort())
  const takeUp = async (name: string) => {
    try {
      const { body, cid } = artifacts.latestNamed(name) ?? {}
      if (body === undefined || body.type === 'nix') return
      const { digest } = blobOf(body.cid)
      const reason = `${PUBLICATION_PIN}${publicationKey(id, name)}`
      if (!blobs.has(digest)) return
      if (!blobs.index.pins(digest).includes(reason)) {
        const listed = body.type === 'folder' ? [...(await listedBy(blobs, digest, signal))] : [digest]
        if (artifacts.latestNamed(name)?.cid !== cid) return
        blobs.index.pinMany(
          reason,
          listed.filter((one) => blobs.has(one)),
        )
      }
      if (artifacts.ownNamed(name) === undefined) artifacts.announce(name, body)
    } catch (error) {
      if (!signal.aborted) log.warn({ name, reason: reasonOf(error) }, 'artifact.reclaim_failed')
    }
  }
  stack.defer(
    records.onChange((changes) => {
      for (const { kind, name, publisher, cause } of changes)
        if (kind === ARTIFACT_KIND && cause === 'accepted' && Buffer.compare(publisher, records.publisher) === 0)
          queueMicrotask(() => void takeUp(name))
    }),
  )
  for (const name of artifacts.ownNames()) await takeUp(name)
}
