/**
 * Carries out a plan through the local API:
 *
 * 1. Choose a node for each group, and try every service there as a dry run, so that a missing grant or image stops it before any change.
 * 2. Get the volumes and the project's files ready, and choose the standbys.
 * 3. Stop the services that must move together. Start all services at once, each after those that it needs.
 * 4. Wait until all are healthy.
 *
 * If the project is new and any of this fails, its apps are removed again. Otherwise each app is either updated or as it was.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { ITEMS_MAX } from '../../../../protocols/run/app.ts'
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { LIST_MAX } from '../../../../protocols/run/project.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { count } from '../../../tools/cli/measures.ts'
import { instancePath } from '../commands/ps.ts'
import { deploy } from '../commands/run.ts'
import { unitOf } from '../failover/units.ts'
import type { ProjectClaim, ProjectView } from '../projects/schemas.ts'
import type { DeployRequest, InstanceView, LogLine, PlanStep } from '../schemas.ts'
import { claimProject } from './identity.ts'
import { bindLocalMounts } from './local-mounts.ts'
import type { Group } from './placement.ts'
import type { Condition, Plan, PlannedService } from './plan.ts'
import { instancesOf, removeApps, type Scope } from './removal.ts'
import { type Placing, Storage } from './storage.ts'

const SERVING = ['running', 'healthy']
const DOWN = ['stopped', 'exited']
const POLL_MS = 100
/** A new service may crash until its database is ready. With the node's backoff, this many restarts take a minute. */
const RESTARTS_MAX = 8
/** Of a failed service's output. */
const LINES_SHOWN = 10
const SHOWN_BYTES_MAX = 64 * 1024
const LOGS_MS_MAX = 10_000

export type RolloutOptions = {
  network: string | undefined
  isDetached: boolean
  removesOrphans: boolean
  /** Leaves a machine that is offline, and the data that cannot follow. */
  force: boolean
  /** The user has named the project, and so means it even if another directory has deployed it. */
  isNamed: boolean
  pull?: string | undefined
  recreate?: boolean | undefined
}

export class Rollout {
  readonly #session: Session
  readonly #plan: Plan
  readonly #options: RolloutOptions
  readonly #scope: Scope
  /** The project's instances before any change. */
  #before: InstanceView[] = []
  /** By the service's name in the file. */
  readonly #requests = new Map<string, DeployRequest>()
  /** Running instances that share a replicated volume and change their node. The volume can follow only when all have stopped. */
  readonly #leaving: InstanceView[] = []
  /** By the service's name in the file: what its dry run has said, and later what was done. */
  readonly #steps = new Map<string, PlanStep[]>()
  readonly #storage: Storage
  /** The network's replicated volumes. */
  #replicated: readonly string[] = []
  #hasUpdated = false
  /** Whether a service that mounts the directory volume has been updated. */
  #hasNewFiles = false
  /** Shared by all who wait. */
  #polled: Promise<InstanceView[]> | undefined

  constructor(session: Session, plan: Plan, options: RolloutOptions) {
    this.#session = session
    this.#plan = plan
    this.#options = options
    this.#scope = { project: plan.project, network: options.network }
    this.#storage = new Storage(session, plan, options.network)
  }

  /** Comes first, since a build publishes images under the project's name. @throws {AgentError} `taken` for another directory's project */
  async identify(): Promise<void> {
    const { project, services } = this.#plan
    const known = await this.#claim({ dryRun: true })
    this.#replicated = known.replicated
    bindLocalMounts(project, services, known)
    const own = services.flatMap(({ locals }) => locals).filter(({ ownVolume }) => known.volumes.includes(ownVolume))
    for (const [volume, source] of new Map(own.map((one) => [one.ownVolume, one.source])))
      this.#say(`Note: ${source} stays the volume ${volume}, so your edits there do not reach it.`)
  }

  /** Step 1. Services without an image yet are left out. `isShown` prints what would happen. */
  async place(isShown: boolean, signal: AbortSignal): Promise<void> {
    this.#before = await instancesOf(this.#session, this.#scope)
    for (const group of this.#plan.groups) {
      const members = this.#plan.services.filter(({ service, app }) => group.services.includes(service) && app.image)
      const where = { labels: group.labels, ...(group.node !== undefined && { nodes: [group.node] }) }
      if (!group.isSpread && group.node === undefined && members.length > 0)
        where.nodes = [await this.#chooseNode(group, members, signal)]
      const sharing = this.#sharing(members)
      const movesWith = sharing.map(({ name }) => name)
      for (const one of members) {
        this.#requests.set(one.service, { ...this.#requestOf(one), ...where, movesWith })
        const steps = await this.#try(one, {}, signal)
        const moves = (own: InstanceView) => steps.some(({ slot, action }) => slot === own.slot && action === 'move')
        this.#leaving.push(...sharing.filter((own) => own.name === one.name && moves(own)))
      }
    }
    if (isShown) await this.#show(signal)
  }

  async #show(signal: AbortSignal): Promise<void> {
    const { replicated, services } = this.#plan
    for (const { name } of replicated)
      if (!this.#replicated.includes(name)) this.#say(`Would make ${name} a replicated volume.`)
    const summaries = await this.#storage.compare(this.#placings, signal).catch((error: unknown) => {
      // It has yet to be taken over.
      if (this.#options.force && error instanceof AgentError && error.code === 'unavailable') return []
      throw error
    })
    for (const summary of summaries) this.#say(`Would update ${summary}.`)
    for (const one of services) {
      const isNew = !this.#before.some(({ name }) => name === one.name)
      if (this.#requests.has(one.service)) await this.#try(one, { isShown: true }, signal)
      else if (one.replicas !== 0)
        this.#say(
          `Would ${isNew ? 'create' : 'update'} ${one.name}${isNew ? ', once it is built' : ' if its build changes'}.`,
        )
    }
  }

  /** A dry run. Failover can be tried only once the service's volumes are replicated. */
  async #try(one: PlannedService, { isShown = false, fetches = false }, signal: AbortSignal): Promise<PlanStep[]> {
    const { failover, ...request } = this.#requests.get(one.service) ?? {}
    const isReady = (one.app.volumes ?? []).every(({ name }) => this.#replicated.includes(name))
    const session = { ...this.#session, isJson: this.#session.isJson || !isShown }
    const tried = { ...request, ...(failover && isReady && { failover }), dryRun: true, fetches }
    const { plan } = await deploy(session, tried, signal)
      .catch((error: unknown) => {
        if (!(tried.failover && error instanceof AgentError && error.code === 'failed')) throw error
        return this.#withoutFailover(error, () => deploy(session, { ...tried, failover: false }, signal))
      })
      .catch(about(one))
    this.#steps.set(one.service, plan)
    return plan
  }

  /** A project must stay changeable while one of the machines that its failover needs is off. `retry` tells whether that is all that is wrong. */
  async #withoutFailover<Result>(cause: AgentError, retry: () => Promise<Result>): Promise<Result> {
    const result = await retry()
    if (!this.#options.force)
      throw new AgentError(cause.code, cause.message, {
        cause,
        next: 'Try again when more machines can take part, or add --force to do without failover until a later `agent up`.',
      })
    this.#say(`Note: ${cause.message}. ${this.#plan.project} has no failover until a later \`agent up\`.`)
    this.#plan.failover = []
    for (const request of this.#requests.values()) delete request.failover
    return result
  }

  get #placings(): Placing[] {
    return this.#plan.services.map((service) => {
      const steps = this.#steps.get(service.service)?.filter(({ action }) => action !== 'remove') ?? []
      return { service, nodes: [...new Set(steps.map(({ peerId }) => peerId))] }
    })
  }

  /** Step 2. */
  async prepare(signal: AbortSignal): Promise<void> {
    const { services, groups, failover, replicated, project } = this.#plan
    const mounts = services.flatMap(({ app }) => app.volumes ?? [])
    const written = mounts.flatMap(({ name, subpath, readOnly }) =>
      name === directoryVolumeOf(project) && subpath && !readOnly ? subpath : [],
    )
    await this.#claim({ written: [...new Set(written)].slice(0, LIST_MAX) })
    if (this.#options.force) await this.#storage.takeOver(this.#placings, signal)
    await this.#storage.replicate(this.#placings, signal)
    this.#replicated = [...this.#replicated, ...replicated.map(({ name }) => name)]
    for (const group of groups) {
      const members = services
        .filter(({ service }) => group.services.includes(service) && failover.includes(service))
        .sort((a, b) => (b.app.volumes?.length ?? 0) - (a.app.volumes?.length ?? 0))
      const steps: PlanStep[] = []
      for (const one of members) steps.push(...(await this.#try(one, {}, signal)))
      const unit = group.isSpread ? undefined : unitOf(project, steps)
      for (const { service } of members) Object.assign(this.#requests.get(service) ?? {}, { unit })
    }
    for (const one of services)
      if (this.#leaving.some(({ name }) => name === one.name)) await this.#try(one, { fetches: true }, signal)
    await this.#storage.compare(this.#placings, signal)
    if (this.#storage.nodes.length > 0) await this.#claim({ sentTo: [] })
    await this.#storage.send(signal)
  }

  #claim(said: Partial<ProjectClaim>): Promise<ProjectView> {
    const { isNamed, force } = this.#options
    const adopt = isNamed ? 'always' : force ? 'offline' : undefined
    const { directory, services, disabled } = this.#plan
    const apps = [...services.map(({ name }) => name), ...disabled]
    return claimProject(this.#session, { ...this.#scope, directory, apps, adopt, ...said })
  }

  /** Apps of the project that the file no longer has. */
  get orphans(): string[] {
    const known = [...this.#plan.services.map(({ name }) => name), ...this.#plan.disabled]
    return [...new Set(this.#before.map(({ name }) => name))].filter((name) => !known.includes(name))
  }

  /** Steps 3 and 4. Resolves with the project's instances. */
  async start(signal: AbortSignal): Promise<InstanceView[]> {
    const scaledDown = this.#plan.services.flatMap(({ name, replicas }) => (replicas === 0 ? [name] : []))
    // First, since a renamed service needs the ports and the data of its old self.
    const unwanted = [...scaledDown, ...(this.#options.removesOrphans ? this.orphans : [])]
    await removeApps(
      this.#session,
      this.#before.filter(({ name }) => unwanted.includes(name)),
      signal,
    )

    try {
      for (const one of this.#leaving.toReversed()) {
        this.#say(`Stopping ${one.name} on ${one.node}: it shares a volume that moves.`)
        await this.#change(one, 'stop', signal)
      }
    } catch (error) {
      throw await this.#undone(error)
    }

    const failed = new AbortController()
    const running = AbortSignal.any([signal, failed.signal])
    const started = new Map<string, Promise<void>>()
    const tasks = this.#plan.services.flatMap((one) => {
      const starting = this.#startOne(one, started, running)
      started.set(one.service, starting)
      return starting.then(() =>
        this.#options.isDetached || this.#isOptional(one) ? undefined : this.#reached(one, 'healthy', running),
      )
    })
    await Promise.all(tasks.map((task) => task.catch((error: unknown) => failed.abort(error))))
    try {
      const instances = await instancesOf(this.#session, this.#scope)
      const isUpdated = (one: InstanceView) =>
        this.#before.some(({ name, app }) => name === one.name && app === one.earlier)
      const changed = [...new Set(instances.filter(isUpdated).map(({ name }) => name))]
      this.#hasUpdated = changed.length > 0
      this.#hasNewFiles = this.#plan.services.some(({ name, parts }) => parts.length > 0 && changed.includes(name))
      if (this.#hasUpdated) await this.#claim({ changed, sentTo: this.#hasNewFiles ? this.#storage.nodes : [] })
      running.throwIfAborted()
      // One may have failed while another was starting.
      const ours = instances.filter(
        ({ name, replaced }) =>
          !replaced && this.#plan.services.some((one) => one.name === name && !this.#isOptional(one)),
      )
      if (!this.#options.isDetached) for (const one of ours) await this.#expectWell(one)
      return instances
    } catch (error) {
      throw await this.#undone(error)
    }
  }

  /** Whether others depend on it, all with `required: false`. Its failure then fails nothing. */
  #isOptional({ service }: PlannedService): boolean {
    const needs = this.#plan.services.flatMap((one) => one.needs.filter((need) => need.service === service))
    return needs.length > 0 && needs.every(({ isOptional }) => isOptional)
  }

  #requestOf({ service, name, app, replicas, pull: policy }: PlannedService): DeployRequest {
    const { failover } = this.#plan
    const { pull: flag, recreate } = this.#options
    const pull = flag === undefined ? policy : flag === 'always' ? {} : undefined
    // A failover leaves the jobs that have ended behind.
    const isLeft =
      failover.length > 0 && this.#before.some((one) => one.name === name && !one.online && one.state === 'exited')
    const how = { ...(failover.includes(service) && { failover: true }), force: this.#options.force || isLeft }
    return {
      ...this.#scope,
      name,
      app,
      pull,
      recreate,
      ...how,
      ...(replicas === 'each' ? { everywhere: true } : { replicas }),
    }
  }

  /** The running instances of these services that share a replicated volume with another. */
  #sharing(members: readonly PlannedService[]): InstanceView[] {
    const running = this.#before.filter(
      ({ name, state, replaced, online }) =>
        online && !replaced && !DOWN.includes(state) && members.some((one) => one.name === name),
    )
    const usersOf = (volume: string) => members.filter(({ app }) => app.volumes?.some(({ name }) => name === volume))
    return running.filter(({ replicated }) => replicated.some(({ name }) => usersOf(name).length > 1))
  }

  #change({ id }: InstanceView, action: 'start' | 'stop', signal: AbortSignal): Promise<unknown> {
    return this.#session.client.post(instancePath(id, action), { network: this.#scope.network }, signal)
  }

  /** Starts the instances again that were stopped for a move, and have not moved. Resolves with the names of those that stay stopped. */
  async #putBack(): Promise<string[]> {
    if (this.#leaving.length === 0) return []
    const now = await instancesOf(this.#session, this.#scope).catch(() => this.#leaving)
    const stopped: string[] = []
    for (const one of this.#leaving.filter(({ id }) => now.some((other) => other.id === id && !other.replaced)))
      await this.#change(one, 'start', new AbortController().signal).catch(() => stopped.push(one.name))
    return stopped
  }

  /** Asks where an app would go that needs all that the group needs. A group that runs already stays. */
  async #chooseNode({ labels }: Group, members: readonly PlannedService[], signal: AbortSignal): Promise<string> {
    const nodeOf = ({ name }: PlannedService) =>
      this.#before.find((one) => one.name === name && one.online && !one.replaced)?.peerId
    // A service that a move has left behind, stopped, must not pull the others back.
    const sharing = this.#sharing(members)
    const weightOf = (one: PlannedService) =>
      nodeOf(one) === undefined
        ? 0
        : [...members.map(nodeOf), ...sharing.map(({ peerId }) => peerId)].filter((at) => at === nodeOf(one)).length
    const first = members.reduce((best, one) => (weightOf(one) > weightOf(best) ? one : best))
    const apps = members.map(({ app }) => app)
    const volumes = new Map(apps.flatMap((app) => app.volumes ?? []).map((one) => [one.name, one]))
    const memoryBytes = weightOf(first) > 0 ? 0 : apps.reduce((sum, app) => sum + (app.memoryBytes ?? 0), 0)
    // Only one machine has these. The first app's own network has no bearing on the choice.
    const addresses = apps
      .flatMap(({ publishes = [] }) => publishes.filter(({ address }) => address))
      .slice(0, ITEMS_MAX)
    const { hostNetwork, networkOf, noNetwork, ...portable } = first.app
    const app = {
      ...(addresses.length > 0 ? portable : first.app),
      volumes: [...volumes.values()].slice(0, ITEMS_MAX),
      ...(addresses.length > 0 && { publishes: addresses }),
      ...(memoryBytes > 0 && { memoryBytes }),
      ...(apps.some(({ gpu }) => gpu) && { gpu: true as const }),
    }
    const movesWith = sharing.map(({ name }) => name)
    const request = {
      ...this.#scope,
      name: first.name,
      app,
      labels,
      movesWith,
      replicas: 1,
      force: this.#options.force,
      dryRun: true,
    }
    // Later requests name one node, and so cannot tell that another may have the data.
    const onNote = (line: string) => weightOf(first) === 0 && this.#say(line)
    const { plan } = await deploy({ ...this.#session, isJson: true }, request, signal, onNote).catch(about(first))
    const [{ node, peerId, why, action }] = plan as [PlanStep]
    if (action === 'create') this.#say(`Chose ${node} for ${members.map(({ service }) => service).join(', ')}: ${why}.`)
    return peerId
  }

  async #startOne(one: PlannedService, started: ReadonlyMap<string, Promise<void>>, signal: AbortSignal) {
    const request = this.#requests.get(one.service)
    if (request === undefined) return
    for (const { service, condition, isOptional } of one.needs) {
      await started.get(service)
      const needed = this.#plan.services.find((other) => other.service === service)
      if (needed === undefined || condition === 'started') continue
      await this.#met(needed, condition, signal).catch((error: unknown) => {
        if (!isOptional || signal.aborted || !(error instanceof AgentError)) throw error
        this.#say(`Note: ${one.name} starts without ${needed.name}, which it does not require.`)
      })
    }
    // A replica must be healthy before the next is stopped. A new service gets more patience than the node has: see RESTARTS_MAX.
    const isServing = this.#before.some(({ name, state }) => name === one.name && SERVING.includes(state))
    const isReplaced = (service: string) => this.#steps.get(service)?.some(({ action }) => action !== 'keep')
    const recreate = one.needs.some(({ service, restart }) => restart && isReplaced(service))
    const wanted: DeployRequest = {
      ...request,
      until: isServing ? 'healthy' : 'started',
      ...(recreate && { recreate }),
    }
    this.#steps.set(one.service, (await deploy(this.#session, wanted, signal).catch(about(one))).plan)
  }

  /** As in Docker, a service that has ended is not healthy, even with status 0. */
  async #met(needed: PlannedService, condition: Condition, signal: AbortSignal): Promise<void> {
    await this.#reached(needed, condition, signal)
    if (
      condition === 'healthy' &&
      (await this.#poll()).some(({ name, state, replaced }) => name === needed.name && !replaced && state === 'exited')
    )
      throw new AgentError('failed', `${needed.name} has ended, but another service waits for it to be healthy`, {
        next: 'To wait for its end, write `condition: service_completed_successfully`.',
      })
  }

  async #reached({ name, replicas }: PlannedService, condition: Condition, signal: AbortSignal): Promise<void> {
    while (replicas !== 0) {
      const instances = (await this.#poll()).filter((one) => one.name === name && !one.replaced)
      signal.throwIfAborted()
      if (instances.length === 0) throw new AgentError('failed', `${name} was removed while it was starting`)
      for (const one of instances) await this.#expectWell(one)
      if (instances.every(({ state }) => state === 'exited' || (condition === 'healthy' && SERVING.includes(state))))
        return
    }
  }

  #poll(): Promise<InstanceView[]> {
    this.#polled ??= delay(POLL_MS).then(() => {
      this.#polled = undefined
      return instancesOf(this.#session, this.#scope)
    })
    return this.#polled
  }

  /** @throws {AgentError} if waiting for the instance is pointless */
  async #expectWell(instance: InstanceView): Promise<void> {
    const { name, slot, node, online, state, exitCode, why } = instance
    if (!online) throw new AgentError('failed', `${name} is on ${node}, which went offline`)
    const before = this.#before.find((one) => one.id === instance.id)
    const restarts = instance.restarts - (before?.restarts ?? 0)
    let what: string
    if (state === 'exited' && exitCode !== 0) what = exitCode === null ? 'exited' : `exited with status ${exitCode}`
    else if (state === 'restarting' && restarts >= RESTARTS_MAX) what = `crashed ${count(restarts, 'time')}`
    else if (state === 'unhealthy') what = 'did not become healthy'
    else if (state === 'failed' || state === 'stopped') what = state === 'failed' ? 'failed' : 'was stopped'
    else return
    const output = await this.#lastOutput(`${name}.${slot}`).catch(() => '')
    const said = output === '' ? '' : `. Its last output:\n${output}`
    throw new AgentError('failed', `${node}: ${name} ${what}${why ? `: ${why}` : ''}${said}`)
  }

  async #lastOutput(ref: string): Promise<string> {
    const query = { network: this.#scope.network, tail: LINES_SHOWN, latest: 'true' }
    const lines = this.#session.client.lines<LogLine>(
      instancePath(ref, 'logs'),
      query,
      AbortSignal.timeout(LOGS_MS_MAX),
    )
    let last = Buffer.alloc(0)
    for await (const line of lines)
      if ('data' in line) last = Buffer.concat([last, Buffer.from(line.data, 'base64')]).subarray(-SHOWN_BYTES_MAX)
    return last
      .toString()
      .trimEnd()
      .replace(/^(?=.)/gm, '  ')
  }

  /** Removes a new project. Returns the error, with what is left added to it. */
  async #undone(error: unknown): Promise<unknown> {
    let left = this.#hasUpdated
      ? `Services that were updated stay updated; \`agent rollback ${this.#plan.project}\` puts them back.`
      : ''
    // The previous version cannot start with the file that has made the new one fail.
    if (this.#before.length > 0 && !this.#hasNewFiles) left = `${await this.#storage.undo()} ${left}`.trim()
    const stopped = await this.#putBack()
    if (stopped.length > 0)
      left += ` Still stopped for the move: ${stopped.join(', ')}. Repeat this command, or move back with \`agent up --node ${this.#leaving[0]?.node}\`.`
    if (this.#before.length === 0) {
      try {
        await removeApps(this.#session, await instancesOf(this.#session, this.#scope), new AbortController().signal)
        left = `Nothing of ${this.#plan.project} is running.`
        if (error instanceof AgentError && error.next === undefined)
          left += ' `agent up -d` does not wait, and leaves failed services for `agent logs`.'
      } catch (cause) {
        left = `Its other services could not be removed (${reasonOf(cause)}); try \`agent down\`.`
      }
    }
    if (error instanceof Interrupted) return new Interrupted(left)
    if (!(error instanceof AgentError)) return error
    return new AgentError(error.code, error.message, { cause: error, next: `${error.next ?? ''} ${left}`.trim() })
  }

  #say(text: string): void {
    if (!this.#session.isJson) this.#session.terminal.note(printable(text))
  }
}

/** Makes sure that an error names the service. */
function about({ name }: PlannedService): (error: unknown) => never {
  return (error) => {
    if (!(error instanceof AgentError) || error.message.includes(name) || error.code === 'not-running') throw error
    throw new AgentError(error.code, `${name}: ${error.message}`, {
      cause: error,
      ...(error.next && { next: error.next }),
    })
  }
}
