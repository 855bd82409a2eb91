/**
 * Names that a closed network cannot have, because `SERVICE.NETWORK.internal` would clash with existing names. The open network's name is reserved too.
 * Containers cannot take those names either.
 */

/** Clouds use `.internal` for machines and credential endpoints: metadata.google.internal. */
const CLOUDS = 'google ec2 compute aws azure metadata railway'
/** Container engines use it for the host: host.docker.internal. */
const ENGINES = 'docker containers kubernetes minikube k3d lima orb rancher-desktop'
/** Docker asks its mirror for `library/nginx`, which would be an image of a network called that. */
const IMAGES = 'library'
/** VPCs use `ipv6.internal`. */
export const RESERVED_NETWORK_NAMES: ReadonlySet<string> = new Set(
  `open ipv6 ${CLOUDS} ${ENGINES} ${IMAGES}`.split(' '),
)

/** Hosts that programs look up by a bare name and trust, with the reason. A search domain would lead them into a network. */
export const SEARCHED_HOSTS: ReadonlyMap<string, string> = new Map([
  ['wpad', 'browsers take their proxy settings from it'],
  ['metadata', 'programs on Google Cloud take their credentials from it'],
  ['instance-data', 'programs on Amazon EC2 take their settings from it'],
])

/** The service of `agent dashboard --share`. A member with that name would hide it. */
export const SHARED_SERVICE = 'undernet-dashboard'

/** A client tries every address of a name, so another's container under one of these would get what is meant for a local server that is down. */
export const LOOPBACK_HOSTS: ReadonlySet<string> = new Set([
  'localhost',
  'localhost.localdomain',
  'ip6-localhost',
  'ip6-loopback',
])

/** Metadata services outside `.internal`. A bare `metadata` is an ordinary name for an app. */
const METADATA_HOSTS = [
  'metadata.goog',
  'metadata.tencentyun.com',
  'metadata.platformequinix.com',
  'api.metadata.cloud.ibm.com',
]
const METADATA_NAMES = [...METADATA_HOSTS, 'metadata.google.internal', 'instance-data.ec2.internal']
const RESERVED_DOMAINS = [...METADATA_HOSTS, ...[...RESERVED_NETWORK_NAMES].map((one) => `${one}.internal`)]

/**
 * Whether a container in a VPC of `network` must not answer to this name. The agent gives out the names under `NETWORK.internal` and `ipv6.internal`.
 * Further labels do not free a name, since resolvers append search domains such as `dns.podman`.
 */
export function isReservedHost(host: string, network: string): boolean {
  const name = `.${host.toLowerCase()}.`
  return name.includes(`.${network}.internal.`) || RESERVED_DOMAINS.some((one) => name.includes(`.${one}.`))
}

export function isMetadataName(host: string): boolean {
  return METADATA_NAMES.includes(host.toLowerCase().replace(/\.$/, ''))
}
