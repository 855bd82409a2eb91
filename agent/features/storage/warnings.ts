/** Warnings and checks about stored content and the disk under it. */
import { adviceIn } from '../../base/advice.ts'
import type { Liar } from '../../engine/content/fetch/lies.ts'
import { sizeText } from '../../engine/state/disk.ts'
import type { Check, Warning } from '../../tools/api/schemas.ts'
import { count } from '../../tools/cli/measures.ts'
import type { PinView } from './schemas.ts'

/** Older events say nothing about the node's current state. */
const RECENT_MS_MAX = 60 * 60_000
/** A stranger cannot be revoked, so nothing else would end the warning about its lie. The proof is kept. */
const LIE_SHOWN_MS = 7 * 24 * 3_600_000
/** When this much of the quota cannot be evicted, little fetched content stays cached. */
const FULL_RATIO = 0.95
/** Items listed in one warning. */
const SHOWN_MAX = 3
/** Below the first limit peers' records can no longer be stored; below the second, that will soon happen. */
const DISK_FULL_BYTES = 1024 * 1024
const DISK_LOW_BYTES = 64 * 1024 * 1024

export type StorageCondition = {
  /** Blobs that were passed to Nix without being cached. */
  passedThrough: { count: number; lastMs: number | undefined; lastBytes: number }
  /** On the disk, if the file system reports it. */
  freeBytes: number | undefined
  quotaBytes: number
  /** Published or pinned. */
  keptBytes: number
  pins: readonly PinView[]
  now: number
}

export function storageWarnings(condition: StorageCondition): Warning[] {
  return [fullWarning(condition), pinsWarning(condition)].filter((one) => one !== undefined)
}

function fullWarning({ passedThrough, quotaBytes, keptBytes, freeBytes, now }: StorageCondition): Warning | undefined {
  const roomBytes = Math.min(quotaBytes - keptBytes, (freeBytes ?? Number.POSITIVE_INFINITY) - DISK_LOW_BYTES)
  const isPassingThrough =
    passedThrough.lastBytes > roomBytes &&
    passedThrough.lastMs !== undefined &&
    now - passedThrough.lastMs < RECENT_MS_MAX
  const isFull = keptBytes >= FULL_RATIO * quotaBytes
  if (!isPassingThrough && !isFull) return undefined
  const quota = `${sizeText(keptBytes)} of the ${sizeText(quotaBytes)} quota is published or pinned`
  const [was, them] = passedThrough.count === 1 ? ['download was', 'it'] : ['downloads were', 'them']
  return {
    code: 'content.full',
    message: isPassingThrough
      ? `no space left for the Nix cache: ${passedThrough.count} ${was} passed to Nix without caching ${them} (${quota})`
      : `almost no space is left for fetched content: ${quota}`,
    next:
      isFull || passedThrough.lastBytes > quotaBytes - keptBytes
        ? 'Raise `quota` in the configuration, or release some content: `agent pin ls`, `agent pin rm`, `agent unpublish`.'
        : 'Free some space on the disk of the state directory; `agent gc --all` deletes cached content.',
  }
}

function pinsWarning({ pins }: StorageCondition): Warning | undefined {
  const broken = pins.filter(({ missing }) => missing > 0)
  const [first] = broken
  if (first === undefined) return undefined
  const names = broken.slice(0, SHOWN_MAX).map(({ name, missing, parts }) => `${name} (${missing} of ${parts})`)
  return {
    code: 'pins.incomplete',
    message: `parts of pinned artifacts are missing: ${names.join(', ')}${broken.length > names.length ? ', …' : ''}`,
    next: adviceIn(first.network, `\`agent pin ${first.cid}\` fetches them again.`),
  }
}

/** `freeBytes` is undefined where the file system does not report it. */
export function diskWarnings(directory: string, freeBytes: number | undefined): Warning[] {
  if (freeBytes === undefined || freeBytes >= DISK_LOW_BYTES) return []
  const isFull = freeBytes < DISK_FULL_BYTES
  return [
    {
      code: isFull ? 'disk.full' : 'disk.low',
      message: isFull
        ? `the disk of ${directory} is full: nothing can be published or fetched, and new records from peers are not stored`
        : `the disk of ${directory} is almost full: ${sizeText(freeBytes)} free`,
      next: 'Free some space there, or lower `quota` in the configuration. Missed records are synced automatically.',
    },
  ]
}

/** `about` returns a blob's display name. */
export function lieWarnings(liars: readonly Liar[], about: (digest: string) => string): Warning[] {
  return liars
    .filter(({ foundMs }) => Date.now() - foundMs < LIE_SHOWN_MS)
    .map(({ peerId, lies, digest, foundMs }) => ({
      code: 'peer.lied',
      message: `${peerId} signed a false piece list of ${about(digest)} (${new Date(foundMs).toISOString()}${lies > 1 ? `, and ${lies - 1} more` : ''})`,
      next: "No bad data was stored. The signed proof is in the table content_lies of state.db in the state directory: show it to that node's operator, or revoke the node if it is a member.",
    }))
}

export function quotaChecks(
  { bytes, quotaBytes }: { bytes: number; quotaBytes: number },
  freeBytes: number | undefined,
): Check[] {
  const missing = quotaBytes - bytes - (freeBytes ?? Number.POSITIVE_INFINITY)
  if (missing <= 0) return []
  return [
    {
      id: 'disk.quota',
      name: 'disk',
      state: 'warning',
      message: `the quota of ${sizeText(quotaBytes)} does not fit on the disk: ${sizeText(missing)} more than is free`,
      next: 'Lower `quota` in the configuration, so that content is evicted before the disk is full.',
    },
  ]
}

/** Artifacts that this node publishes but does not hold, as after restoring a backup, which has no content. */
export function missingContentWarnings(missing: readonly { name: string; network: string }[]): Warning[] {
  const [first] = missing
  if (first === undefined) return []
  const shown = `${missing
    .slice(0, SHOWN_MAX)
    .map(({ name }) => name)
    .join(', ')}${missing.length > SHOWN_MAX ? ', …' : ''}`
  return [
    {
      code: 'content.missing',
      message: `${count(missing.length, 'published artifact is', 'published artifacts are')} missing locally: ${shown}`,
      next: adviceIn(
        first.network,
        `\`agent get ${first.name} --to DIR\` restores one from a peer that has it. Otherwise publish them again, or run \`agent unpublish ${first.name}\`.`,
      ),
    },
  ]
}

/** The same for repositories that were pushed to here, as `network/name`. */
export function missingImageWarnings(repositories: readonly string[]): Warning[] {
  if (repositories.length === 0) return []
  const shown = `${repositories.slice(0, SHOWN_MAX).join(', ')}${repositories.length > SHOWN_MAX ? ', …' : ''}`
  return [
    {
      code: 'image.missing',
      message: `images that were pushed to this machine are missing locally: ${shown}`,
      next: 'Pull them here to restore them from a peer that has them. Otherwise push them again, or remove them with `agent image rm`.',
    },
  ]
}
