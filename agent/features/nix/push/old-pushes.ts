/**
 * Upgrades pushes from older agents, which discarded the upload if the local Nix store had the path. Copying those paths back from the store lets them
 * survive Nix's garbage collector, as newer pushes do.
 */
import { randomUUID } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { TEMPORARY_PIN } from '../../../engine/content/content.ts'
import { PUBLICATION_PIN } from '../../../engine/content/publication-key.ts'
import type { Content } from '../../../engine/content/start.ts'
import type { NarSource } from '../store/nar-source.ts'

/** An upgrade must leave room for other content. Paths that do not fit are still served from the store, and tried again at the next start. */
const QUOTA_SHARE_MAX = 0.5

type Deps = { published: NarSource; blobs: Content['blobs']; log: Log }

/** Never rejects because of a single path. */
export async function keepOldPushes({ published, blobs, log }: Deps, signal: AbortSignal): Promise<void> {
  const pushed = published.pushed()
  if (pushed.length === 0) return
  let roomBytes = blobs.stats.quotaBytes * QUOTA_SHARE_MAX - blobs.index.pinnedBytes()
  let skipped = 0
  for (const { key, digest, sizeBytes } of pushed) {
    await nextTurn()
    if (signal.aborted) return
    if (sizeBytes > roomBytes) {
      skipped++
      continue
    }
    const pin = `${TEMPORARY_PIN}${randomUUID()}`
    try {
      if (!blobs.has(digest)) {
        const source = await published.open(digest)
        if (source === undefined) continue
        await blobs.write(digest, source.read(0, sizeBytes, signal), signal, { pin })
        roomBytes -= sizeBytes
      }
      // It may have been unpublished in the meantime.
      if (!published.keysOf(digest).includes(key)) continue
      blobs.pin(digest, `${PUBLICATION_PIN}${key}`)
      published.withdrawNar(key, digest)
    } catch (error) {
      if (!signal.aborted) log.warn({ path: published.pathOf(digest), reason: reasonOf(error) }, 'push.keep_failed')
    } finally {
      blobs.setPins(pin, [])
    }
  }
  if (skipped > 0) log.warn({ paths: skipped, reason: 'they would fill over half of the quota' }, 'push.keep_failed')
}
