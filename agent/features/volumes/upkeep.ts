/** What a node does for one volume without being asked. The tasks run side by side, so that a long transfer never delays a snapshot. */
import { nameOf, type Snapshot, TROUBLE_LENGTH_MAX } from '../../../protocols/volume/volume.ts'
import { AgentError, reasonOf } from '../../base/error.ts'
import { backoffMs, every } from '../../base/loop.ts'
import { Copies, type CopiesDeps } from './copies.ts'
import { Progress } from './progress.ts'
import type { Replica, Users } from './replica.ts'
import { Image } from './store.ts'

/** How often an attached volume is checked for changes, and so about how much a lost machine takes with it. */
const ROUND_MS = 3_000
/** Without btrfs each increment stays a file, so they are fetched less often. */
const STREAM_FILES_PAUSE_MS = 30_000
const FETCH_BACKOFF = { firstMs: 1_000, longestMs: 10 * 60_000 }
/** A transfer can fail because its source went away. That is this node's trouble only if it keeps happening. */
const FAILURES_TOLERATED = 2
/** How long a writer that has released the volume waits for a silent node, which may have attached it. */
const RELEASED_MS_MAX = 30_000

type TaskName = 'tree' | 'size' | 'fetch' | 'copies'
type Task = {
  running?: Promise<void> | undefined
  isDue?: boolean
  failures: number
  notBeforeMs: number
  trouble?: string | undefined
}

export type UpkeepDeps = CopiesDeps & {
  users: Required<Pick<Users, 'of' | 'keeps' | 'stop'>>
  /** Deletes the replica and ends its upkeep, unless somebody has asked for it since it was found surplus. */
  drop: () => Promise<void>
  /** Gives the replica the settings of its volume. */
  follow: () => Promise<void>
}

export class Upkeep implements AsyncDisposable {
  readonly copies: Copies
  readonly #replica: Replica
  readonly #deps: UpkeepDeps
  readonly #stopping = new AbortController()
  readonly #rounds = every(ROUND_MS, () => this.round())
  readonly #tasks: Record<TaskName, Task> = {
    tree: { failures: 0, notBeforeMs: 0 },
    size: { failures: 0, notBeforeMs: 0 },
    fetch: { failures: 0, notBeforeMs: 0 },
    copies: { failures: 0, notBeforeMs: 0 },
  }
  /** The volume as it was when the snapshots were last pruned. */
  #pruned: unknown
  /** See STREAM_FILES_PAUSE_MS. On the monotonic clock. */
  #pausedUntilMs = 0
  /** See RELEASED_MS_MAX. On the monotonic clock. */
  #releasedMs: number | undefined
  /** Of the writer that this node is. */
  #progress: { writer: string; of: Progress } | undefined
  /** See `stay`. On the monotonic clock. */
  readonly #staying = { count: 0, untilMs: 0 }

  constructor(replica: Replica, deps: UpkeepDeps) {
    this.#replica = replica
    this.#deps = deps
    this.copies = new Copies(replica, deps)
  }

  /** Does not wait for the tasks, since one of them may be the caller. */
  stop(): void {
    this.#rounds[Symbol.dispose]()
    this.#stopping.abort(new AgentError('cancelled', 'the agent is stopping'))
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.stop()
    await Promise.all([...Object.values(this.#tasks).map(({ running }) => running), this.#replica.settled()])
  }

  /** Keeps the replica even if it is surplus, until `lingerMs` after the result is disposed. */
  stay(lingerMs = 0): Disposable {
    const staying = this.#staying
    staying.count++
    this.#replica.isLeaving = false
    return {
      [Symbol.dispose]: () => {
        staying.count--
        staying.untilMs = Math.max(staying.untilMs, performance.now() + lingerMs)
      },
    }
  }

  round(): void {
    this.#tellRequired()
    this.#start('tree')
    this.#start('size')
    this.#start('fetch')
    this.#start('copies')
  }

  /** A record has changed. */
  changed(): void {
    const { catalog } = this.#deps
    if (catalog.get(this.#replica.key)?.isRemoved || this.#isTakenOver) this.#start('tree')
    this.#start('fetch')
  }

  /** Not part of a task, since a snapshot may hang. */
  #tellRequired(): void {
    const { catalog } = this.#deps
    const { key, isWriter } = this.#replica
    const writer = isWriter ? catalog.own(key)?.writing : undefined
    const nowMs = performance.now()
    if (writer !== this.#progress?.writer) this.#progress = writer ? { writer, of: new Progress(nowMs) } : undefined
    try {
      const required = this.#progress?.of.required(nowMs, () => this.#replica.volume.history.nextSnapshot(writer ?? ''))
      if (required !== undefined) this.#replica.update({ required })
    } catch {
      // The volume is gone, or its record cannot be written. The task that needs it reports that.
    }
  }

  get #isTakenOver(): boolean {
    const { key, isWriter } = this.#replica
    return this.#deps.catalog.own(key)?.writing !== undefined && !isWriter
  }

  #start(name: TaskName): void {
    const task = this.#tasks[name]
    if (this.#stopping.signal.aborted || performance.now() < task.notBeforeMs) return
    task.isDue = task.running !== undefined
    task.running ??= this.#run(name).then(() => {
      task.running = undefined
      if (task.isDue && (name === 'fetch' || (name === 'tree' && this.#isTakenOver))) this.#start(name)
    })
  }

  async #run(name: TaskName): Promise<void> {
    const { signal } = this.#stopping
    const { catalog, network } = this.#deps
    const { key } = this.#replica
    const task = this.#tasks[name]
    // Not inside the change that started it.
    await Promise.resolve()
    try {
      if (catalog.get(key)?.isRemoved) return name === 'tree' ? await this.#remove() : undefined
      if (name === 'tree') await this.#keepTree(signal)
      else if (name === 'size') await this.#deps.follow()
      else if (name === 'fetch') await this.#fetch(signal)
      else await this.copies.keep(signal)
      Object.assign(task, { failures: 0, trouble: undefined })
    } catch (error) {
      if (signal.aborted) return
      // A copy that cannot grow is sound, and must be able to leave.
      if (name !== 'size') {
        this.#replica.doubt()
        this.#replica.isLeaving = false
      }
      if (task.failures++ === 0)
        network.log.warn({ volume: nameOf(key), task: name, reason: reasonOf(error) }, 'volume.upkeep_failed')
      const isOwn = name === 'tree' || (error instanceof AgentError && error.code === 'limit')
      if (isOwn || task.failures > FAILURES_TOLERATED) task.trouble = reasonOf(error).slice(0, TROUBLE_LENGTH_MAX)
      task.notBeforeMs = performance.now() + (name === 'fetch' ? backoffMs(FETCH_BACKOFF, task.failures) : ROUND_MS / 2)
    }
    try {
      const { tree, size, fetch } = this.#tasks
      if (!signal.aborted) this.#replica.update({ trouble: tree.trouble ?? size.trouble ?? fetch.trouble })
    } catch {
      // The record cannot be written. The task that needs it reports that.
    }
  }

  async #remove(): Promise<void> {
    if (this.#deps.users.of(nameOf(this.#replica.key)).length === 0) await this.#deps.drop()
  }

  async #keepTree(signal: AbortSignal): Promise<void> {
    const { users, network } = this.#deps
    const replica = this.#replica
    const name = nameOf(replica.key)
    await replica.open()
    try {
      const [progress, startedMs] = [this.#progress?.of, performance.now()]
      const snapshot = await this.#snapshot()
      if (this.#isTakenOver) {
        network.log.warn({ volume: name }, 'volume.taken_over')
        await replica.stepDown()
      }
      if (!replica.isReleased) this.#releasedMs = undefined
      await (replica.isReleased ? this.#endMove(signal) : replica.retire())
      if (replica.isWriter) await replica.expectCopyable()
      if (snapshot !== undefined) progress?.saved(snapshot.name, startedMs)
    } finally {
      if (replica.entry.sealed !== undefined && users.of(name).length > 0) await users.stop(name)
      // Also when the snapshot failed: it may need the room.
      if (replica.isWriter || this.#pruned !== replica.volume) await replica.prune()
      this.#pruned = replica.volume
    }
  }

  /** Undefined unless this node is the writer. */
  async #snapshot(): Promise<Snapshot | undefined> {
    const replica = this.#replica
    if (!replica.isWriter) return undefined
    try {
      return await replica.snapshot()
    } catch (error) {
      if (replica.isWriter) throw error
      return undefined
    } finally {
      if (this.#deps.catalog.isUnsaved(replica.key)) this.#start('copies')
    }
  }

  /** Takes the volume back if the move that it was released for has broken off. */
  async #endMove(signal: AbortSignal): Promise<void> {
    const { peers, network } = this.#deps
    const replica = this.#replica
    const { volume } = replica
    this.#releasedMs ??= performance.now()
    const others = volume.entries.filter(({ peerId, mayUse }) => mayUse && peerId !== network.self)
    const replies = await peers.refresh(
      volume,
      others.map(({ peerId }) => peerId),
      signal,
    )
    if (!replica.isReleased || replies.values().some(({ isAttaching }) => isAttaching)) return
    const isCertain = others.every(({ peerId }) => replies.get(peerId)?.isAttaching === false)
    if (!isCertain && performance.now() - this.#releasedMs < RELEASED_MS_MAX) return
    await replica.takeBack()
    this.#releasedMs = undefined
    if (replica.isWriter) network.log.warn({ volume: volume.name }, 'volume.taken_back')
  }

  async #fetch(signal: AbortSignal): Promise<void> {
    const { peers, users, drop } = this.#deps
    const replica = this.#replica
    const mayLeave = this.#staying.count === 0 && performance.now() > this.#staying.untilMs
    if (mayLeave && !users.keeps(nameOf(replica.key)) && (await this.copies.isSurplus(signal))) return await drop()
    // Listing an orphan's snapshots would vouch for them.
    if (performance.now() < this.#pausedUntilMs || replica.volume.isOrphan) return
    const { history, entries } = replica.volume
    const online = entries.filter(({ peerId }) => peers.isOnline(peerId))
    // Branches would take room from the user's data.
    const missing = history
      .missing(replica.entry, online)
      .filter(({ label }) => !replica.isWriter || label !== undefined)
    for (const { name, label } of missing)
      await replica.fetch(name, label !== undefined, { step: () => undefined, signal })
    if (missing.length > 0 && !(replica.store instanceof Image))
      this.#pausedUntilMs = performance.now() + STREAM_FILES_PAUSE_MS
  }
}
