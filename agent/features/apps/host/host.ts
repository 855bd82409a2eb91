/**
 * The instances that this node runs for one network. Changes to one instance happen one at a time, and each either succeeds or is undone.
 *
 * The database says what should run, and a container that it does not name is removed. So after a crash in the middle of a change, the state
 * before the change comes back.
 */
import { createHash, randomBytes } from 'node:crypto'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { type App, decodeApp } from '../../../../protocols/run/app.ts'
import type { RequestOf, Room } from '../../../../protocols/run/exchange.ts'
import {
  INSTANCE_KIND,
  INSTANCES_PER_NODE_MAX,
  type InstanceBody,
  instanceId,
  type Slot,
  slotName,
  WHY_LENGTH_MAX,
} from '../../../../protocols/run/instance.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { largestGroup } from '../../../base/largest-group.ts'
import { every } from '../../../base/loop.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../engine/networks/closed-network.ts'
import type { Warning } from '../../../tools/api/schemas.ts'
import { isSameTag } from '../images.ts'
import { removeContainer } from '../podman/containers.ts'
import { adoptionHint } from '../wants.ts'
import { Announcer, INSTANCE_LEASE_MS } from './announcer.ts'
import type { Assignment, Assignments } from './assignments.ts'
import { comingWarning } from './coming.ts'
import { OWNER_LABEL } from './container-spec.ts'
import { Handover } from './handover.ts'
import { Instance, type InstanceDeps } from './instance.ts'
import { abandonedWarning, lockedWarning, probeContainer } from './locked.ts'
import { PlainVolumes } from './plain-volumes.ts'
import { verbsFor } from './rights.ts'
import { type RoomDeps, roomFor } from './room.ts'
import { isServing } from './supervisor.ts'
import type { Work } from './supply.ts'
import { Sweeper } from './sweeper.ts'
import { Unfinished } from './unfinished.ts'
import { forgottenWarnings, lapseWarnings } from './warnings.ts'
import { watchContainers } from './watcher.ts'

/** How often Podman's containers are compared with the instances, in case an event was lost. */
const SWEEP_MS = 30_000

export type HostDeps = RoomDeps & {
  network: Pick<ClosedNetwork, 'id' | 'name' | 'self' | 'nameOf' | 'membership' | 'records' | 'renew' | 'log'>
  /** See `ownerOf`. */
  owner: string
  assignments: Assignments
}

export class Host implements AsyncDisposable {
  readonly plainVolumes: PlainVolumes
  readonly #deps: HostDeps
  readonly #instanceDeps: InstanceDeps
  readonly #stack = new DisposableStack()
  readonly #stopping = new AbortController()
  /** Aborted from the beginning of a drain to its end. */
  #draining = new AbortController()
  /** The instances that the drain has stopped, or has tried to. */
  readonly #paused = new Set<Instance>()
  readonly #announcer: Announcer
  /** By `slotName`. */
  readonly #instances = new Map<string, Instance>()
  /** Instances that are being deployed, and have no row yet, with the time at which that began. */
  readonly #coming = new Map<Instance, number>()
  /** Instances that have been replaced, and are finishing their requests. */
  readonly #leaving = new Set<Instance>()
  /** The last change in line for each instance. */
  readonly #changes = new Map<string, Promise<unknown>>()
  #watching: AbortController | undefined
  readonly #sweeper: Sweeper
  readonly #swept = Promise.withResolvers<void>()
  readonly #unfinished: Unfinished

  constructor(deps: HostDeps) {
    const { network, podman, owner, supplies, assignments, grants } = deps
    this.#deps = deps
    const usersOf = (volume: string) =>
      this.listWithComing()
        .filter((one) => one.volumes.includes(volume))
        .map((one) => ({ name: one.assignment.name, id: this.#idOf(one) }))
    this.plainVolumes = new PlainVolumes({ ...deps, usersOf })
    this.#unfinished = new Unfinished(assignments, network.id)
    this.#instanceDeps = {
      podman,
      owner,
      supplies,
      grants,
      unfinished: this.#unfinished,
      store: (instance) => {
        try {
          if (this.#isCurrent(instance)) assignments.put(network.id, instance.assignment)
        } catch (error) {
          network.log.warn(
            { instance: slotName(instance.assignment), reason: reasonOf(error) },
            'instance.store_failed',
          )
        }
      },
      onChange: (instance) =>
        this.#isCurrent(instance) ? this.#changed(instance.assignment) : void this.#route(instance),
    }
    this.#sweeper = new Sweeper({
      ...deps,
      unfinished: this.#unfinished,
      instances: () => this.listWithComing(),
      stop: (one) => void this.#inTurn(one.assignment, async () => one.supervisor ?? one.stop()).catch(() => undefined),
      onFault: () => this.#instances.keys().forEach((name) => void this.#announcer.changed(name)),
      stopping: this.#stopping.signal,
    })
    this.#announcer = this.#stack.use(new Announcer(network.records, (name) => this.#bodyOf(name), network.log))
    this.#stack.use(network.renew(INSTANCE_KIND, INSTANCE_LEASE_MS))
    for (const one of assignments.list(network.id))
      this.#instances.set(slotName(one), new Instance(one, this.#instanceDeps))
    for (const name of network.records.ownNames(INSTANCE_KIND))
      if (!this.#instances.has(name)) this.#announcer.changed(name)
  }

  /** Brings the instances back. Call once the agent serves images. */
  open(): void {
    const isDue = () => this.#sweeper.isUntidy || this.listWithComing().length > 0
    this.#stack.use(every(SWEEP_MS, () => isDue() && this.#sweeper.sweep()))
    this.#watch()
    this.#sweeper.sweep()
    this.#swept.resolve(this.#sweeper.done)
    for (const instance of this.list()) {
      void this.#inTurn(instance.assignment, async () => {
        // The sweep comes before a start: after a crash, a half-deployed container may hold the volumes and ports. One locked container blocks the sweep.
        const probe = probeContainer(this.#deps.podman, instance.assignment.container, this.#stopping.signal)
        if ((await Promise.race([this.swept, probe])) === 'other') await this.swept
        if (instance.assignment.ended === undefined) instance.supervise({ mustStart: false })
        else this.#changed(instance.assignment)
      }).catch(() => undefined)
    }
  }

  /** Resolves after the first attempt to remove the containers that a crash has left. */
  get swept(): Promise<void> {
    return this.#swept.promise
  }

  /** Leaves the containers running. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await Promise.allSettled([...this.#changes.values(), this.#sweeper.done])
    await Promise.all(this.list().map((one) => one[Symbol.asyncDispose]()))
    this.#stack.dispose()
  }

  /** Refuses to start anything until `endDrain`. Resolves once the deployments that were under way have been undone. */
  async beginDrain(): Promise<void> {
    const next = 'It is going down. If not, run `agent drain --end` there.'
    this.#draining.abort(new AgentError('failed', 'that machine is drained', { next }))
    await Promise.all(this.#changes.values())
  }

  /** Stops an instance until `endDrain`, or until the agent's next start. */
  pause(slot: Slot): Promise<void> {
    return this.#inTurn(slot, async () => {
      const instance = this.find(slot)
      if (instance === undefined || instance.assignment.ended !== undefined || instance.pausedMs !== undefined) return
      this.#paused.add(instance)
      try {
        await this.#halt(instance)
        instance.pausedMs = Date.now()
      } finally {
        instance.isDraining = false
        this.#changed(slot)
      }
    })
  }

  /** Stops the instances, the last one first, and starts those that were running again once `change` has ended. */
  whileStopped(instances: readonly Instance[], change: () => Promise<void>): Promise<void> {
    const last = instances.at(-1)
    if (last === undefined) return change()
    return this.#inTurn(last.assignment, async () => {
      const wasUp = last.supervisor !== undefined && last.assignment.ended === undefined
      try {
        if (wasUp) await this.#halt(last)
        await this.whileStopped(instances.slice(0, -1), change)
      } finally {
        last.isDraining = false
        if (wasUp) last.supervise({ mustStart: true })
        this.#changed(last.assignment)
      }
    })
  }

  endDrain(): void {
    if (this.#draining.signal.aborted) this.#draining = new AbortController()
    for (const instance of this.#paused)
      void this.#inTurn(instance.assignment, async () => {
        if (!this.#isCurrent(instance) || instance.assignment.ended !== undefined) return
        if (instance.supervisor === undefined) instance.supervise({ mustStart: true })
      }).catch(() => undefined)
    this.#paused.clear()
  }

  list(): Instance[] {
    return [...this.#instances.values()]
  }

  /** Includes the instances that are being deployed, and those that are being replaced. */
  listWithComing(): Instance[] {
    return [...this.#leaving, ...this.list(), ...this.#coming.keys()]
  }

  find(slot: Slot): Instance | undefined {
    return this.#instances.get(slotName(slot))
  }

  /** @throws {AgentError} `not-found` */
  get(slot: Slot): Instance {
    const instance = this.find(slot)
    if (instance !== undefined) return instance
    throw new AgentError('not-found', `${slot.name} is no longer there`, { next: '`agent ps` lists what runs.' })
  }

  warnings(): Warning[] {
    const { name: network } = this.#deps.network
    const ailing = this.list().flatMap((one) => lapseWarnings(this.#deps, one, this.#idOf(one)))
    for (const one of this.list().filter((one) => this.#sweeper.locked.has(one)))
      ailing.push(lockedWarning(this.#deps.podman, `${one.assignment.name} in ${network}`, this.#idOf(one)))
    for (const [one, since] of this.#coming) {
      const warning = comingWarning(this.#deps, one, since, this.#sweeper.locked.has(one))
      if (warning !== undefined) ailing.push(warning)
    }
    ailing.push(...forgottenWarnings(this.#deps, this.#sweeper.forgotten))
    for (const name of this.#unfinished.abandoned)
      ailing.push(abandonedWarning(this.#deps.podman, `${name} in ${network}`))
    if (this.#sweeper.fault === undefined || this.#instances.size === 0) return ailing
    const message = `the instances of ${network} are not supervised: ${this.#sweeper.fault}`
    return [{ code: 'podman.unreachable', message, next: '`agent doctor` shows what to do.' }, ...ailing]
  }

  /** For advice, since its name may also mean replicas that others have deployed. */
  #idOf({ body }: Instance): string {
    return instanceId(this.#deps.network.membership.self.key, body)
  }

  /** How much room this node has for an app. @throws {AgentError} if it would refuse the app */
  async fit(name: string, app: App, work: Work): Promise<Room> {
    try {
      for (const verb of verbsFor(name, app)) work.asker.expect(verb)
      this.#draining.signal.throwIfAborted()
      return await roomFor(this.#deps, this, name, app, work)
    } catch (error) {
      throw this.#withComing(error)
    }
  }

  /** Deployments hold room before `agent ps` lists them, so an error about room names who has the most. */
  #withComing(error: unknown): unknown {
    const [first] = largestGroup(Map.groupBy(this.#coming.keys(), ({ assignment }) => assignment.askedBy))
    if (first === undefined || !(error instanceof AgentError && ['limit', 'taken'].includes(error.code))) return error
    const { name, askedBy } = first.assignment
    const note = `${this.#deps.network.nameOf(askedBy)} is still deploying ${name} there, which counts too.`
    return new AgentError(error.code, error.message, { cause: error, next: `${error.next ?? ''} ${note}`.trim() })
  }

  /** Creates or replaces an instance. One that runs this app already stays if it may pass to the new asker, but a job that has ended runs again. */
  run(request: RequestOf<'run'>, work: Work): Promise<InstanceBody> {
    return this.#onRequest(request, work, async () => {
      const old = this.#instances.get(slotName(request))
      const isSame = old?.cid === manifestCid(request.app).toString()
      const askedBy = peerIdOf(work.asker.member.key)
      const authors = this.#deps.grants.membersAmong(request)
      if (
        isSame &&
        request.renew === undefined &&
        !['exited', 'failed'].includes(old.status.state) &&
        this.#deps.grants.mayPassTo(askedBy, old.asked())
      ) {
        for (const verb of this.#deps.grants.verbsFor(old.asked(), askedBy)) work.asker.expect(verb)
        const { askedBy: was, placedBy = was, authors: had = [], epoch } = old.assignment
        if (was !== askedBy || placedBy !== askedBy || String(had) !== String(authors) || epoch !== request.epoch) {
          this.#store(old, { askedBy, authors, placedBy: undefined, epoch: request.epoch })
          this.announce(request)
        }
        return await this.#resume(old, request.until, work)
      }
      const { name, slot, epoch, app: manifest, project, unnamed, until } = request
      const isSameVersion = isSame && request.renew !== 'image'
      const { earlier, earlierBy, earlierAuthors, earlierVerbs, earlierImageId } = isSameVersion
        ? old.assignment
        : asEarlier(old?.assignment)
      const before = { earlier, earlierBy, earlierAuthors, earlierVerbs, earlierImageId }
      const keepsImage = old && request.renew !== 'image' && isSameTag(old.app.image, decodeApp(manifest).image)
      const { imageId, pulledMs, imageVerbs }: Partial<Assignment> =
        keepsImage && old.assignment.imageId ? old.assignment : {}
      const wanted = {
        name,
        slot,
        epoch,
        manifest,
        askedBy,
        authors,
        ...before,
        project,
        unnamed,
        imageId,
        pulledMs,
        imageVerbs,
      }
      return await this.#replace(old, wanted, until, work, request.authors)
    })
  }

  /**
   * Takes over an instance that `fit` accepted earlier, and keeps trying to start it. If its asker could not deploy it now, it stays stopped, where
   * people can see it and decide. `onFree` runs just before the slot is filled.
   */
  adopt(wanted: Omit<Assignment, 'container' | 'health' | 'ended'>, onFree: () => void): Promise<void> {
    return this.#inTurn(wanted, async () => {
      const { assignments, network, grants } = this.#deps
      if (this.find(wanted) !== undefined) throw new AgentError('taken', `${wanted.name} is there already`)
      this.#draining.signal.throwIfAborted()
      const fresh = { ...this.#fresh(wanted), imageVerbs: [], isTakeover: true as const }
      const instance = new Instance({ ...wanted, ...fresh }, this.#instanceDeps)
      const why = grants.lapseOf(instance.asked())
      if (why !== undefined) instance.assignment.ended = { state: 'stopped', since: Date.now(), restarts: 0, why }
      onFree()
      assignments.put(network.id, instance.assignment)
      this.#instances.set(slotName(wanted), instance)
      if (why === undefined) instance.supervise({ mustStart: true })
      this.#changed(wanted)
    })
  }

  /** Starts an instance again if it runs, and `isDue` when its turn has come. */
  restart(instance: Instance, isDue: () => Promise<boolean>): void {
    const isRunning = () => this.#isCurrent(instance) && instance.supervisor !== undefined && !instance.assignment.ended
    void this.#inTurn(instance.assignment, async () => {
      if (!isRunning() || !(await isDue())) return
      await this.#halt(instance).finally(() => {
        instance.isDraining = false
        instance.supervise({ mustStart: true })
      })
    }).catch(() => undefined)
  }

  /** Changes what is stored about an instance. */
  note(instance: Instance, change: Pick<Assignment, 'imageId' | 'pulledMs'>): void {
    if (this.#isCurrent(instance)) this.#store(instance, change)
  }

  /** Call when a supply describes an instance differently. */
  announce(slot: Slot): void {
    this.#announcer.changed(slotName(slot))
  }

  /** Swaps the app with the one before it. Each keeps its asker. */
  rollback(slot: Slot, work: Work): Promise<InstanceBody> {
    return this.#onRequest(slot, work, async () => {
      const old = this.get(slot)
      const { earlier, askedBy, placedBy = askedBy, earlierBy = askedBy, earlierAuthors, earlierVerbs } = old.assignment
      if (earlier === undefined) throw new AgentError('not-found', `${slot.name} has no earlier version there`)
      this.#expectAsker(old, manifestCid(earlier).toString())
      const swapped = { manifest: earlier, askedBy: earlierBy, authors: earlierAuthors, imageVerbs: earlierVerbs }
      for (const verb of earlierVerbs ?? []) work.asker.expect(verb)
      return await this.#replace(
        old,
        {
          ...old.assignment,
          ...swapped,
          placedBy,
          imageId: old.assignment.earlierImageId,
          ...asEarlier(old.assignment),
        },
        'healthy',
        work,
      )
    })
  }

  start(slot: Slot, work: Work): Promise<InstanceBody> {
    return this.#onRequest(slot, work, () => this.#resume(this.get(slot), 'healthy', work))
  }

  /** Stops an instance until it is started by hand. */
  stop(slot: Slot, work: Work): Promise<InstanceBody> {
    return this.#onRequest(slot, work, async () => {
      const instance = this.get(slot)
      await this.#deps.podman.ping()
      await this.#keepStopped(instance)
      return instance.body
    })
  }

  /** Succeeds for an instance that is gone. Volumes that another container uses are kept. `work` is absent if no member has asked. */
  remove(slot: Slot, { withVolumes }: { withVolumes: boolean }, work?: Work): Promise<void> {
    return this.#onRequest(slot, work, async () => {
      const { podman, assignments, network, volumes } = this.#deps
      const instance = this.#instances.get(slotName(slot))
      if (instance === undefined) return
      // Not `engine()`, which hangs while any container is locked.
      await podman.ping()
      await this.#halt(instance)
      await instance.logRead()
      // This frees disk space, which the database may need.
      await removeContainer(podman, instance.assignment.container)
      assignments.delete(network.id, slot)
      this.#instances.delete(slotName(slot))
      this.#changed(slot)
      const plain = instance.volumes.filter((name) => !instance.replicated.has(name))
      const isUsed = (name: string) => this.listWithComing().some((one) => one.volumes.includes(name))
      const sweep = () => {
        this.#sweeper.sweep()
        return this.#sweeper.done
      }
      if (withVolumes) await volumes.removeUnused(plain, isUsed, sweep)
      this.#sweeper.sweep()
    })
  }

  async #replace(
    old: Instance | undefined,
    wanted: Omit<Assignment, 'container' | 'health' | 'ended'>,
    until: 'started' | 'healthy',
    work: Work,
    authors: readonly string[] = [],
  ): Promise<InstanceBody> {
    const { assignments, network, services } = this.#deps
    const signal = AbortSignal.any([work.signal, this.#stopping.signal, this.#draining.signal])
    const app = decodeApp(wanted.manifest)
    await this.fit(wanted.name, app, work)
    // Again, since other instances may have come meanwhile.
    services.check(
      wanted.name,
      app,
      this.listWithComing().filter((one) => one !== old),
    )
    if (old === undefined && this.#instances.size + this.#coming.size >= INSTANCES_PER_NODE_MAX)
      throw new AgentError('limit', `a machine runs at most ${INSTANCES_PER_NODE_MAX} instances in a network`, {
        next: 'Remove some with `agent rm`, or choose another machine with --node.',
      })
    const imageVolumes = old?.assignment.imageVolumes ?? []
    const { imageVerbs = [] } = wanted
    const next = new Instance({ ...wanted, ...this.#fresh(wanted), imageVolumes, imageVerbs }, this.#instanceDeps)
    const undo = new AsyncDisposableStack()
    let mustResume = false
    let handover: Handover | undefined
    this.#coming.set(next, Date.now())
    try {
      this.#watch()
      work.insist(this.#stillAllowed(next))
      await next.create({ step: work.step, undo }, signal, authors)
      signal.throwIfAborted()
      this.#unfinished.begin(next.deployment)
      if (old !== undefined && until === 'healthy') handover = await Handover.plan(this.#deps, old, next, this.list())
      next.isWaiting = handover !== undefined
      if (old !== undefined && handover === undefined) {
        work.step('stopping the previous version')
        mustResume = old.assignment.ended === undefined
        await this.#halt(old)
      }
      signal.throwIfAborted()
      work.admit()
      work.step(handover ? 'starting beside the previous version' : 'starting')
      undo.use(next)
      next.supervise({ mustStart: true })
      await next.comeUp(until, work.step, signal)
      if (handover !== undefined) {
        await handover.ready(work.step, signal)
        // It may have crashed meanwhile.
        await next.comeUp(until, work.step, signal)
      }
      assignments.put(network.id, next.assignment)
      this.#instances.set(slotName(wanted), next)
      this.#coming.delete(next)
      if (old !== undefined && handover !== undefined) await this.#handOver(handover, old, next, work)
      return next.body
    } catch (error) {
      // What cannot be undone now, the sweep removes.
      await undo.disposeAsync().catch(() => undefined)
      if (old !== undefined) old.isDraining = false
      if (mustResume) old?.supervise({ mustStart: old.app.restart !== undefined })
      if (!((mustResume || handover) && error instanceof AgentError)) throw error
      const advice = `The previous version ${mustResume ? 'was put back' : 'still runs'}. ${error.next ?? ''}`.trim()
      throw new AgentError(error.code, error.message, { cause: error, next: advice })
    } finally {
      this.#coming.delete(next)
      this.#changed(wanted)
      if (old !== undefined || !this.#isCurrent(next)) this.#sweeper.sweep()
    }
  }

  /** Never rejects: the update has succeeded, and the sweep removes the old container in any case. */
  async #handOver(handover: Handover, old: Instance, next: Instance, { step }: Work): Promise<void> {
    this.#leaving.add(old)
    ;[old.isDraining, next.isWaiting] = [true, false]
    this.#changed(next.assignment)
    step('stopping the previous version')
    await Promise.all([old[Symbol.asyncDispose](), this.#route(next), this.#route(old)])
    await handover.drained(AbortSignal.any([this.#stopping.signal, this.#draining.signal]))
    await old.stop().catch(() => undefined)
    this.#leaving.delete(old)
  }

  /** Resolves once new connections follow the instance's standing. */
  async #route({ supplied }: Instance): Promise<void> {
    if (!this.#stopping.signal.aborted)
      await Promise.all(this.#deps.supplies.map(async (one) => await one.changed?.(supplied)))
  }

  /** A check that covers what the pull will show the app to need. A publisher from another network may lack grants from the start. */
  #stillAllowed(next: Instance): () => void {
    const { grants } = this.#deps
    const authors = grants.lapseOf(next.asked()) === undefined ? next.assignment.authors : []
    return () => {
      const lapse = grants.lapseOf({ ...next.asked(), authors })
      if (lapse !== undefined) throw new AgentError('not-allowed', `${next.assignment.name} cannot start: ${lapse}`)
    }
  }

  #fresh(slot: Slot): Pick<Assignment, 'container' | 'health' | 'ended' | 'replicated' | 'isTakeover'> {
    const container = `${this.#deps.owner}-${slotName(slot)}-${randomBytes(3).toString('hex')}`
    return { container, health: undefined, ended: undefined, replicated: [], isTakeover: undefined }
  }

  async #resume(instance: Instance, until: 'started' | 'healthy', work: Work): Promise<InstanceBody> {
    await this.#deps.podman.engine()
    const signal = AbortSignal.any([work.signal, this.#stopping.signal, this.#draining.signal])
    signal.throwIfAborted()
    const wasDown = instance.supervisor === undefined || ['exited', 'failed'].includes(instance.status.state)
    if (wasDown) this.#expectAsker(instance, instance.cid)
    try {
      if (wasDown) {
        await instance[Symbol.asyncDispose]()
        this.#store(instance, { ended: undefined })
        instance.isDraining = false
        for (const supply of this.#deps.supplies) await supply.claim?.(instance.supplied, { ...work, signal })
        instance.supervise({ mustStart: true })
      }
      await instance.comeUp(until, work.step, signal)
      return instance.body
    } catch (error) {
      if (wasDown) await this.#keepStopped(instance).catch(() => undefined)
      throw error
    }
  }

  /** Whoever starts an app may not know who wrote it. @throws {AgentError} `not-allowed` unless its asker could still deploy it */
  #expectAsker(instance: Instance, cid: string): void {
    const asked = instance.asked(cid)
    const lapse = this.#deps.grants.lapseOf(asked)
    if (lapse === undefined) return
    const what = `${cid === instance.cid ? '' : 'the earlier version of '}${asked.name}`
    const next = adoptionHint(asked.name, asked.app, cid, instance.body.failover !== undefined)
    throw new AgentError('not-allowed', `${what} cannot start: ${lapse}`, { next })
  }

  async #keepStopped(instance: Instance): Promise<void> {
    this.#store(instance, { ended: instance.assignment.ended ?? { state: 'stopped', since: Date.now(), restarts: 0 } })
    try {
      await this.#halt(instance)
    } finally {
      instance.isDraining = false
      this.#changed(instance.assignment)
    }
  }

  /** Takes an instance out of service, lets its requests finish, and stops it. */
  async #halt(instance: Instance): Promise<void> {
    instance.isDraining = true
    this.#deps.services.update(this.list())
    void this.#route(instance)
    await this.#deps.services.drained(instance)
    await instance.stop()
  }

  #store({ assignment }: Instance, change: Partial<Assignment>): void {
    this.#deps.assignments.put(this.#deps.network.id, { ...assignment, ...change })
    Object.assign(assignment, change)
  }

  #isCurrent(instance: Instance): boolean {
    return this.#instances.get(slotName(instance.assignment)) === instance
  }

  #changed(slot: Slot): void {
    if (this.#stopping.signal.aborted) return
    const { services, network } = this.#deps
    const instance = this.find(slot)
    const { state = 'removed', why } = instance?.status ?? {}
    network.log.info({ instance: slotName(slot), state, ...(why && { why }) }, 'instance.state_changed')
    this.#announcer.changed(slotName(slot))
    services.update(this.list())
    if (instance !== undefined) void this.#route(instance)
    this.#watch()
  }

  /** A takeover can fill the slot after the guard has admitted the request. */
  #onRequest<T>(slot: Slot, work: Work | undefined, change: () => Promise<T>): Promise<T> {
    return this.#inTurn(slot, () => {
      work?.admit()
      return change()
    })
  }

  #inTurn<T>(slot: Slot, change: () => Promise<T>): Promise<T> {
    const key = slotName(slot)
    const result = (this.#changes.get(key) ?? Promise.resolve()).then(() => {
      this.#stopping.signal.throwIfAborted()
      return change()
    })
    const over: Promise<unknown> = result
      .catch(() => undefined)
      .then(() => this.#changes.get(key) === over && this.#changes.delete(key))
    this.#changes.set(key, over)
    return result
  }

  /** Listens to Podman only while there are instances, so that its service can end on an idle machine. */
  #watch(): void {
    if (this.#instances.size + this.#coming.size === 0) {
      this.#watching?.abort()
      this.#watching = undefined
    } else if (this.#watching === undefined) {
      this.#watching = new AbortController()
      const listeners = {
        onEnded: (name: string) => this.#named(name)?.supervisor?.ended(),
        onGap: () => this.#sweeper.sweep(),
      }
      const signal = AbortSignal.any([this.#watching.signal, this.#stopping.signal])
      void watchContainers(this.#deps.podman, `${OWNER_LABEL}=${this.#deps.owner}`, listeners, signal)
    }
  }

  #named(container: string): Instance | undefined {
    return this.listWithComing().find(({ assignment }) => assignment.container === container)
  }

  #bodyOf(name: string): InstanceBody | undefined {
    const body = this.#instances.get(name)?.body
    if (body === undefined || this.#sweeper.fault === undefined || !isServing(body)) return body
    return { ...body, why: `it may have stopped: ${this.#sweeper.fault}`.slice(0, WHY_LENGTH_MAX) }
  }
}

/** Begins the names of all that a node creates in Podman for a network, so that networks and agents that share an engine stay apart. */
export function ownerOf(peerId: string, network: string): string {
  return `un${createHash('sha256').update(`${peerId} ${network}`).digest('hex').slice(0, 20)}`
}

/** What an assignment leaves to the next one, for a rollback. */
function asEarlier({ manifest, askedBy, authors, imageVerbs, imageId }: Partial<Assignment> = {}) {
  return {
    earlier: manifest,
    earlierBy: askedBy,
    earlierAuthors: authors,
    earlierVerbs: imageVerbs,
    earlierImageId: imageId,
  }
}
