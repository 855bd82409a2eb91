/** What `agent status` says about a deployment that is still pulling, or waiting for its container to become healthy. It has no record until then. */

import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Podman } from '../podman/podman.ts'
import type { Instance } from './instance.ts'
import { lockedComingWarning } from './locked.ts'

/** Most apps are healthy sooner. */
const UNLISTED_MS_MAX = 60_000

type ComingDeps = { network: Pick<ClosedNetwork, 'name' | 'self' | 'nameOf'>; podman: Pick<Podman, 'socket'> }

export function comingWarning(
  { network, podman }: ComingDeps,
  { assignment: { name, askedBy }, supervisor }: Instance,
  since: number,
  isLocked: boolean,
): Required<Warning> | undefined {
  const asker = network.nameOf(askedBy)
  const what = `${name} in ${network.name}`
  // A machine needs no grant from itself, so a denial would not end its own deployment.
  const cancel =
    askedBy === network.self
      ? 'interrupt the command that is deploying it'
      : `run \`agent deny ${asker} 'run:start ${name}'\``
  if (isLocked) return lockedComingWarning(podman, what, cancel)
  if (Date.now() - since < UNLISTED_MS_MAX) return undefined
  const state = supervisor === undefined ? 'its memory and services are reserved here' : 'its container runs here'
  return {
    code: 'instance.unlisted',
    message: `${asker} is still deploying ${what}: ${state}, but \`agent ps\` does not list it yet`,
    next: `If that is unexpected, ${cancel}.`,
  }
}
