/**
 * Decides which local copies may stand in for the parts of an artifact. Its publisher can list any hash, and would otherwise get a private image's
 * layer, or a file from another network, written among its own files.
 */
import type { Digest } from '../../protocols/artifact/artifact.ts'
import type { Content } from '../content/start.ts'

export type LocalCopies = Pick<Content, 'blobs' | 'holdings' | 'isFileIn' | 'pins'>

/**
 * Files of the network count. If the user has `chosen` the artifact by a hash that is here, so do those of the networks that it came from, or any
 * if only a pin is left of it. Being here is not enough: any local user can bring a stranger's manifest in through a mirror.
 */
export function reusableIn(content: LocalCopies, network: string, chosen?: Digest): (digest: Digest) => boolean {
  if (chosen === undefined) return (digest) => content.isFileIn(digest, network)
  const networks = [...content.holdings.networksOf(chosen)]
  if (networks.length === 0 && content.blobs.index.pins(chosen).some((pin) => content.pins.pinnedFor(pin)))
    return () => true
  const homes = networks.filter((one) => content.isFileIn(chosen, one))
  return (digest) => digest === chosen || [network, ...homes].some((one) => content.isFileIn(digest, one))
}
