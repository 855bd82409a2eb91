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
import { directoryVolumeOf } from '../../../../protocols/run/directory-volume.ts'
import { LIST_MAX } from '../../../../protocols/run/project.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { printable } from '../../../base/printable.ts'
import type { Session } from '../../../tools/cli/command-line.ts'
import { Interrupted } from '../../../tools/cli/interruption.ts'
import { instancePath } from '../commands/ps.ts'
import { deploy } from '../commands/run.ts'
import { unitOf } from '../failover/units.ts'
import type { ProjectClaim, ProjectView } from '../projects/schemas.ts'
import type { DeployRequest, InstanceView, PlanStep } from '../schemas.ts'
import { claimProject } from './identity.ts'
import { bindLocalMounts } from './local-mounts.ts'
import { chooseNode, sharingVolumes } from './node-choice.ts'
import type { Plan, PlannedService } from './plan.ts'
import { Readiness, SERVING } from './readiness.ts'
import { instancesOf, removeApps, type Scope } from './removal.ts'
import { namingService } from './service-error.ts'
import { type Placing, Storage } from './storage.ts'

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
    const situation = {
      session: this.#session,
      scope: this.#scope,
      before: this.#before,
      force: this.#options.force,
      say: (text: string) => this.#say(text),
    }
    for (const group of this.#plan.groups) {
      const members = this.#plan.services.filter(({ service, app }) => group.services.includes(service) && app.image)
      const where = { labels: group.labels, ...(group.node !== undefined && { nodes: [group.node] }) }
      if (!group.isSpread && group.node === undefined && members.length > 0)
        where.nodes = [await chooseNode(situation, group, members, signal)]
      const sharing = sharingVolumes(this.#before, members)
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
      .catch(namingService(one))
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

    const readiness = new Readiness(this.#session, this.#scope, this.#before)
    const failed = new AbortController()
    const running = AbortSignal.any([signal, failed.signal])
    const started = new Map<string, Promise<void>>()
    const tasks = this.#plan.services.flatMap((one) => {
      const starting = this.#startOne(one, started, readiness, running)
      started.set(one.service, starting)
      return starting.then(() =>
        this.#options.isDetached || this.#isOptional(one) ? undefined : readiness.reached(one, 'healthy', running),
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
      if (!this.#options.isDetached) for (const one of ours) await readiness.expectWell(one)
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

  async #startOne(
    one: PlannedService,
    started: ReadonlyMap<string, Promise<void>>,
    readiness: Readiness,
    signal: AbortSignal,
  ) {
    const request = this.#requests.get(one.service)
    if (request === undefined) return
    for (const { service, condition, isOptional } of one.needs) {
      await started.get(service)
      const needed = this.#plan.services.find((other) => other.service === service)
      if (needed === undefined || condition === 'started') continue
      await readiness.met(needed, condition, signal).catch((error: unknown) => {
        if (!isOptional || signal.aborted || !(error instanceof AgentError)) throw error
        this.#say(`Note: ${one.name} starts without ${needed.name}, which it does not require.`)
      })
    }
    // A replica must be healthy before the next is stopped. A new service gets more patience than the node has: see readiness.ts.
    const isServing = this.#before.some(({ name, state }) => name === one.name && SERVING.includes(state))
    const isReplaced = (service: string) => this.#steps.get(service)?.some(({ action }) => action !== 'keep')
    const recreate = one.needs.some(({ service, restart }) => restart && isReplaced(service))
    const wanted: DeployRequest = {
      ...request,
      until: isServing ? 'healthy' : 'started',
      ...(recreate && { recreate }),
    }
    this.#steps.set(one.service, (await deploy(this.#session, wanted, signal).catch(namingService(one))).plan)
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
