/**
 * The output of this node's instances, kept from one container to the next until the instance is removed. An app never waits for its log: if the
 * keeper cannot run, only reading fails.
 */
import { relative, resolve } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { type App, outlineOf } from '../../../../protocols/run/app.ts'
import type { ReplyOf, RequestOf } from '../../../../protocols/run/exchange.ts'
import { type Slot, slotName } from '../../../../protocols/run/instance.ts'
import { untilAborted, withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import type { Log } from '../../../base/log.ts'
import { Turns } from '../../../base/turns.ts'
import { peerIdOf } from '../../../engine/credentials/keys/peer-id.ts'
import { showSize } from '../../../tools/cli/measures.ts'
import type { Asked, Grants } from '../host/grants.ts'
import type { Instance } from '../host/instance.ts'
import type { Asker } from '../host/rights.ts'
import type { Preparation, Supply } from '../host/supply.ts'
import type { Podman } from '../podman/podman.ts'
import type { Run } from './keeper/store.ts'
import { Keeper, type KeeperDeps } from './keeper.ts'
import { mergeByTime } from './merge.ts'
import { logQuotaOf } from './quota.ts'
import { Joiner, type Line, noteOf, type Range, RunReader, rangeOf, skipLines, timeOf } from './reading.ts'

/** The keeper stays this long after the last instance, for the next job. */
const LINGER_MS = 60_000
/** How long a new container waits for the keeper, which would otherwise miss the output of one that fails at once. */
const FIRST_MS_MAX = 5_000
/** The agent's whole stop has 4.5 s. */
const STOP_MS_MAX = 1_000
/** Between two looks at whether a followed container has ended. Many jobs are short, and their user is waiting. */
const ENDED_MS = { first: 20, max: 500 }
/** Looks that may fail in a row, since systemd starts Podman's service again. */
const FAILURES_MAX = 3
/** Node's timers take no more. */
const TIMER_MS_MAX = 2 ** 31 - 1

export type LogsDeps = KeeperDeps & {
  grants: Pick<Grants, 'mayEnter'>
  log: Pick<Log, 'warn'>
  /** Includes those that are being deployed. */
  instances: () => Instance[]
  /** Whether the slot has an instance that has come up. */
  has: (slot: Slot) => boolean
}
type Output = Pick<ReplyOf<'output'>, 'stream' | 'bytes'>
/** Where Podman has a container's log. `source` is relative to `storage`. */
type Location = { run: string; storage: string; source: string }
/** What the keeper has been told about a container. */
type Told = Location & { keeper: Keeper; about: string }

export class Logs implements Supply, AsyncDisposable {
  readonly #deps: LogsDeps
  readonly #stopping = new AbortController()
  /** Starting and ending the keeper. */
  readonly #turns = new Turns()
  /** By container. */
  readonly #told = new Map<string, Told>()
  /** Containers that a sweep is asking Podman about. One that is locked keeps it waiting. */
  readonly #asking = new Set<string>()
  #keeper: Keeper | undefined
  /** On the monotonic clock. */
  #usedMs = 0
  #hasFailed = false

  constructor(deps: LogsDeps) {
    this.#deps = deps
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
    await untilAborted(this.#endKeeper(), withTimeout(STOP_MS_MAX)).catch(() => undefined)
  }

  /** Also tells the keeper of the slot's present container, which is about to be removed. */
  async fill({ container, unnamed, ...slot }: Preparation, signal: AbortSignal): Promise<void> {
    this.#told.delete(container)
    const same = this.#deps.instances().filter(({ assignment }) => slotName(assignment) === slotName(slot))
    const keeping = Promise.all(same.map((one) => this.#keepQuietly(one)))
    if (!unnamed) await untilAborted(keeping, withTimeout(FIRST_MS_MAX, signal)).catch(() => undefined)
  }

  async sweep(): Promise<boolean> {
    const instances = this.#deps.instances()
    for (const one of instances) {
      const { container } = one.assignment
      if (this.#asking.has(container)) continue
      this.#asking.add(container)
      void this.#keepQuietly(one).then(() => this.#asking.delete(container))
    }
    await this.#retain(this.#keeper).catch(() => undefined)
    if (instances.length > 0) this.#usedMs = performance.now()
    else if (performance.now() - this.#usedMs > LINGER_MS) await this.#endKeeper()
    return instances.length === 0 && this.#keeper !== undefined
  }

  /** Yields empty output once it has shown what was there, if it is to follow. @throws {AgentError} `limit` if a followed job's output has a gap */
  async *read(
    instance: Instance,
    request: RequestOf<'logs'>,
    asker: Asker,
    signal: AbortSignal,
  ): AsyncGenerator<Output> {
    const { tail, follow, latest, timestamps = false } = request
    const [slot, range] = [slotName(instance.assignment), rangeOf(request)]
    const current = await untilAborted(this.#keep(instance), signal)
    const keeper = current?.keeper ?? (await this.#keeperFor(await storageOf(this.#deps.podman)))
    const { runs: all, deletedMs } = await keeper.call('list', { slot })
    const wanted = all.filter(({ run }) => !latest || run === current?.run)
    const hidden = wanted.filter((one) => one.run !== current?.run && !this.#mayRead(asker, one))
    const readers = wanted
      .filter((one) => !hidden.includes(one))
      .map((one) => ({ ...one, reader: new RunReader(keeper, { slot, run: one.run }, range) }))
    const counts =
      tail === undefined ? [] : await Promise.all(readers.map((one) => one.reader.seekTail(one.files, tail)))
    const isCut = latest ? (wanted[0]?.files[0]?.number ?? 1) > 1 : deletedMs > 0
    const quota = showSize(logQuotaOf(instance.supplied).logBytes)
    const hiddenMs = Math.max(0, ...hidden.flatMap(({ files }) => files.map(({ modifiedMs }) => modifiedMs)))
    const history = mergeByTime([
      noteAt(isCut ? deletedMs : 0, `earlier output has been deleted, to keep the log within ${quota}`, range),
      noteAt(hiddenMs, 'an earlier version is left out: you deployed it, and now lack a grant for what it used', range),
      ...readers.map(({ reader, files }) => reader.read(files)),
    ])
    const joiner = new Joiner(timestamps)
    const surplus = counts.reduce((sum, count) => sum + count, 0) - (tail ?? 0)
    for await (const lines of skipLines(history, surplus)) yield* joiner.join(lines)
    const own = readers.find(({ run }) => run === current?.run)
    if (!follow || own === undefined) return
    yield { stream: 'stdout', bytes: new Uint8Array() }
    for await (const lines of this.#follow(instance, keeper, own, request, signal)) yield* joiner.join(lines)
    if (latest && tail === undefined && (isCut || own.reader.hasLost))
      throw new AgentError('limit', `the job’s output outgrew its log of ${quota}, so a part of it is missing`, {
        next: 'Have the job write its result to a volume.',
      })
  }

  /** Until the container has ended, or `untilMs` has come. */
  async *#follow(
    { assignment }: Instance,
    keeper: Keeper,
    { run, reader }: { run: string; reader: RunReader },
    { untilMs = Number.POSITIVE_INFINITY }: RequestOf<'logs'>,
    signal: AbortSignal,
  ): AsyncGenerator<Line[]> {
    const place = { slot: slotName(assignment), run }
    const over = new AbortController()
    const waiting = AbortSignal.any([signal, over.signal])
    const leftMs = Math.max(0, untilMs - Date.now())
    using _timer = leftMs < TIMER_MS_MAX ? setTimeout(() => over.abort(), leftMs) : undefined
    const ending = ended(this.#deps.podman, run, waiting).then(
      () => undefined,
      (error: unknown) => (over.signal.aborted ? undefined : error),
    )
    void ending.then(() => over.abort())
    try {
      for (let isLast = false; !isLast;) {
        isLast = waiting.aborted
        signal.throwIfAborted()
        const files = (await keeper.call('list', place)).runs[0]?.files ?? []
        yield* reader.read(files)
        if (isLast) break
        await untilAborted(keeper.call('wait', { ...place, last: files.at(-1) }), waiting).catch(() => undefined)
      }
    } finally {
      over.abort()
    }
    const cause = await ending
    if (cause !== undefined)
      throw new AgentError('failed', 'the connection to Podman was lost, so the output is incomplete', { cause })
  }

  /** As for the present version: whoever has written an app can make it print anything, and so needs the grants for all that it used. */
  #mayRead(asker: Asker, { about }: Run): boolean {
    if (about === '') return false
    const asked = JSON.parse(about) as Asked
    const isAuthor = [asked.askedBy, ...(asked.authors ?? [])].includes(peerIdOf(asker.member.key))
    return !isAuthor || this.#deps.grants.mayEnter(asker, asked)
  }

  async #keepQuietly(instance: Instance): Promise<void> {
    try {
      await this.#keep(instance)
      this.#hasFailed = false
    } catch (error) {
      if (!this.#hasFailed && !this.#stopping.signal.aborted)
        this.#deps.log.warn({ reason: reasonOf(error) }, 'logs.keep_failed')
      this.#hasFailed = true
    }
  }

  /** Undefined if the instance has no container. */
  async #keep(instance: Instance): Promise<Told | undefined> {
    if (instance.app.noLog) return undefined
    const { container } = instance.assignment
    const asked = instance.asked()
    const about = JSON.stringify({ ...asked, app: outlineOf(asked.app) as App })
    const known = this.#told.get(container)
    if (known?.about === about && !known.keeper.hasEnded) return known
    const location = await locate(this.#deps.podman, container)
    if (location === undefined) return undefined
    const keeper = await this.#keeperFor(location.storage)
    // It may have been removed meanwhile.
    if (!this.#deps.instances().includes(instance)) return undefined
    const { roomBytes } = logQuotaOf(instance.supplied)
    // An app that was removed may have had the same name, and no sweep has come since.
    const isFirst = !this.#deps.has(instance.assignment)
    const slot = slotName(instance.assignment)
    await keeper.call('keep', { ...location, slot, container, roomBytes, about, isFirst })
    const told = { ...location, keeper, about }
    this.#told.set(container, told)
    return told
  }

  async #retain(keeper: Keeper | undefined): Promise<void> {
    const all = this.#deps.instances().map(({ assignment }) => assignment)
    const containers = all.map(({ container }) => container)
    for (const container of this.#told.keys()) if (!containers.includes(container)) this.#told.delete(container)
    await keeper?.call('retain', { slots: all.map(slotName), containers })
  }

  #keeperFor(storage: string): Promise<Keeper> {
    this.#usedMs = performance.now()
    return this.#turns.take(async () => {
      this.#stopping.signal.throwIfAborted()
      if (this.#keeper?.hasEnded !== false)
        this.#keeper = await Keeper.start(this.#deps, storage, this.#stopping.signal)
      return this.#keeper
    })
  }

  #endKeeper(): Promise<void> {
    return this.#turns.take(async () => {
      const keeper = this.#keeper
      this.#keeper = undefined
      await keeper?.[Symbol.asyncDispose]()
    })
  }
}

/** Deletes the logs of a network that this node has left. `container` is any of its containers. */
export async function forgetLogs(deps: KeeperDeps, container: string | undefined): Promise<void> {
  const location = container === undefined ? undefined : await locate(deps.podman, container)
  if (location === undefined) return
  await using keeper = await Keeper.start(deps, location.storage, new AbortController().signal)
  await keeper.call('retain', { slots: [], containers: [] })
}

/** A log is at STORAGE/DRIVER-containers/ID/userdata/ctr.log. Undefined if there is no such container. */
async function locate(podman: Podman, container: string): Promise<Location | undefined> {
  type Inspected = { Id: string; HostConfig: { LogConfig: { Path: string } } }
  const found = await podman.find<Inspected>('GET', `/containers/${container}/json`)
  if (found === undefined) return undefined
  const { Path } = found.HostConfig.LogConfig
  if (!Path.includes(`/${found.Id}/userdata/`))
    throw new AgentError('failed', `Podman keeps the log in ${Path}, where the agent does not look`, {
      next: 'Remove `log_path` from Podman’s containers.conf on that machine, and deploy the app again.',
    })
  const storage = resolve(Path, '../../../..')
  return { run: found.Id, storage, source: relative(storage, Path) }
}

/** Slower than `locate`, but needs no container. */
async function storageOf(podman: Podman): Promise<string> {
  return (await podman.call<{ store: { graphRoot: string } }>('GET', '/info')).store.graphRoot
}

/** Resolves once the container's present run has ended, and all its output is in its log. Podman's own `wait` can miss a quick restart. */
async function ended(podman: Podman, container: string, signal: AbortSignal): Promise<void> {
  let startedAt: string | undefined
  for (let waitMs = ENDED_MS.first, failures = 0; ; waitMs = Math.min(1.3 * waitMs, ENDED_MS.max)) {
    try {
      type Inspected = { State: { Status: string; StartedAt: string } }
      const state = (await podman.find<Inspected>('GET', `/containers/${container}/json`, { signal }))?.State
      startedAt ??= state?.StartedAt
      if (!['running', 'stopping', 'paused'].includes(state?.Status ?? '') || state?.StartedAt !== startedAt) return
      failures = 0
    } catch (error) {
      if (signal.aborted || ++failures > FAILURES_MAX) throw error
      waitMs = ENDED_MS.max
    }
    await delay(Math.ceil(waitMs), undefined, { signal })
  }
}

/** A remark about the output up to that time, unless that is 0. */
async function* noteAt(timeMs: number, text: string, range: Range): AsyncGenerator<Line[]> {
  if (timeMs > 0 && timeMs >= range.sinceMs) yield [noteOf(timeOf(timeMs), text, range)]
}
