/**
 * Keeps a private repository private when its content moves between members.
 *
 * The holder knows that a repository is private, whereas the records that say so can be missing or deleted. So it withholds the content until the requester
 * declares the repository private too (protocols/pieces/spec.md, "Authorisation"), and this node declares that only once it has marked it for good.
 */
import type { FetchOptions } from '../../../engine/content/content.ts'
import { OciError } from '../errors.ts'
import type { Parts } from '../repositories/parts.ts'
import type { RepositoryName } from '../repositories/repositories.ts'
import type { ImageTags } from '../tags/image-tags.ts'

export type ImageTerms = Required<
  Pick<FetchOptions, 'network' | 'repository' | 'isPrivate' | 'onPrivate' | 'isUnprivileged'>
>

type Wanted = {
  name: RepositoryName
  /** Its name in the network. */
  repository: string
  network: { id: string; tags: ImageTags; mayPush(peerId: string, repository: string): boolean }
  /** The upstream registry demands a login for it, which bears out any holder. */
  needsLogin?: boolean
}

/** Whether the repository is private. Marks it if a record says so, since its content may outlive the record. */
export function notePrivacy(parts: Parts, { name, repository, network: { tags } }: Wanted): boolean {
  if (tags.isPrivate(tags.callOf(repository))) parts.markPrivate(name)
  return parts.isPrivate(name)
}

/**
 * Runs a fetch from members, and repeats it once if it shows that the repository is private. A holder is believed if it may push there, and so could
 * say the same in a record.
 *
 * @throws {OciError} DENIED if the repository is private and the caller may not have it
 */
export async function withPrivacy<T>(
  parts: Parts,
  wanted: Wanted,
  fetch: (terms: ImageTerms) => Promise<T>,
): Promise<T> {
  const { name, repository, network, needsLogin } = wanted
  const isPrivate = notePrivacy(parts, wanted)
  if (isPrivate && name.isForAnyone) throw privateImageError(name)
  let isWithheld = false
  const onPrivate = (peerId: string) => {
    isWithheld ||= needsLogin || network.mayPush(peerId, repository)
  }
  try {
    return await fetch({
      network: network.id,
      repository,
      isPrivate,
      onPrivate,
      isUnprivileged: name.isUnprivileged === true,
    })
  } catch (error) {
    if (isPrivate || !isWithheld) throw error
    parts.markPrivate(name)
    return await withPrivacy(parts, wanted, fetch)
  }
}

export function privateImageError({ text }: RepositoryName): OciError {
  return new OciError('DENIED', `${text} is a private image: pull it as root, or as a user with access to the agent`)
}
