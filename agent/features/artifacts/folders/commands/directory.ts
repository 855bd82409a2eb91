/**
 * Access to the files below one directory that never follows a symbolic link, even one that another user swaps in meanwhile. Node has no
 * openat(), so each step goes through /proc/self/fd. Paths are relative, in the form of protocols/artifact/tree.ts.
 */
import { hash } from 'node:crypto'
import {
  closeSync,
  constants,
  createReadStream,
  fstatSync,
  lstatSync,
  mkdirSync,
  openSync,
  type ReadStream,
  read,
  readdirSync,
  readlinkSync,
  renameSync,
  rmdirSync,
  type Stats,
  unlinkSync,
} from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { type Block, blockBytesOf, pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { O_PATH } from '../../../../linux/files/exact-path.ts'
import { errorAt } from '../../../../linux/files/held-path.ts'

/** Without O_NONBLOCK, opening a named pipe would hang. */
const READING = constants.O_RDONLY | constants.O_NOFOLLOW | constants.O_NONBLOCK | constants.O_NOCTTY
const ENTERING = READING | constants.O_DIRECTORY

const readAt = promisify(read)

/** `bytes` is valid only during the call. */
export type OnBlock = (bytes: Uint8Array, digest: string) => void

export class Directory implements Disposable {
  readonly path: string
  readonly #fd: number
  readonly #created = new Set<string>()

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
    const names = path.split('/')
    let fd = this.#fd
    const nameOf = (name: string) => Buffer.from(`/proc/self/fd/${fd}/${name}`, 'latin1')
    try {
      for (const name of names.slice(0, -1)) {
        const inner = openSync(nameOf(name), ENTERING)
        if (fd !== this.#fd) closeSync(fd)
        fd = inner
      }
      return work(nameOf(names.at(-1) || '.'))
    } catch (error) {
      throw errorAt(join(this.path, pathText(path)), error)
    } finally {
      if (fd !== this.#fd) closeSync(fd)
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
    this.at(to, (target) => this.at(from, (source) => renameSync(source, target)))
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

  /** The digests of a file's blocks; undefined unless the file matches `stats` throughout. */
  async hash(path: string, stats: Stats, onBlock: OnBlock): Promise<string | undefined> {
    using file = unlessGone(() => this.open(path))
    if (file === undefined) return undefined
    const isSame = () => stampOf(fstatSync(file.fd)) === stampOf(stats)
    const buffer = Buffer.allocUnsafe(Math.min(stats.size, blockBytesOf(stats.size)))
    const digests: string[] = []
    for (let offset = 0; offset < stats.size; offset += buffer.byteLength) {
      const block = buffer.subarray(0, stats.size - offset)
      if (!isSame() || !(await fill(file.fd, block, offset))) return undefined
      const digest = hash('sha256', block)
      digests.push(digest)
      onBlock(block, digest)
    }
    return isSame() ? digests.join('') : undefined
  }

  /** Undefined if the file no longer has this block. */
  async block(path: string, { digest, offset, sizeBytes }: Block): Promise<Uint8Array | undefined> {
    using file = unlessGone(() => this.open(path))
    if (file === undefined || !fstatSync(file.fd).isFile()) return undefined
    const bytes = Buffer.allocUnsafe(sizeBytes)
    return (await fill(file.fd, bytes, offset)) && hash('sha256', bytes) === digest ? bytes : undefined
  }
}

/** Changes whenever the file does. */
export function stampOf({ ino, size, mtimeMs, ctimeMs }: Stats): string {
  return `${ino} ${size} ${mtimeMs} ${ctimeMs}`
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
      for (const name of readdirSync(`/proc/self/fd/${fd}`, 'latin1'))
        removeTree(Buffer.from(`/proc/self/fd/${fd}/${name}`, 'latin1'))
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

async function fill(fd: number, bytes: Uint8Array, offset: number): Promise<boolean> {
  for (let at = 0; at < bytes.byteLength;) {
    const { bytesRead } = await readAt(fd, bytes, at, bytes.byteLength - at, offset + at)
    if (bytesRead === 0) return false
    at += bytesRead
  }
  return true
}
