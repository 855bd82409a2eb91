/** Whether this node can run an app, and what an asker needs to know to choose between nodes. */
import { freemem, totalmem } from 'node:os'
import type { App } from '../../../../protocols/run/app.ts'
import type { Room } from '../../../../protocols/run/exchange.ts'
import { SETTINGS_MAX, settingsOf } from '../../../../protocols/run/settings.ts'
import { AgentError } from '../../../base/error.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import type { Podman } from '../podman/podman.ts'
import { expectLimits } from './container-spec.ts'
import { gpuDevices } from './gpu.ts'
import type { Grants } from './grants.ts'
import { expectAddresses } from './host-gateway.ts'
import type { Instance } from './instance.ts'
import type { InstanceServices } from './instance-services.ts'
import type { Replicated } from './replicated.ts'
import type { Supply, Work } from './supply.ts'
import type { Volumes } from './volumes.ts'

export type RoomDeps = {
  podman: Podman
  grants: Grants
  services: InstanceServices
  volumes: Volumes
  replicated: Pick<Replicated, 'has' | 'isHere'>
  supplies: readonly Supply[]
}
type Instances = { list(): Instance[]; listWithComing(): Instance[] }

/** Changes nothing. @throws {AgentError} if the node would refuse the app */
export async function roomFor(
  deps: RoomDeps,
  host: Instances,
  name: string,
  app: App,
  { asker, signal }: Work,
): Promise<Room> {
  const { podman, services, supplies, volumes, replicated, grants } = deps
  const engine = await podman.engine()
  expectLimits(app, engine)
  expectAddresses(app)
  const all = host.listWithComing()
  services.check(
    name,
    app,
    all.filter(({ assignment }) => assignment.name !== name),
  )
  const others = all.filter(({ assignment }) => assignment.name !== name && assignment.ended === undefined)
  const unreservedBytes = totalmem() - others.reduce((sum, one) => sum + (one.app.memoryBytes ?? 0), 0)
  const isHere = all.some(({ assignment }) => assignment.name === name)
  // An instance that is here already is among those that use the memory.
  const freeBytes = Math.max(0, isHere ? unreservedBytes : Math.min(unreservedBytes, freemem()))
  expectRoom('memory', app.memoryBytes, freeBytes)
  if (!isHere) expectRoom('disk space', app.diskBytes, engine.freeDiskBytes)
  for (const supply of supplies) await supply.check?.({ name, app, asker }, signal)
  const names = app.volumes?.map((one) => one.name) ?? []
  const held: string[] = []
  for (const one of names) if (replicated.isHere(one) || (await volumes.has(one))) held.push(one)
  const has = { volumes: held, replicated: names.filter((one) => replicated.has(one)) }
  const restarts = host
    .list()
    .filter((one) => one.assignment.name === name)
    .filter((one) => !grants.mayPassTo(peerIdOf(asker.member.key), one.asked()))
    .map(({ assignment }) => assignment.slot)
  const hasGpu = gpuDevices(engine.version).length > 0
  const own = host.list().filter((one) => one.assignment.name === name && grants.mayEnter(asker, one.asked()))
  const settings = [...new Set(own.flatMap((one) => settingsOf(one.app)))].slice(0, SETTINGS_MAX)
  return { freeBytes, instances: host.list().length, ...has, hasGpu, restarts, settings }
}

function expectRoom(what: string, wantedBytes: number | undefined, freeBytes: number): void {
  if (wantedBytes === undefined || wantedBytes <= freeBytes) return
  throw new AgentError('limit', `not enough ${what}: ${showSize(freeBytes)} free, ${showSize(wantedBytes)} needed`, {
    next: 'Ask for less, or remove an app there with `agent rm`.',
  })
}
