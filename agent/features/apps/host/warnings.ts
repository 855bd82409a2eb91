/** What `agent status` says about this node's containers, apart from the state of their apps. See also coming.ts and locked.ts. */
import type { Warning } from '../../../tools/api/schemas.ts'
import type { Podman } from '../podman/podman.ts'
import { adoptionHint } from '../wants.ts'
import type { Grants } from './grants.ts'
import type { Instance } from './instance.ts'

type Deps = { network: { name: string }; grants: Pick<Grants, 'lapseOf'>; podman: Pick<Podman, 'socket'> }

/** For an instance that runs on although its asker has lost a grant, or that a takeover has left stopped. `id` is what commands call it. */
export function lapseWarnings({ network, grants }: Deps, instance: Instance, id: string): Warning[] {
  const { assignment, app, cid } = instance
  const { name, ended } = assignment
  const isHeldBack = ended?.state === 'stopped' && ended.why !== undefined
  const lapse = ended === undefined || isHeldBack ? grants.lapseOf(instance.asked()) : undefined
  if (lapse === undefined) return []
  const message = `${name} in ${network.name} ${isHeldBack ? 'was not started' : 'still runs'}: ${lapse}`
  const next = `${adoptionHint(name, app, cid, instance.body.failover !== undefined)} Otherwise, run \`agent rm ${id}\`.`
  return [{ code: 'instance.asker_lapsed', message, next }]
}

/** For containers from before the database was lost. */
export function forgottenWarnings({ network, podman }: Deps, containers: readonly string[]): Warning[] {
  if (containers.length === 0) return []
  const message = `the apps of these containers in ${network.name} were lost with the database, so they are stopped: ${containers.join(', ')}`
  const next = `Repeat \`agent run\` or \`agent up\`, which finds their volumes. Then remove each with \`sudo podman --url unix://${podman.socket} rm NAME\`.`
  return [{ code: 'instance.forgotten', message, next }]
}
