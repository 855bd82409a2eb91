/**
 * Decides which local copies may stand in for the parts of an artifact. Its publisher can list any hash. It would otherwise get a private image's
 * layer, or a file from another network, written among its own files, and learn which of its guesses are here by not being asked for them.
 */
import type { CID } from 'multiformats/cid'
import { blobOf, type Digest } from '../../../protocols/artifact/artifact.ts'
import type { Content } from '../../engine/content/start.ts'

export type LocalCopies = Pick<Content, 'blobs' | 'holdings' | 'isFileIn' | 'pins'>

/** Files of the network count. If the user has `chosen` the artifact by its hash, so do that blob and what is pinned under that very CID. */
export function reusableIn(content: LocalCopies, network: string, chosen?: CID): (digest: Digest) => boolean {
  if (chosen === undefined) return (digest) => content.isFileIn(digest, network)
  const [root, cid] = [blobOf(chosen).digest, chosen.toString()]
  const pins = new Set(content.blobs.index.pins(root).filter((pin) => content.pins.pinnedFor(pin)?.cid === cid))
  const isPinned = (digest: Digest) => pins.size > 0 && content.blobs.index.pins(digest).some((pin) => pins.has(pin))
  return (digest) => digest === root || isPinned(digest) || content.isFileIn(digest, network)
}

/** The networks that this node has the CID from. */
export function networksOfCopy(content: LocalCopies, chosen: CID): string[] {
  const { digest } = blobOf(chosen)
  return [...content.holdings.networksOf(digest)].filter((one) => content.isFileIn(digest, one))
}
