/** Warnings about upstream registries. */

import type { Warning } from '../api/schemas.ts'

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
    message: `the images of the network ${name} cannot be pulled or pushed here, since a mirrored registry has that name too`,
    next: 'Give the registry another `?prefix=` in `registries`, or leave the network and join it again with --network-name.',
  }
}
