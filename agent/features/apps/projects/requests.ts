/** Stops, starts, rolls back and moves all the apps of a compose project, for a command that was given the project's name. */
import {
  directoryVolumeOf,
  INCOMING,
  UNDO_FILE,
  type UpdateOutcome,
} from '../../../../protocols/run/directory-volume.ts'
import type { RunInput } from '../../../../protocols/run/exchange.ts'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { tarEnd, tarHeader } from '../../../base/tar.ts'
import { memberNamed } from '../../../engine/networks/member-named.ts'
import { idOf, type Placed } from '../directory.ts'
import { unitOf } from '../failover/units.ts'
import type { RunRequests, RunSite } from '../requests.ts'
import { restart } from '../restart.ts'
import type { DeployEvent, InstanceList, MoveRequest, PlanStep, Ref } from '../schemas.ts'

/** For the apps that a failed move has stopped to start again. */
const PUT_BACK_MS_MAX = 10 * 60_000

export type Change = 'start' | 'stop' | 'restart' | 'rollback'
type Requests = Pick<RunRequests, 'onlySite' | 'reachable' | 'move' | 'change' | 'list'>
type Emit = (event: DeployEvent) => void

export class ProjectRequests {
  readonly #api: Requests

  constructor(api: Requests) {
    this.#api = api
  }

  /** One app after the other. */
  async change(change: Change, { ref, network }: Ref, signal: AbortSignal): Promise<InstanceList> {
    const api = this.#api
    const instances: InstanceList['instances'] = []
    const names = appsMeant(api, change, { ref, network })
    const hasFiles = change === 'rollback' && !names.includes(ref)
    if (hasFiles) await swapFiles(api.onlySite(network), ref, names, signal)
    try {
      for (const name of names) {
        const one = { ref: name, network }
        instances.push(
          ...(await (change === 'restart' ? restart(api, one) : api.change(change, one, signal))).instances,
        )
      }
    } catch (error) {
      if (hasFiles && instances.length === 0)
        await swapFiles(api.onlySite(network), ref, names, withTimeout(PUT_BACK_MS_MAX)).catch(() => undefined)
      throw error
    }
    return { instances }
  }

  move(request: MoveRequest, emit: Emit, signal: AbortSignal): Promise<void> {
    return moveMeant(this.#api, request, emit, signal)
  }
}

/** Undoes the edits that the project's last deployment has sent, or does them again. @throws {AgentError} `taken` */
async function swapFiles(site: RunSite, project: string, [name = '']: string[], signal: AbortSignal): Promise<void> {
  const volume = directoryVolumeOf(project)
  async function* input(): AsyncGenerator<RunInput> {
    const directory = tarHeader({ type: 'directory', name: INCOMING, mode: 0o700 }, 0)
    const undo = tarHeader({ type: 'file', name: `${INCOMING}/${UNDO_FILE}`, mode: 0o600, sizeBytes: 0 }, 0)
    yield { type: 'input', bytes: Buffer.concat([directory, undo, tarEnd()]) }
    yield { type: 'end' }
  }
  for (const node of site.projects.latest(project)?.sentTo ?? []) {
    let outcome = ''
    const peerId = site.volumes.find(volume)?.writer?.peerId ?? node
    await site.hosts.ask(peerId, { op: 'volume-files', name, volume, action: 'update', path: '/' }, 'ended', {
      signal,
      input: input(),
      onReply(reply) {
        if (reply.type === 'output') outcome = Buffer.from(reply.bytes).toString()
      },
    })
    if ((JSON.parse(outcome) as UpdateOutcome).conflicts.length > 0)
      throw new AgentError(
        'taken',
        `a container has changed a file that the last \`agent up\` of ${project} has sent`,
        {
          next: `To roll back the services and keep the files, run \`agent rollback ${name}\`.`,
        },
      )
  }
}

/** The apps that a change applies to, in order. An app's name comes before a project's. @throws {AgentError} `not-found` */
function appsMeant(api: Requests, change: Change, { ref, network }: Ref): string[] {
  const site = api.onlySite(network)
  const instances = projectCalled(site, ref)
  if (instances.length === 0) return [ref]
  const namesOf = (some: Placed[]) => [...new Set(some.map(({ name }) => name))]
  if (change !== 'rollback') {
    const names = namesOf(instances.filter((one) => !hasCompleted(one)))
    return change === 'stop' ? names.toReversed() : names
  }
  const changed = site.projects.latest(ref)?.changed ?? []
  const names = namesOf(instances.filter(({ name, earlier }) => earlier !== undefined && changed.includes(name)))
  if (names.length > 0) return names
  throw new AgentError('not-found', `no \`agent up\` has updated a service of ${ref} where it runs now`, {
    next: 'Run `agent up` with the compose file that you want.',
  })
}

/**
 * Moves an app, or the services of a project:
 *
 * 1. Try each move as a dry run, then copy all images and volumes while the services run.
 * 2. Stop the services that share a replicated volume, since it can follow only when none uses it.
 * 3. Move one service after the other.
 */
async function moveMeant(api: Requests, request: MoveRequest, emit: Emit, signal: AbortSignal): Promise<void> {
  const { ref: project, network } = request
  const site = api.onlySite(network)
  const all = projectCalled(site, project)
  if (all.length === 0) return await api.move(request, emit, signal)
  const isSpread = ({ name }: Placed) => all.filter((one) => one.name === name).length > 1
  for (const name of new Set(all.filter(isSpread).map((one) => one.name)))
    emit({ type: 'note', text: `the replicas of ${name} stay where they are` })
  const services = all.filter((one) => !isSpread(one) && !hasCompleted(one))
  const { peerId } = memberNamed(site.network, request.node)
  const sharing = services.filter((one) => one.peerId !== peerId && services.some((other) => shares(one, other)))
  const movesWith = sharing.map(({ name }) => name)
  const move = ({ name }: Placed, options: Parameters<Requests['move']>[3], onEvent: Emit) =>
    api.move({ ...request, ref: name }, onEvent, signal, { movesWith, ...options })

  const plans: PlanStep[] = []
  const mostDataFirst = services.toSorted((a, b) => (b.replicated?.length ?? 0) - (a.replicated?.length ?? 0))
  for (const one of mostDataFirst)
    await move(one, { dryRun: true }, (event) => event.type === 'plan' && plans.push(...event.steps))
  const unit = unitOf(project, plans)
  for (const one of services)
    await move(one, { dryRun: true, fetches: true }, (event) => event.type === 'step' && emit(event))

  const stopped = new Set<Placed>()
  try {
    for (const one of sharing.toReversed().filter(({ state }) => state !== 'stopped')) {
      emit({ type: 'step', slot: one.slot, node: site.hosts.nameOf(one.peerId), text: `stopping ${one.name}` })
      await api.change('stop', { ref: idOf(one), network }, signal)
      stopped.add(one)
    }
    for (const one of services) {
      await move(one, { ...(unit && { unit }) }, (event) => event.type !== 'done' && emit(event))
      stopped.delete(one)
    }
  } catch (error) {
    for (const one of [...stopped].toReversed())
      await api.change('start', { ref: idOf(one), network }, withTimeout(PUT_BACK_MS_MAX)).catch((cause: unknown) => {
        const text = `${one.name} is still stopped (${reasonOf(cause)}), so repeat this move, or move ${project} back`
        emit({ type: 'note', text })
      })
    throw error
  }
  const { instances }: InstanceList = await api.list({ project, network })
  emit({ type: 'done', name: project, cid: '', isJob: false, instances: instances.filter((one) => !one.replaced) })
}

/** Its current instances, each after those that it needs. None if an app has that name. */
function projectCalled({ directory, projects }: RunSite, name: string): Placed[] {
  if (directory.of(name).length > 0) return []
  const names = new Set(directory.list().flatMap((one) => (one.project === name ? one.name : [])))
  const order = projects.latest(name)?.apps ?? []
  return [...names]
    .flatMap((one) => directory.current(one))
    .filter(({ project }) => project === name)
    .sort((a, b) => order.indexOf(a.name) - order.indexOf(b.name))
}

/** Such as a migration. */
function hasCompleted({ state, exitCode }: Placed): boolean {
  return state === 'exited' && exitCode === 0
}

function shares(one: Placed, other: Placed): boolean {
  return one !== other && one.replicated?.some(({ name }) => other.volumes.includes(name)) === true
}
