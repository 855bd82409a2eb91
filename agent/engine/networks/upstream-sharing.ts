/** Finds upstream caches and registries whose content is not shared with members, since joining or leaving a network can end that unnoticed. */

import { AgentError } from '../../base/error.ts'
import type { Check } from '../../tools/api/schemas.ts'
import type { RunningNetworks } from './running-networks.ts'

type Networks = Pick<RunningNetworks, 'byDefault' | 'onlyClosed' | 'forUpstreams' | 'idOf'>

/** `key` is the configuration key that lists the upstreams, and `network` the one that an upstream's URL names. */
export function sharingChecks(
  key: string,
  upstreams: readonly { name: string; network: string | undefined }[],
  networks: Networks,
): Check[] {
  const first = networks.byDefault()
  if (first === undefined) return []
  return upstreams.flatMap(({ name, network }): Check | [] => {
    const why = whyNotShared(network, networks)
    if (why === undefined) return []
    return {
      id: `${key}.not-shared`,
      name: key,
      state: 'warning',
      message: `downloads from ${name} are not shared with other members: ${why}`,
      next: `Give its URL in \`${key}\` the parameter \`network=${first.name}\`, or name another network there.`,
    }
  })
}

function whyNotShared(network: string | undefined, networks: Networks): string | undefined {
  if (network === undefined && networks.forUpstreams()) return undefined
  if (network === undefined)
    return networks.onlyClosed() ? 'this machine has left its first network' : 'this machine is in several networks'
  try {
    networks.idOf(network)
    return undefined
  } catch (error) {
    if (error instanceof AgentError) return error.message
    throw error
  }
}
