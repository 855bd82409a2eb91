/**
 * Keeps one container running as its app asks, and knows how it is doing, from construction until disposed. Disposing leaves the container alone,
 * so it outlives the agent.
 *
 * Restarts and health checks are timed here rather than by Podman, which restarts without backoff and forgets its containers at a reboot.
 */
import { setTimeout as delay } from 'node:timers/promises'
import type { App, AppHealth } from '../../../../protocols/run/app.ts'
import { type InstanceBody, WHY_LENGTH_MAX } from '../../../../protocols/run/instance.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { reasonOf } from '../../../base/error.ts'
import { backoffMs } from '../../../base/loop.ts'
import { showDuration, showSize } from '../../../tools/cli/measures.ts'
import { type Container, inspect } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'
import { portKey } from './container-spec.ts'
import { LOCALHOST, type Place, placesOf } from './offered-ports.ts'
import { closedPortOf, listens } from './port-check.ts'
import { isPrivileged } from './rights.ts'

/** The wait before a restart doubles from the first to the second, and is reset by a run that lasts STABLE_MS. */
const BACKOFF = { firstMs: 250, longestMs: 60_000 }
const STABLE_MS = 10_000
/** While Podman itself does not answer. */
const RETRY_MS_MAX = 5_000
/** Until it first passes, a check is repeated after this, and then less often. */
const STARTING_CHECK_MS = { first: 50, max: 2_000 }
/** A server without a check counts as running once it has lived this long. Most mistakes in a command end it sooner. */
const SETTLE_MS = 300
/** For an app that offers a TCP port and has no check of its own. */
const PORT_CHECK = { intervalMs: 10_000, retries: 3, startMs: 90_000 }
/** Podman can enforce a size only on XFS, so the agent measures it. */
const DISK_CHECK_MS = 60_000
/** Podman may date the end of a short run this long before its start. */
const EARLY_END_MS = 60_000
/** 128 + SIGKILL. */
const EXIT_KILLED = 137
/** systemd ends like this, without any output, if it cannot write to its cgroups. */
const EXIT_SYSTEMD_FAILED = 255
const INIT_PATTERN = /(?:^|\/)(?:init|systemd)$/
/** Any image can provoke this advice, so it comes with its price. */
const SYSTEMD_HINT = 'if it runs systemd, it needs --privileged, which lets it control every app on that machine'

export type Status = Pick<InstanceBody, 'state' | 'since' | 'restarts' | 'exitCode' | 'why'>

export type SupervisorInit = {
  podman: Podman
  container: string
  app: App
  /** Known only once the container exists. */
  health: () => AppHealth | undefined
  /** Its exit status is its result, so it counts as running at once. */
  isJob: boolean
  /** Starts the container even if it has ended for good. */
  mustStart: boolean
  /** Starts the container, after creating it again if it has gone. */
  start: (isMissing: boolean, signal: AbortSignal) => Promise<void>
  onChange: (status: Status) => void
}

export class Supervisor implements AsyncDisposable {
  status: Status = { state: 'unknown', since: Date.now(), restarts: 0 }
  /** Why the last start failed. */
  failure: unknown
  /** Where Podman listens for each offered port, by `portKey`. */
  ports: ReadonlyMap<string, Place> = new Map()
  readonly #init: SupervisorInit
  readonly #stopping = new AbortController()
  readonly #done: Promise<void>
  /** Aborted when the container may have ended. */
  #ended = new AbortController()
  #changed = Promise.withResolvers<void>()
  #restarts = 0
  /** See environments.ts. */

  constructor(init: SupervisorInit) {
    this.#init = init
    this.#done = this.#supervise()
  }

  /** Resolves at the next change of status. */
  get changed(): Promise<void> {
    return this.#changed.promise
  }

  /** Call when Podman reports that the container is not running. */
  ended(): void {
    this.#ended.abort()
  }

  /** Waits for a start that is under way, so that the caller can stop the container for certain. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort()
    await this.#done
  }

  async #supervise(): Promise<void> {
    const { podman, container, app, start } = this.#init
    const { signal } = this.#stopping
    let { mustStart } = this.#init
    /** Whether it has run under this supervisor. Otherwise it is down because of a reboot, and need not wait. */
    let hasRun = false
    let failures = 0
    while (!signal.aborted) {
      let isAnswering = false
      try {
        this.#ended = new AbortController()
        const seen = await untilAborted(inspect(podman, container), signal)
        isAnswering = true
        if (seen?.State.Running) {
          ;[hasRun, mustStart] = [true, false]
          if ((await this.#watch(seen)) === 'over') return
          if (Date.now() - Date.parse(seen.State.StartedAt) > STABLE_MS) failures = 0
          continue
        }
        const ending = endingOf(seen, app, hasRun)
        if (!mustStart && !restarts(app, ending.exitCode, this.#restarts))
          return this.#set({ state: 'exited', ...ending })
        if (hasRun) {
          this.#set({ state: 'restarting', ...ending })
          await delay(backoffMs(BACKOFF, ++failures), undefined, { signal })
          this.#restarts++
        } else if (!mustStart) {
          // After a reboot, its record still says that it runs.
          this.#init.onChange(this.status)
        }
        signal.throwIfAborted()
        hasRun = false
        await start(seen === undefined, signal)
        ;[hasRun, mustStart] = [true, false]
        this.#set({ state: 'starting', since: Date.now() })
      } catch (error) {
        if (signal.aborted) return
        this.failure = error
        // A container runs on while Podman's service is down.
        if (isAnswering || !isServing(this.status))
          this.#set({ state: isAnswering || mustStart ? 'failed' : 'unknown', since: Date.now(), why: reasonOf(error) })
        const waitMs = Math.min(backoffMs(BACKOFF, ++failures), isAnswering ? BACKOFF.longestMs : RETRY_MS_MAX)
        await delay(waitMs, undefined, { signal }).catch(() => undefined)
      }
    }
  }

  /** Follows a running container until it may have ended. `over` means that it must not be started again. */
  async #watch(seen: Container): Promise<'over' | undefined> {
    const until = new AbortController()
    const signal = AbortSignal.any([this.#stopping.signal, this.#ended.signal, until.signal])
    this.ports = placesOf(seen)
    const checking = this.#checkHealth(Date.parse(seen.State.StartedAt), signal).catch(() => undefined)
    const why = await this.#outgrown(signal).catch(() => undefined)
    until.abort()
    await checking
    if (why === undefined) return undefined
    await this.#init.podman.call('POST', `/containers/${this.#init.container}/stop`)
    this.#set({ state: 'exited', since: Date.now(), why })
    return 'over'
  }

  /** Resolves with the reason once the container exceeds its disk limit. Rejects when the signal fires. */
  async #outgrown(signal: AbortSignal): Promise<string> {
    const { podman, container, app } = this.#init
    for (;;) {
      await delay(DISK_CHECK_MS, undefined, { signal })
      if (app.diskBytes === undefined) continue
      const measuring = inspect(podman, container, { size: true }).catch(() => undefined)
      const { SizeRw = 0 } = (await untilAborted(measuring, signal)) ?? {}
      if (SizeRw > app.diskBytes)
        return `it wrote ${showSize(SizeRw)}, more than its limit of ${showSize(app.diskBytes)}`
    }
  }

  async #checkHealth(startedMs: number, signal: AbortSignal): Promise<void> {
    const check = this.#check()
    if (check === undefined) {
      const leftMs = Math.min(startedMs + SETTLE_MS - Date.now(), SETTLE_MS)
      if (!this.#init.isJob && leftMs > 0) {
        await delay(leftMs, undefined, { signal })
        // Podman reports an end only after it has cleaned up, which can take longer.
        const seen = await untilAborted(inspect(this.#init.podman, this.#init.container), signal).catch(() => undefined)
        signal.throwIfAborted()
        if (seen?.State.Running === false) return this.ended()
      }
      return this.#set({ state: 'running', since: startedMs })
    }
    const { intervalMs, retries, startMs, probe, why } = check
    const graceEndsMs = performance.now() + Math.min(startedMs + startMs - Date.now(), startMs)
    // The quick checks of a starting container only look for a success. As in Docker, one failure counts in each interval.
    let countsFromMs = Math.max(graceEndsMs, performance.now() + intervalMs)
    let failures = 0
    for (let waitMs = STARTING_CHECK_MS.first; ; waitMs = Math.min(waitMs * 1.5, STARTING_CHECK_MS.max)) {
      const counts = performance.now() >= countsFromMs
      // Podman's own failure says nothing about the application.
      const isWell = await probe(signal).catch(() => undefined)
      signal.throwIfAborted()
      if (isWell) [failures, countsFromMs] = [0, 0]
      else if (isWell === false && counts) {
        failures++
        if (this.status.state === 'starting') countsFromMs = performance.now() + intervalMs
      }
      if (isWell) this.#set({ state: 'healthy', since: startedMs })
      else if (failures >= retries) this.#set({ state: 'unhealthy', since: Date.now(), why })
      else if (!['healthy', 'unhealthy'].includes(this.status.state)) this.#set({ state: 'starting', since: startedMs })
      await delay(this.status.state === 'starting' ? Math.min(waitMs, intervalMs) : intervalMs, undefined, { signal })
    }
  }

  /** What a container that is starting must do, and how long it has; undefined if nothing is checked. */
  awaited(): string | undefined {
    const check = this.#check()
    if (check === undefined) return undefined
    const { startMs, retries, intervalMs, goal } = check
    return `waiting up to ${showDuration((startMs + retries * intervalMs) / 1_000)} for ${goal}`
  }

  #check() {
    const { podman, container, app } = this.#init
    const health = this.#init.health()
    if (health !== undefined && health.command.length > 0) {
      const probe = async (signal: AbortSignal) => {
        const call = { signal: withTimeout(health.timeoutMs + RETRY_MS_MAX, signal) }
        try {
          const { Status } = await podman.call<{ Status: string }>('GET', `/containers/${container}/healthcheck`, call)
          return Status === 'healthy'
        } catch (error) {
          // Podman 4 waits for a check that hangs.
          if (call.signal.aborted) return false
          throw error
        }
      }
      return { ...health, probe, goal: 'its health check to pass', why: 'its health check fails' }
    }
    const offers = app.offers?.filter(({ proto }) => proto === 'tcp') ?? []
    if (offers.length === 0) return undefined
    const local = (target: number | undefined) =>
      this.ports.get(portKey({ target: target ?? 0, proto: 'tcp' })) ?? { host: LOCALHOST, port: 0 }
    const probe = (signal: AbortSignal) =>
      listens(
        offers.map(({ target }) => local(target)),
        local(closedPortOf(app)),
        signal,
      )
    const port = `port ${offers[0]?.target}`
    const why = `nothing in the container listens on ${port} (the app may use another port, or listen on 127.0.0.1 instead of 0.0.0.0)`
    return { ...PORT_CHECK, probe, goal: `it to listen on ${port}`, why }
  }

  #set({ why, ...rest }: Omit<Status, 'restarts'>): void {
    const status = { ...rest, restarts: this.#restarts, ...(why && { why: why.slice(0, WHY_LENGTH_MAX) }) }
    const before = this.status
    if (status.state === before.state && status.why === before.why && status.restarts === before.restarts) return
    this.status = status
    this.#init.onChange(status)
    this.#changed.resolve()
    this.#changed = Promise.withResolvers()
  }
}

/** Whether the instance should get traffic. */
export function isServing({ state }: Pick<Status, 'state'>): boolean {
  return state === 'running' || state === 'healthy'
}

function restarts({ restart, restartsMax = Infinity }: App, exitCode: number | undefined, count: number): boolean {
  return restart === 'always' || (restart === 'on-failure' && exitCode !== 0 && count < restartsMax)
}

/** After a reboot, Podman has no exit code, and the time of an earlier end or none. */
function endingOf(
  seen: Container | undefined,
  app: App,
  wasWatched: boolean,
): Pick<Status, 'since' | 'exitCode' | 'why'> {
  if (seen === undefined) return { since: Date.now(), why: 'its container was removed' }
  const { ExitCode: exitCode, OOMKilled, StartedAt, FinishedAt } = seen.State
  const since = Math.max(0, Date.parse(FinishedAt))
  if (!(since > Date.parse(StartedAt) - (wasWatched ? EARLY_END_MS : 0)))
    return { since: Date.now(), why: 'the machine was restarted' }
  const { memoryBytes } = app
  if (exitCode === EXIT_SYSTEMD_FAILED && INIT_PATTERN.test(seen.Path) && !isPrivileged(app))
    return { since, exitCode, why: SYSTEMD_HINT }
  // Podman often misses that the kernel killed it.
  if (!OOMKilled && !(exitCode === EXIT_KILLED && memoryBytes !== undefined)) return { since, exitCode }
  const limit = memoryBytes === undefined ? '' : ` (${showSize(memoryBytes)})`
  return { since, exitCode, why: `${OOMKilled ? '' : 'probably '}out of memory${limit}` }
}
