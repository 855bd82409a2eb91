/** Lists of referrers, combined from the manifests stored here and the records of other nodes. */

import type { OciDigest } from '../names.ts'
import type { ImageTag } from '../tags/image-tags.ts'
import type { Descriptor, ReferrerPage, ReferrerQuery } from './repositories.ts'

/** Mirrored referrers fill a page only up to this size. Clients refuse one of more than 4 MiB, with the pushed referrers on it. */
const FILLED_BYTES_MAX = 3 * 1024 * 1024

export function matching(all: readonly Descriptor[], { artifactType, last = '' }: ReferrerQuery): Descriptor[] {
  return all.filter((one) => (artifactType === undefined || one.artifactType === artifactType) && one.digest > last)
}

/** Adds the announced referrers that fall within a page of local ones. */
export function mergeReferrers(
  page: ReferrerPage,
  announced: readonly Descriptor[],
  isDeleted: (digest: OciDigest) => boolean,
): ReferrerPage {
  const end = page.hasMore ? page.descriptors.at(-1)?.digest : undefined
  const all = new Map([...announced, ...page.descriptors].map((one) => [one.digest, one]))
  const descriptors = [...all.values()]
    .filter((one) => (end === undefined || one.digest <= end) && !isDeleted(one.digest))
    .sort((a, b) => (a.digest < b.digest ? -1 : 1))
  return { descriptors, hasMore: page.hasMore }
}

/** Fills the last page of pushed referrers with the first of those from upstream. */
export function withMirrored({ descriptors: pushed }: ReferrerPage, mirrored: ReferrerPage): ReferrerPage {
  const descriptors = [...pushed]
  const pushedCount = pushed.length
  let bytes = Buffer.byteLength(JSON.stringify(pushed))
  for (const one of mirrored.descriptors) {
    bytes += Buffer.byteLength(JSON.stringify(one))
    if (descriptors.length > 0 && bytes > FILLED_BYTES_MAX) return { descriptors, hasMore: true, pushedCount }
    descriptors.push(one)
  }
  return { descriptors, hasMore: mirrored.hasMore, pushedCount }
}

export function descriptorOf({ body }: ImageTag): Descriptor {
  const { mediaType, digest, sizeBytes, artifactType, labels } = body
  return {
    mediaType,
    digest: digest as OciDigest,
    size: sizeBytes,
    ...(artifactType !== undefined && { artifactType }),
    ...(Object.keys(labels).length > 0 && { annotations: labels }),
  }
}
