/** One instance on this node: an assignment, its container, and the supervisor while it is meant to run. */

import { setTimeout as delay } from 'node:timers/promises'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { type App, decodeApp, ITEMS_MAX, servicesOf, sourceText } from '../../../../protocols/run/app.ts'
import type { InstanceBody } from '../../../../protocols/run/instance.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { type HealthConfig, removeContainer, stopContainer } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import type { Standing } from '../vpc/ways.ts'
import type { Assignment, Deployment } from './assignments.ts'
import {
  containerSpec,
  forbidCgroups,
  healthConfig,
  NS_PER_MS,
  openMachineFiles,
  STOP_SECONDS,
} from './container-spec.ts'
import type { Asked, Grants } from './grants.ts'
import { hostsOf } from './host-gateway.ts'
import { removeUnlessLocked, stopTimedOut } from './locked.ts'
import { chooseSecretPorts } from './offered-ports.ts'
import { lastOutput } from './output.ts'
import { PROGRESS_MS } from './progress.ts'
import { isServing, type Status, Supervisor } from './supervisor.ts'
import type { Binding, Preparation, Supplied, Supply } from './supply.ts'
import type { Unfinished } from './unfinished.ts'

/** For Podman to clean up, after the time that the application has to stop. */
const STOPPED_MS_MAX = 60_000
/** For those who follow the log to read its end, before the container is removed. */
const FOLLOWERS_MS_MAX = 10_000
/** Between two looks at whether an abandoned container still has a volume. */
const HELD_MS = 1_000
/** Docker's, for what an image's health check leaves open. */
const IMAGE_HEALTH = { intervalMs: 30_000, timeoutMs: 30_000, retries: 3 }

export type InstanceDeps = {
  podman: Podman
  owner: string
  supplies: readonly Supply[]
  grants: Pick<Grants, 'expect' | 'expectOfAuthors'>
  unfinished: Pick<Unfinished, 'abandon' | 'forget' | 'isHeld'>
  /** Stores an assignment that has changed by itself. Never throws. */
  store: (instance: Instance) => void
  onChange: (instance: Instance) => void
}

export class Instance implements AsyncDisposable {
  readonly assignment: Assignment
  readonly app: App
  readonly cid: string
  readonly replicated: Map<string, Binding>
  /** It gets no new connections, because it is about to stop. */
  isDraining = false
  /** It gets no connections yet, because the version before it still serves. */
  isWaiting = false
  supervisor: Supervisor | undefined
  /** Since when a drain has kept it stopped. */
  pausedMs: number | undefined
  readonly #earlier: App | undefined
  readonly #deps: InstanceDeps
  #hasRun = false
  readonly #followers = new Set<Promise<void>>()

  constructor(assignment: Assignment, deps: InstanceDeps) {
    this.assignment = assignment
    this.app = decodeApp(assignment.manifest)
    this.cid = manifestCid(assignment.manifest).toString()
    this.replicated = new Map(assignment.replicated)
    this.#earlier = assignment.earlier && decodeApp(assignment.earlier)
    this.#deps = deps
  }

  get status(): Status {
    const { pausedMs: since } = this
    const idle: Status = since
      ? {
          state: 'waiting',
          since,
          restarts: 0,
          why: 'its machine is drained; unless that is going down, run `agent drain --end` there',
        }
      : { state: 'unknown', since: Date.now(), restarts: 0 }
    return this.assignment.ended ?? this.supervisor?.status ?? idle
  }

  get standing(): Standing {
    const { state } = this.status
    if (this.isDraining) return 'aside'
    if (!['unknown', 'starting', 'unhealthy'].includes(state) && !isServing({ state })) return 'down'
    return this.isWaiting ? 'aside' : isServing({ state }) ? 'serving' : 'starting'
  }

  /** Its exit status is its result. Many compose files give their servers no `restart`. */
  get isJob(): boolean {
    return this.app.restart !== 'always' && this.assignment.project === undefined
  }

  get supplied(): Supplied {
    const { name, slot, askedBy, container, project, unnamed, isTakeover, imageId, earlierImageId } = this.assignment
    const { app, replicated } = this
    const versions = { app, earlier: this.#earlier, imageId, earlierImageId }
    return { name, slot, askedBy, container, project, unnamed, isTakeover, replicated, ...versions }
  }

  /** Its app, or its earlier one if that has the given CID. */
  asked(cid = this.cid): Asked {
    const { name, askedBy, earlier, earlierBy = askedBy, imageVolumes, imageVerbs, earlierVerbs } = this.assignment
    const { authors, earlierAuthors } = this.assignment
    if (cid === this.cid || !earlier || manifestCid(earlier).toString() !== cid)
      return { name, app: this.app, askedBy, authors, imageVolumes, imageVerbs }
    return {
      name,
      app: decodeApp(earlier),
      askedBy: earlierBy,
      authors: earlierAuthors,
      imageVolumes,
      imageVerbs: earlierVerbs,
    }
  }

  /** The names of its volumes, with those of its image. */
  get volumes(): string[] {
    const own = this.app.volumes?.map(({ name }) => name) ?? []
    return [...new Set([...own, ...(this.assignment.imageVolumes ?? [])])].slice(0, ITEMS_MAX)
  }

  get deployment(): Deployment {
    const { container, name } = this.assignment
    return { container, name, volumes: this.volumes }
  }

  /** Its record. */
  get body(): InstanceBody {
    const { name, slot, epoch, askedBy, placedBy = askedBy, earlier, project } = this.assignment
    const { vpcs = [] } = this.app
    const replicated = [...this.replicated].map(([volume, { id, ...age }]) => ({ name: volume, ...age }))
    const body: InstanceBody = {
      name,
      slot,
      epoch,
      app: this.cid,
      placedBy,
      ...(earlier && { earlier: manifestCid(earlier).toString() }),
      source: sourceText(this.app),
      ...(project && { project }),
      services: servicesOf(name, this.app).map(({ service, port }) => ({ name: service, port })),
      volumes: this.volumes,
      ...(replicated.length > 0 && { replicated }),
      vpcs: vpcs.map((one) => one.name),
      ...this.status,
    }
    return this.#deps.supplies.reduce((told, supply) => supply.describe?.(told) ?? told, body)
  }

  /** Fetches what the container needs, and creates it. `authors` are the members that its asker has the app from. */
  async create(
    progress: Pick<Preparation, 'step' | 'undo'>,
    signal: AbortSignal,
    authors: readonly string[] = [],
  ): Promise<void> {
    const { podman, owner, supplies, grants, unfinished } = this.#deps
    const { askedBy, authors: members = [], imageVerbs: had } = this.assignment
    // An app keeps what it was given. One from an older agent was given its image.
    const expect = (verb: string) => {
      grants.expectOfAuthors({ authors, members }, verb)
      if (had?.includes(verb) === false) grants.expect(askedBy, verb, 'the image may be private')
    }
    await using meanwhile = new AsyncDisposableStack()
    const lists = { imageVerbs: [], imageVolumes: [], newVolumes: [], meanwhile }
    const preparation: Preparation = { ...this.supplied, ...progress, ...lists, expect, hasRun: () => this.#hasRun }
    const spec = containerSpec(preparation, owner)
    const engine = await podman.engine()
    forbidCgroups(spec, this.app, engine)
    await chooseSecretPorts(spec.portmappings)
    spec.hostadd = (await hostsOf(this.app, podman)).map(({ name, address }) => `${name}:${address}`)
    for (const supply of supplies) await supply.prepare?.(preparation, spec, signal)
    openMachineFiles(spec, this.app, engine)
    for (const verb of [...(had ?? []), ...preparation.imageVerbs]) expect(verb)
    this.assignment.imageVerbs = [...new Set([...(had ?? []), ...preparation.imageVerbs])]
    for (const { name } of preparation.imageVolumes) {
      // An earlier app of the same name may have left its data there. Those that it has already were checked when it was started or replaced.
      grants.expectOfAuthors({ authors, members }, `volume:use ${name}`)
      if (!this.assignment.imageVolumes?.includes(name))
        grants.expect(askedBy, `volume:use ${name}`, 'the image keeps its data in a volume')
    }
    const ofImage = imageHealth(spec.healthconfig)
    const health = this.app.health ?? (ofImage && { ...ofImage, ...this.app.healthTiming })
    this.assignment.health = health
    if (this.app.image && !this.app.image.digest) {
      this.assignment.imageId = spec.image
      this.assignment.pulledMs ??= Date.now()
    }
    this.assignment.replicated = [...this.replicated]
    const names = [...preparation.imageVolumes.map(({ name }) => name), ...(this.assignment.imageVolumes ?? [])]
    this.assignment.imageVolumes = [...new Set(names)].slice(0, ITEMS_MAX)
    signal.throwIfAborted()
    progress.undo.defer(async () => {
      if (!this.#hasRun) {
        unfinished.forget([this.deployment])
        return await removeContainer(podman, spec.name)
      }
      if (await removeUnlessLocked(podman, spec.name)) return unfinished.forget([this.deployment])
      unfinished.abandon(this.deployment)
      progress.step(
        'Podman has not removed the container, so nothing else can use its volumes yet: see `agent status` on that machine',
      )
    })
    const json = { ...spec, healthconfig: health && healthConfig(health) }
    await podman.call('POST', '/containers/create', { json })
    for (const supply of supplies) await supply.fill?.(preparation, signal)
  }

  /** Begins to supervise the container. With `mustStart`, a job runs again. */
  supervise({ mustStart }: { mustStart: boolean }): void {
    this.pausedMs = undefined
    this.supervisor = new Supervisor({
      podman: this.#deps.podman,
      container: this.assignment.container,
      app: this.app,
      health: () => this.assignment.health,
      isJob: this.isJob,
      mustStart,
      start: (isMissing, signal) => this.#start(isMissing, signal),
      onChange: (status) => {
        if (status.state === 'exited') {
          this.assignment.ended ??= status
          this.#deps.store(this)
        }
        this.#deps.onChange(this)
      },
    })
  }

  /** Waits for the start to succeed. A job that has ended counts, whatever its exit code. @throws {AgentError} if it fails */
  async comeUp(until: 'started' | 'healthy', step: (text: string) => void, signal: AbortSignal): Promise<void> {
    const { supervisor } = this
    const explain = () => {
      const { state, why } = this.body
      const text = state === 'starting' ? supervisor?.awaited() : state === 'waiting' ? `waiting: ${why}` : undefined
      if (text === undefined) timer.refresh()
      else step(text)
    }
    using timer = setTimeout(explain, PROGRESS_MS)
    while (supervisor !== undefined) {
      const { changed, status } = supervisor
      if (isServing(status) || status.state === 'exited') return
      if (status.state === 'failed') throw supervisor.failure ?? new AgentError('failed', status.why ?? 'it failed')
      if (status.state !== 'unknown' && until === 'started') return
      if (status.state === 'restarting' || status.state === 'unhealthy') throw await this.#failedToStart(status)
      await untilAborted(changed, signal)
    }
  }

  /** Ends the supervision and stops the container. */
  async stop(): Promise<void> {
    await this[Symbol.asyncDispose]()
    const signal = withTimeout((this.app.stopSeconds ?? STOP_SECONDS) * 1_000 + STOPPED_MS_MAX)
    const { podman } = this.#deps
    await stopContainer(podman, this.assignment.container, { signal }).catch((error: unknown) => {
      throw signal.aborted ? stopTimedOut(podman, this.assignment.name, error) : error
    })
  }

  /** Delays `logRead` until disposed. */
  following(): Disposable {
    const { promise, resolve } = Promise.withResolvers<void>()
    this.#followers.add(promise)
    return { [Symbol.dispose]: () => void (this.#followers.delete(promise) && resolve()) }
  }

  /** Resolves once those who follow the log have read its end, since it goes with the instance. */
  async logRead(): Promise<void> {
    await untilAborted(Promise.all(this.#followers), withTimeout(FOLLOWERS_MS_MAX)).catch(() => undefined)
  }

  /** Leaves the container as it is. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.supervisor?.[Symbol.asyncDispose]()
    this.supervisor = undefined
  }

  async #start(isMissing: boolean, signal: AbortSignal): Promise<void> {
    const { podman, supplies, store } = this.#deps
    if (isMissing) {
      try {
        // Supplies must not undo their work: a volume that Podman has forgotten looks new, but still holds the data.
        await this.create({ step: () => undefined, undo: new AsyncDisposableStack() }, signal)
        store(this)
      } catch (error) {
        await removeContainer(podman, this.assignment.container).catch(() => undefined)
        throw error
      }
    }
    while (this.volumes.some((name) => this.#deps.unfinished.isHeld(name))) await delay(HELD_MS, undefined, { signal })
    await using meanwhile = new AsyncDisposableStack()
    for (const supply of supplies)
      await supply
        .beforeStart?.(this.supplied, signal, meanwhile)
        .catch((error: unknown) => Promise.reject(startError(error)))
    signal.throwIfAborted()
    const hadRun = this.#hasRun
    this.#hasRun = true
    await podman.call('POST', `/containers/${this.assignment.container}/start`).catch((error: unknown) => {
      const explained = startError(error)
      // Only the known errors are certain to come before the program starts.
      if (explained !== error) this.#hasRun = hadRun
      throw explained
    })
  }

  async #failedToStart({ state, exitCode, why }: Status): Promise<AgentError> {
    const { name, container } = this.assignment
    const how = state === 'unhealthy' ? 'did not become healthy' : `exited with status ${exitCode}`
    const output = await lastOutput(this.#deps.podman, container)
    const said = output === '' ? '' : `. Its last output:\n${output}`
    return new AgentError('failed', `${name} ${how}${why ? `: ${why}` : ''}${said}`)
  }
}

/** The image's own check, which the supply of images has put into the spec. */
function imageHealth(config: HealthConfig | undefined): Assignment['health'] {
  const [kind, ...words] = config?.Test ?? []
  if (config === undefined || (kind !== 'CMD' && kind !== 'CMD-SHELL')) return undefined
  const ms = (ns: number | undefined, otherwise: number) =>
    ns ? Math.max(1_000, Math.ceil(ns / NS_PER_MS)) : otherwise
  return {
    command: kind === 'CMD' ? words : ['/bin/sh', '-c', words.join(' ')],
    intervalMs: ms(config.Interval, IMAGE_HEALTH.intervalMs),
    timeoutMs: ms(config.Timeout, IMAGE_HEALTH.timeoutMs),
    retries: config.Retries || IMAGE_HEALTH.retries,
    startMs: ms(config.StartPeriod, 0),
  }
}

/** The program that runc or crun says it did not find. */
export function missingProgramIn(reason: string): string | undefined {
  const [, program] = /(?:exec: \\?"|executable file `)([^"`\\]+)\\?["`]/.exec(reason) ?? []
  return /not found|no such file/i.test(reason) ? program : undefined
}

function startError(cause: unknown): unknown {
  const reason = reasonOf(cause)
  const [, port] = /\b(\d{1,5}):? (?:bind: )?address already in use/i.exec(reason) ?? []
  if (port !== undefined)
    return new AgentError('taken', `port ${port} is in use by another program`, {
      cause,
      next: 'Publish another port, or choose another machine with --node.',
    })
  const program = missingProgramIn(reason)
  if (program === undefined) return cause
  // All members see this, and a command that was written as one word may hold a secret.
  const shown = program.replace(/([\s=]).+/s, '$1…')
  return new AgentError('failed', `the container has no program "${shown}"`, { cause, next: 'Check the command.' })
}
