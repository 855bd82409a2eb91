/** Names that a closed network cannot have, because `SERVICE.NETWORK.internal` would clash with existing names. The open network's name is reserved too. */

/** Clouds use `.internal` for machines and credential endpoints: metadata.google.internal. */
const CLOUDS = 'google ec2 compute aws azure metadata railway'
/** Container engines use it for the host: host.docker.internal. */
const ENGINES = 'docker containers kubernetes minikube k3d lima orb rancher-desktop'
/** Docker asks its mirror for `library/nginx`, which would be an image of a network called that. */
const IMAGES = 'library'
export const RESERVED_NETWORK_NAMES: ReadonlySet<string> = new Set(`open ${CLOUDS} ${ENGINES} ${IMAGES}`.split(' '))
