/**
 * Builds and parses the keys of local publications, which label their pins and shared store paths. A key names the network of the
 * publication, and so determines who may be served its bytes.
 *
 * The key is `<network>/<name>` in a closed network and, for compatibility, just the name in the open one. Names contain no slash.
 */
import { hexOf } from '../../../protocols/hex.ts'
import { OPEN_NETWORK } from '../../../protocols/records/record.ts'

/** Networks are named by their ids in hex. */
export const OPEN_NETWORK_ID: string = hexOf(OPEN_NETWORK)

/** The prefix reserved for pins of publications. */
export const PUBLICATION_PIN = 'artifact:'
export const IMAGE_PIN = 'image:'
const NETWORK_ID_PATTERN = /^[0-9a-f]{64}$/

export function publicationKey(network: string, name: string): string {
  if (name.includes('/')) throw new TypeError(`${JSON.stringify(name)} is not a valid artifact name`)
  return network === OPEN_NETWORK_ID ? name : `${network}/${name}`
}

export function publicationOf(key: string): { network: string; name: string } {
  const slash = key.indexOf('/')
  if (slash < 0) return { network: OPEN_NETWORK_ID, name: key }
  return { network: key.slice(0, slash), name: key.slice(slash + 1) }
}

/** The pin for a tagged manifest and the blobs it references. If `space` is not a network id, the pin allows no peer to fetch them. */
export function imageKey(space: string, repository: string, digest: string): string {
  return `${IMAGE_PIN}${space}/${repository}@${digest}`
}

/** The pin for pushed content that has no tag yet. Peers may fetch it, since another node may add it to an index. */
export function freshPin(space: string, repository: string): string {
  return `pushed:${space}/${repository}`
}

/** Parses an image pin; undefined for other pins. */
export function imageOfPin(reason: string): { space: string; repository: string } | undefined {
  const [, space, repository] = /^image:([^/]+)\/([^@]+)@/.exec(reason) ?? []
  return space === undefined || repository === undefined ? undefined : { space, repository }
}

/** The network of the publication behind a pin; undefined for other pins. */
export function networkOfPin(reason: string): string | undefined {
  if (reason.startsWith(PUBLICATION_PIN)) return publicationOf(reason.slice(PUBLICATION_PIN.length)).network
  const space = imageOfPin(reason)?.space ?? /^pushed:([^/]+)\//.exec(reason)?.[1]
  return space !== undefined && NETWORK_ID_PATTERN.test(space) ? space : undefined
}
