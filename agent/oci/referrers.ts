/** Lists of referrers, combined from the manifests stored here and the records of other nodes. */
import type { ImageTag } from './image-tags.ts'
import type { OciDigest } from './names.ts'
import type { Descriptor, ReferrerPage, ReferrerQuery } from './repositories.ts'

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
