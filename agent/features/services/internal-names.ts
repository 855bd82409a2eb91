/**
 * Builds and parses service names. `web.home.internal` is the service `web` in the network that this node calls `home`, and
 * `web.nas.home.internal` is its instance on the member `nas`. Labels consist of lowercase letters, digits and hyphens, but clients may
 * use any case. The command line loads this file, so keep its imports light.
 */
import { NAME_PATTERN } from '../../../protocols/membership/words.ts'

/** Reserved for private use: no registry assigns it. */
const SUFFIX = '.internal'
/** RFC 1035, section 2.3.4, without the trailing dot. */
export const NAME_LENGTH_MAX = 253

type NameParts = { service: string; node?: string | undefined; network?: string | undefined }

/** `home.internal` for the network `home`. */
export function domainOf(network: string): string {
  return network + SUFFIX
}

export function serviceName({ service, node, network }: NameParts & { network: string }): string {
  return [service, ...(node === undefined ? [] : [node.toLowerCase()]), domainOf(network)].join('.')
}

/** Parses `web`, `web.home` or `web.nas.home`, in lowercase, with or without `.internal`. Undefined for anything else. */
export function parseServiceName(name: string): NameParts | undefined {
  const labels = name.replace(/\.internal\.?$/, '').split('.')
  if (labels.length > 3 || labels.some((label) => !NAME_PATTERN.test(label))) return undefined
  const [service = '', ...rest] = labels
  // Google Cloud's machines try `metadata.c.PROJECT.internal` for the name `metadata`, and a search domain can follow `metadata.goog`.
  if (service === 'metadata' && ['c', 'goog'].includes(rest.at(-2) ?? '')) return undefined
  return { service, node: rest.at(-2), network: rest.at(-1) }
}

/** `web.home.localhost`, for a forward. Browsers resolve it to loopback, and keep its cookies apart from those of other apps there. */
export function forwardedName(parts: NameParts & { network: string }): string {
  return serviceName(parts).replace(/internal$/, 'localhost')
}

/** The service and network in such a name. Undefined for any other, including `web.localhost`. */
export function parseForwardedName(host: string): NameParts | undefined {
  const [service = '', ...rest] = normalName(host)?.split('.') ?? []
  return rest.length >= 2 && rest.at(-1) === 'localhost' ? { service, network: rest.at(-2) } : undefined
}

/** Whether it names a service but no network. */
export function isBare(name: string): boolean {
  const parts = parseServiceName(normalName(name) ?? '')
  return parts !== undefined && parts.network === undefined
}

/** Completes a bare name. */
export function inNetwork(bare: string, network: string): string {
  const [service = ''] = bare.toLowerCase().split('.')
  return serviceName({ service, network })
}

/** The form in which names are compared: lowercase, no trailing dot. Undefined if the text is not a valid host name. */
export function normalName(text: string): string | undefined {
  const name = text.toLowerCase().replace(/\.$/, '')
  return name.length <= NAME_LENGTH_MAX && /^[0-9a-z_-]{1,63}(\.[0-9a-z_-]{1,63})*$/.test(name) ? name : undefined
}

export function isInternal(name: string): boolean {
  return name.endsWith(SUFFIX)
}

/** `home` for both `web.nas.home.internal` and `home.internal`. Undefined outside `.internal`. */
export function networkOf(name: string): string | undefined {
  return isInternal(name) ? name.split('.').at(-2) : undefined
}
