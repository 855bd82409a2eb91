/**
 * Bounds what one lookup spends on strangers' offers. Checking a signature hashes all of a path's references, and a manifest that was sent once can
 * give a path megabytes of them, with eight false signatures, for every lookup from then on.
 */
import type { PublishedPath } from '../closures.ts'
import { signerOf } from '../formats/signing.ts'

/** About 200 references. Smaller offers are always judged, so that large decoys cannot keep them out. */
const SMALL_BYTES_MAX = 16 * 1024
/** For all larger offers of a lookup together. The most that Nix's own packages refer to is a few thousand paths. */
const LARGE_BYTES_MAX = 512 * 1024

export const TOO_LARGE = 'it has too many references'

/** Whether no lookup could judge the path. This holds for members too. */
export function isTooLarge(entry: PublishedPath): boolean {
  return bytesOf(entry) > LARGE_BYTES_MAX
}

export class JudgingLimit {
  #leftBytes = LARGE_BYTES_MAX

  /** The offer with one signature for each key name; undefined if it is too large to judge. */
  take(entry: PublishedPath): PublishedPath | undefined {
    const bytes = bytesOf(entry)
    if (bytes > SMALL_BYTES_MAX) {
      if (bytes > this.#leftBytes) return undefined
      this.#leftBytes -= bytes
    }
    const names = entry.signatures.map(signerOf)
    return { ...entry, signatures: entry.signatures.filter((one, nth) => names.indexOf(signerOf(one)) === nth) }
  }
}

function bytesOf({ references }: PublishedPath): number {
  return references.reduce((sum, { length }) => sum + length, 0)
}
