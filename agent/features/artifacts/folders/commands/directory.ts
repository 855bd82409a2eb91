/**
 * Access to the files below one directory that never follows a symbolic link, even one that another user swaps in meanwhile. Node has no
 * openat(), so each step goes through /proc/self/fd. Paths are relative, in the form of protocols/artifact/tree.ts.
 */
import {
  closeSync,
  constants,
  createReadStream,
  fstatSync,
  lstatSync,
  mkdirSync,
  openSync,
  type ReadStream,
  readdirSync,
  readlinkSync,
  renameSync,
  rmdirSync,
  type Stats,
  unlinkSync,
} from 'node:fs'
import { join } from 'node:path'
import { pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { O_PATH } from '../../../../linux/files/exact-path.ts'
import { errorAt } from '../../../../linux/files/held-path.ts'

/** Without O_NONBLOCK, opening a named pipe would hang. */
const READING = constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK | constants.O_NOCTTY
const ENTERING = READING | constants.O_DIRECTORY

export class Directory implements Disposable {
  readonly path: string
  readonly #fd: number
  readonly #created = new Set<string>()
  #keepers = 0
  /** The parent of the entry that was used last, while `keepOpen` is in force. */
  #kept: { path: string; fd: number } | undefined

  /** `path` is absolute and contains no links. */
  constructor(path: string, fd = openByPath(path)) {
    this.path = path
    this.#fd = fd
  }

  [Symbol.dispose](): void {
    closeSync(this.#fd)
  }

  /** Calls `work` with a name for the entry, valid during the call. `work` must not follow a link at the entry itself. */
  at<T>(path: string, work: (name: Buffer) => T): T {
    const slash = path.lastIndexOf('/')
    let parent: { path: string; fd: number } | undefined
    try {
      parent = slash < 0 ? undefined : this.#take(path.slice(0, slash))
      return work(nameIn(parent?.fd ?? this.#fd, path.slice(slash + 1) || '.'))
    } catch (error) {
      throw errorAt(join(this.path, pathText(path)), error)
    } finally {
      this.#keep(parent)
    }
  }

  /** Until the result is disposed, consecutive calls for entries of one subdirectory open it only once, even if it is moved meanwhile. */
  keepOpen(): Disposable {
    this.#keepers++
    return {
      [Symbol.dispose]: () => {
        if (--this.#keepers === 0) this.#keep(undefined)
      },
    }
  }

  /** Opens a subdirectory. `at` takes a step for each level, so a walk of a deep tree keeps these open. */
  enter(name: string): Directory {
    return new Directory(
      `${this.path}/${pathText(name)}`,
      this.at(name, (entry) => openSync(entry, ENTERING | O_PATH)),
    )
  }

  stat(path: string): Stats | undefined {
    return unlessGone(() => this.at(path, (name) => lstatSync(name, { throwIfNoEntry: false })))
  }

  rename(from: string, to: string): void {
    const slash = to.lastIndexOf('/') + 1
    const isBeside = from.lastIndexOf('/') + 1 === slash && from.startsWith(to.slice(0, slash))
    this.at(to, (target) => {
      if (!isBeside) return this.at(from, (source) => renameSync(source, target))
      const parent = target.subarray(0, target.lastIndexOf('/') + 1)
      renameSync(Buffer.concat([parent, Buffer.from(from.slice(slash), 'latin1')]), target)
    })
  }

  /** Removes anything but a directory, if it exists. */
  unlink(path: string): void {
    if (this.stat(path)?.isDirectory() === false) unlessGone(() => this.at(path, unlinkSync))
  }

  target(path: string): string {
    return this.at(path, (name) => readlinkSync(name, 'latin1'))
  }

  open(path: string): { fd: number } & Disposable {
    const fd = this.at(path, (name) => openSync(name, READING))
    return { fd, [Symbol.dispose]: () => closeSync(fd) }
  }

  stream(path: string, signal?: AbortSignal): ReadStream {
    return createReadStream('', { fd: this.open(path).fd, signal })
  }

  names(path: string): string[] {
    using directory = this.open(path)
    return readdirSync(`/proc/self/fd/${directory.fd}`, 'latin1')
  }

  /** Creates a directory that `remove` may delete. */
  create(path: string, mode?: number): void {
    this.at(path, (name) => mkdirSync(name, mode))
    using made = this.open(path)
    if (readdirSync(`/proc/self/fd/${made.fd}`).length > 0)
      throw new AgentError('taken', `another program has replaced ${join(this.path, pathText(path))}`)
    this.#created.add(identityOf(made.fd))
  }

  /**
   * Removes an entry and everything below it, if it exists. Whoever owns this directory can swap in a tree of root's, so one that `create` did not make
   * stays, unless the caller knows that nobody can.
   */
  remove(path: string, { isPrivate = false } = {}): void {
    const mayEnter = (fd: number) => isPrivate || this.#created.has(identityOf(fd))
    unlessGone(() => this.at(path, (name) => removeTree(name, mayEnter)))
  }

  #take(path: string): { path: string; fd: number } {
    const kept = this.#kept
    if (kept?.path === path) {
      this.#kept = undefined
      return kept
    }
    let fd = this.#fd
    for (const name of path.split('/')) {
      const outer = fd
      try {
        fd = openSync(nameIn(outer, name), ENTERING)
      } finally {
        if (outer !== this.#fd) closeSync(outer)
      }
    }
    return { path, fd }
  }

  #keep(parent: { path: string; fd: number } | undefined): void {
    if (this.#kept) closeSync(this.#kept.fd)
    this.#kept = this.#keepers > 0 ? parent : undefined
    if (parent && !this.#kept) closeSync(parent.fd)
  }
}

/** Changes whenever the file does. */
export function stampOf({ ino, size, mtimeMs, ctimeMs }: Stats): string {
  return `${ino} ${size} ${mtimeMs} ${ctimeMs}`
}

/** Whether both have the same stamp. */
export function isSameFile(a: Stats, b: Stats): boolean {
  return a.ino === b.ino && a.size === b.size && a.mtimeMs === b.mtimeMs && a.ctimeMs === b.ctimeMs
}

/** Undefined if the entry was removed, or it or a parent was replaced by another type of entry. */
export function unlessGone<T>(work: () => T): T | undefined {
  try {
    return work()
  } catch (error) {
    if (['ENOENT', 'ENOTDIR', 'ELOOP'].includes((error as NodeJS.ErrnoException).code ?? '')) return undefined
    throw error
  }
}

/** Node's recursive rm works by path, so it follows a link that replaces a subdirectory meanwhile. */
function removeTree(entry: Buffer, mayEnter?: (fd: number) => boolean): void {
  if (lstatSync(entry).isDirectory()) {
    const fd = openSync(entry, ENTERING)
    try {
      if (mayEnter?.(fd) === false) return
      for (const name of readdirSync(`/proc/self/fd/${fd}`, 'latin1')) removeTree(nameIn(fd, name))
    } finally {
      closeSync(fd)
    }
    rmdirSync(entry)
  } else unlinkSync(entry)
}

function openByPath(path: string): number {
  // Step by step: through /proc/PID/root, a link can lead to another directory with the same path. With O_PATH, none need be readable.
  let fd = openSync('/', ENTERING | O_PATH)
  for (const name of path.split('/').filter(Boolean)) {
    const outer = fd
    try {
      fd = openSync(`/proc/self/fd/${outer}/${name}`, ENTERING | O_PATH)
    } catch (error) {
      throw errorAt(path, error)
    } finally {
      closeSync(outer)
    }
  }
  return fd
}

function identityOf(fd: number): string {
  const { dev, ino } = fstatSync(fd, { bigint: true })
  return `${dev} ${ino}`
}

function nameIn(fd: number, name: string): Buffer {
  return Buffer.from(`/proc/self/fd/${fd}/${name}`, 'latin1')
}
