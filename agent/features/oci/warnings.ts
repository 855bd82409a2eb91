/** Warnings about upstream registries. */

import type { Warning } from '../../tools/api/schemas.ts'

/** Registries that are paused after failures. */
export function registryWarnings(registries: readonly { prefix: string; outage: string | undefined }[]): Warning[] {
  return registries.flatMap(({ prefix, outage }) =>
    outage === undefined
      ? []
      : [
          {
            code: 'registry.unavailable',
            message: `the registry ${prefix} is unavailable: ${outage}`,
            next: 'The agent serves cached answers and retries automatically. Remove the registry from `registries` if it no longer exists.',
          },
        ],
  )
}

export function hiddenNetworkWarning(name: string): Warning {
  return {
    code: 'registry.hides-network',
    message: `image names that begin with ${name}/ mean a mirrored registry here, not the network ${name}`,
    next: 'To use the network’s images, leave it and join again with --network-name, or give the registry another name in `registries`.',
  }
}
