/**
 * The logs of one network's apps, in Podman's storage:
 *
 *     SLOT/deleted           the time up to which output has been deleted
 *     SLOT/RUN/about         text from the agent; a run is one container
 *     SLOT/RUN/1, 2, 3-gap   hard links to the files that Podman has written, in their order
 *
 * Podman replaces a log file that is full, and deletes it with its container. A second name keeps it, so nothing is copied, and no line is lost
 * unless two files fill up between two looks. This file runs in the keeper's container, and can import only Node's modules.
 */
import * as fs from 'node:fs'
import { dirname, join } from 'node:path'

/** After a change, a log is left alone for this long, so that a chatty container causes few wake-ups. */
const PAUSE_MS = 25
/** The same, where the kernel has no more watches to give. */
const POLL_MS = 250
/** A `wait` that nobody is waiting for any more ends after this. */
const WAIT_MS_MAX = 30_000
/** Per slot. A reader has a piece of each in memory. */
const RUNS_MAX = 32
const FILE_NAME = /^(\d+)(-gap)?$/

/** `source` is the file that Podman writes to, and `roomBytes` the room for the slot's other files. `isFirst` deletes the slot's earlier runs. */
export type Keeping = Place & { container: string; source: string; roomBytes: number; about: string; isFirst: boolean }
export type Place = { slot: string; run: string }
/** `isAfterGap`: at least one file came and went before this one. */
export type LogFile = { name: string; number: number; isAfterGap: boolean; sizeBytes: number; modifiedMs: number }
export type Run = { run: string; about: string; files: LogFile[] }

type Watched = Keeping & { waiting: Set<() => void>; stop?: () => void }

export class Store {
  readonly #storage: string
  readonly #directory: string
  /** By container. */
  readonly #watched = new Map<string, Watched>()

  /** `directory`, like each `source`, is relative to `storage`. */
  constructor(storage: string, directory: string) {
    this.#storage = storage
    this.#directory = join(storage, directory)
    fs.mkdirSync(this.#directory, { recursive: true, mode: 0o700 })
  }

  /** Keeps a container's output from now on. It need not have started. */
  keep(keeping: Keeping): void {
    const { slot, container, source, about, isFirst } = keeping
    const directory = this.#pathOf(keeping)
    for (const run of isFirst ? this.#runsOf(slot) : []) if (run !== keeping.run) this.#delete(slot, run)
    if (isFirst) this.#delete(slot, 'deleted')
    fs.appendFileSync(join(this.#storage, source), '', { mode: 0o600 })
    fs.mkdirSync(directory, { recursive: true })
    if (textOf(join(directory, 'about')) !== about) replace(join(directory, 'about'), about)
    const before = this.#watched.get(container)
    before?.stop?.()
    const watched = { ...keeping, waiting: before?.waiting ?? new Set() }
    this.#watched.set(container, watched)
    this.#watch(watched)
    this.#link(watched)
  }

  /** Stops watching all other containers, and deletes the logs of all other slots. */
  retain({ slots, containers }: { slots: string[]; containers: string[] }): void {
    const gone = [...this.#watched.values()].filter(({ container }) => !containers.includes(container))
    for (const { container, stop } of gone) {
      stop?.()
      this.#watched.delete(container)
    }
    for (const slot of fs.readdirSync(this.#directory)) if (!slots.includes(slot)) this.#delete(slot)
    for (const { slot } of gone) this.#trim(slot)
  }

  /** Includes all that was written before the call. */
  list({ slot, run }: { slot: string; run?: string }): { deletedMs: number; runs: Run[] } {
    for (const watched of this.#watched.values()) if (watched.slot === slot) this.#link(watched)
    const runs = (run === undefined ? this.#runsOf(slot) : [run]).map((one) => ({
      run: one,
      about: textOf(join(this.#directory, slot, one, 'about')),
      files: this.#filesOf({ slot, run: one }),
    }))
    return { deletedMs: Number(textOf(join(this.#directory, slot, 'deleted'))), runs }
  }

  /** The bytes as Latin-1; null if the file has been deleted. */
  read({ name, offset, length, ...place }: Place & { name: string; offset: number; length: number }): string | null {
    const path = join(this.#pathOf(place), name)
    if (!fs.existsSync(path)) return null
    const fd = fs.openSync(path, 'r')
    try {
      const bytes = Buffer.allocUnsafe(length)
      return bytes.toString('latin1', 0, fs.readSync(fd, bytes, 0, length, offset))
    } finally {
      fs.closeSync(fd)
    }
  }

  /** Resolves when the run's last file may no longer be this one, with this size. */
  async wait({ last, ...place }: Place & { last: LogFile | undefined }): Promise<void> {
    const now = this.#filesOf(place).at(-1)
    if (now?.name !== last?.name || now?.sizeBytes !== last?.sizeBytes) return
    const waiting = this.#watched.values().find(({ run }) => run === place.run)?.waiting
    const { promise, resolve } = Promise.withResolvers<void>()
    const timer = setTimeout(resolve, WAIT_MS_MAX)
    waiting?.add(resolve)
    await promise
    waiting?.delete(resolve)
    clearTimeout(timer)
  }

  #watch(watched: Watched): void {
    const lookAfter = (ms: number) => {
      const timer = setTimeout(() => {
        this.#watch(watched)
        this.#link(watched)
        for (const wake of watched.waiting) wake()
      }, ms)
      watched.stop = () => clearTimeout(timer)
    }
    try {
      const changed = () => {
        watcher.close()
        lookAfter(PAUSE_MS)
      }
      const watcher = fs.watch(dirname(join(this.#storage, watched.source)), changed).on('error', changed)
      watched.stop = () => watcher.close()
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT') lookAfter(POLL_MS)
    }
  }

  /** Gives the file that Podman writes to a second name, unless it has one. */
  #link(watched: Watched): void {
    const [source, directory] = [join(this.#storage, watched.source), this.#pathOf(watched)]
    const statOf = (path: string) => fs.statSync(path, { bigint: true })
    const next = join(directory, 'next')
    try {
      const last = this.#filesOf(watched).at(-1)
      const before = last && statOf(join(directory, last.name))
      if (statOf(source).ino === before?.ino) return
      fs.rmSync(next, { force: true })
      fs.linkSync(source, next)
      // Podman creates a file just before that replaces the last one, which is the last change to the old inode.
      const isAfterGap = last !== undefined && statOf(next).birthtimeNs > statOf(join(directory, last.name)).ctimeNs
      fs.renameSync(next, join(directory, `${(last?.number ?? 0) + 1}${isAfterGap ? '-gap' : ''}`))
      this.#trim(watched.slot)
    } catch (error) {
      // The container has been removed, or the disk is full. The next look tries again, and notices a gap.
      if (!['ENOENT', 'ENOSPC', 'EDQUOT'].includes((error as NodeJS.ErrnoException).code ?? '')) throw error
    }
  }

  /** Deletes the oldest files that are complete, until the rest fit. */
  #trim(slot: string): void {
    const watched = [...this.#watched.values()].filter((one) => one.slot === slot)
    if (watched.length === 0) return
    const isWatched = (run: string) => watched.some((one) => one.run === run)
    const runs = this.#runsOf(slot)
    const complete = runs
      .flatMap((run) => {
        const files = this.#filesOf({ slot, run }).map((file) => ({ ...file, run }))
        return isWatched(run) ? files.slice(0, -1) : files
      })
      .sort((a, b) => a.modifiedMs - b.modifiedMs)
    const roomBytes = Math.max(...watched.map((one) => one.roomBytes))
    let sizeBytes = complete.reduce((sum, one) => sum + one.sizeBytes, 0)
    let runCount = runs.length
    for (const { run, name, modifiedMs, sizeBytes: freedBytes } of complete) {
      if (sizeBytes <= roomBytes && runCount <= RUNS_MAX) break
      if (freedBytes > 0) replace(join(this.#directory, slot, 'deleted'), String(Math.floor(modifiedMs)))
      this.#delete(slot, run, name)
      sizeBytes -= freedBytes
      if (this.#filesOf({ slot, run }).length > 0) continue
      this.#delete(slot, run)
      runCount--
    }
  }

  #runsOf(slot: string): string[] {
    return namesIn(join(this.#directory, slot)).filter((name) => !name.startsWith('deleted'))
  }

  #filesOf(place: Place): LogFile[] {
    const directory = this.#pathOf(place)
    const files = namesIn(directory).flatMap((name) => {
      const [, digits, gap] = FILE_NAME.exec(name) ?? []
      if (digits === undefined) return []
      const { size, mtimeMs } = fs.statSync(join(directory, name))
      return { name, number: Number(digits), isAfterGap: gap !== undefined, sizeBytes: size, modifiedMs: mtimeMs }
    })
    return files.sort((a, b) => a.number - b.number)
  }

  #pathOf({ slot, run }: Place): string {
    return join(this.#directory, slot, run)
  }

  #delete(...names: string[]): void {
    fs.rmSync(join(this.#directory, ...names), { recursive: true, force: true })
  }
}

function namesIn(directory: string): string[] {
  return fs.existsSync(directory) ? fs.readdirSync(directory) : []
}

/** Empty for a missing file. */
function textOf(path: string): string {
  return fs.existsSync(path) ? fs.readFileSync(path, 'utf8') : ''
}

function replace(path: string, text: string): void {
  fs.writeFileSync(`${path}.new`, text)
  fs.renameSync(`${path}.new`, path)
}
