/** The network that an artifact is published in or withdrawn from. The default is the only closed network; the open one must always be named. */

import { AgentError } from '../../base/error.ts'
import { OPEN_NETWORK_NAME } from '../../engine/networks/admission-control.ts'
import type { Network } from '../../engine/networks/network.ts'
import type { RunningNetworks } from '../../engine/networks/running-networks.ts'
import { cidOf } from './cid-text.ts'

export type Destinations = Pick<RunningNetworks, 'joined' | 'onlyClosed' | 'find' | 'list' | 'expectDefault'>

const OPEN_IS_PUBLIC = `Anyone can read what is in "${OPEN_NETWORK_NAME}".`
const OPEN_IS_FOR_ALL = 'To publish it for everybody to read, add `--network open`.'

/**
 * @throws {AgentError} `usage` when none is named and there is no default; `not-found`; `failed`; `not-allowed` when nobody there would
 *   see what this node publishes
 */
export function networkToPublish(networks: Destinations, reference: string | undefined): Network {
  const meant = reference ?? networks.onlyClosed()?.name
  if (meant === undefined) throw noDefault(networks)
  const network = networks.find(meant)
  const refusal = network.refusal('content:publish')
  if (refusal === undefined) return network
  throw new AgentError('not-allowed', `nobody in "${network.name}" would see it: ${refusal.why}`, {
    next: refusal.next,
  })
}

/** For a push by Nix, which names the network in its URL. @throws {AgentError} as networkToPublish */
export function networkToPush(networks: Destinations, reference: string | undefined): Network {
  const meant = reference ?? networks.onlyClosed()?.name
  if (meant !== undefined) return networkToPublish(networks, meant)
  const names = networks.joined().map(({ name }) => name)
  if (names.length === 0) throw noNetwork()
  const which = names.length === 1 ? 'in the open network only' : inSeveral(names)
  throw new AgentError('usage', `this node is ${which}`, {
    next: `Name the network in the cache URL: .../nix/in/${names[0]}. ${OPEN_IS_PUBLIC}`,
  })
}

/**
 * Where this node publishes `ref`; if nowhere, any network, which will report that. A name means no closed network but the default one.
 *
 * @throws {AgentError} `usage`, `not-found`
 */
export function networkToWithdraw(
  networks: Destinations,
  reference: string | undefined,
  ref: string,
  publishes: (network: Network) => boolean,
): Network {
  if (reference !== undefined) return networks.find(reference)
  const sharing = networks.list().filter(publishes)
  if (sharing.length > 1) {
    throw new AgentError('usage', `this node shares ${ref} in ${sharing.length} networks`, {
      next: `Choose one with --network: ${sharing.map(({ name }) => name).join(' or ')}.`,
    })
  }
  const [only] = sharing
  if (only !== undefined && cidOf(ref) === undefined) networks.expectDefault(only.id, `shares ${ref}`)
  const network = only ?? networks.list()[0]
  if (network === undefined) throw noNetwork()
  return network
}

function noDefault(networks: Destinations): AgentError {
  const names = networks.joined().map(({ name }) => name)
  if (names.length === 0) return noNetwork()
  if (names.length === 1) {
    return new AgentError('usage', 'nothing was published: this machine is not in a private network yet', {
      next: `To share with your own machines, run \`agent network create home\` or \`agent join\` first. ${OPEN_IS_FOR_ALL}`,
    })
  }
  return new AgentError('usage', `this node is ${inSeveral(names)}`, {
    next: `Choose one with --network.${names.includes(OPEN_NETWORK_NAME) ? ` ${OPEN_IS_FOR_ALL}` : ''}`,
  })
}

/** Counts the closed networks, as other commands do. */
function inSeveral(names: readonly string[]): string {
  const closed = names.filter((name) => name !== OPEN_NETWORK_NAME)
  return `in ${closed.length} networks: ${closed.join(', ')}`
}

function noNetwork(): AgentError {
  return new AgentError('usage', 'this node is in no network, so there is nobody to share with', {
    next: 'Create one with `agent network create NAME`, join one with `agent join`, or start the agent with --open.',
  })
}
