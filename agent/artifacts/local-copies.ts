/**
 * Decides which local copies may stand in for the parts of an artifact. Its publisher can list any hash, and would otherwise get a private image's
 * layer, or a file from another network, written among its own files.
 */
import type { Digest } from '../../protocols/artifact/artifact.ts'
import type { Content } from '../content/start.ts'

export type LocalCopies = Pick<Content, 'blobs' | 'holdings' | 'isFileIn' | 'isOfImage'>

/** Files of the network count. If the user has `chosen` the artifact by a hash that is here, so do those of the networks that it came from. */
export function reusableIn(content: LocalCopies, network: string, chosen?: Digest): (digest: Digest) => boolean {
  const networks = chosen === undefined ? [] : [...content.holdings.networksOf(chosen)]
  // Any local user can bring a stranger's manifest here by pulling it as a layer.
  const homes = networks.filter((one) => chosen !== undefined && content.isFileIn(chosen, one))
  const isUnpublished =
    chosen !== undefined && networks.length === 0 && content.blobs.has(chosen) && !content.isOfImage(chosen)
  return (digest) =>
    isUnpublished || digest === chosen || [network, ...homes].some((one) => content.isFileIn(digest, one))
}
