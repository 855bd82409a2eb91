/**
 * The target file system: the machine's own, or a directory that holds an image. Paths are written as the target machine will see them. Symlinks are
 * never followed out of an image directory, and on the machine root follows none that another user could have placed.
 */
import { createHash } from 'node:crypto'
import {
  accessSync,
  chmodSync,
  closeSync,
  constants,
  existsSync,
  fchmodSync,
  fchownSync,
  fsyncSync,
  lstatSync,
  openSync,
  readdirSync,
  readFileSync,
  renameSync,
  rmSync,
  type Stats,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { basename, dirname, join, resolve } from 'node:path'
import { AgentError, reasonOf } from '../../base/error.ts'
import { linkTarget, resolveLinks } from '../../linux/files/exact-path.ts'
import { errorAt, holdNewPath, holdPath, realPathOf } from '../../linux/files/held-path.ts'
import { SETTINGS_BYTES_MAX } from '../../linux/files/read-settings.ts'
import { isRootsAlone } from '../../linux/files/shared-directory.ts'

export type Attributes = { mode: number; uid?: number; gid?: number }

export class Root {
  /** `/`, or the directory. */
  readonly directory: string
  readonly isMachine: boolean

  /** @throws {AgentError} `not-found` */
  constructor(directory = '/') {
    try {
      this.directory = resolveLinks(resolve(directory))
    } catch (cause) {
      throw new AgentError('not-found', `there is no directory ${directory}`, { cause, next: 'Create it first.' })
    }
    if (!statSync(this.directory).isDirectory()) throw new AgentError('usage', `${directory} is not a directory`)
    this.isMachine = this.directory === '/'
  }

  /** Maps a target path to a host path. @throws {AgentError} `not-allowed` if a symlink escapes the directory */
  at(path: string): string {
    const here = join(this.directory, path)
    if (this.isMachine) return here
    let parent = dirname(here)
    while (lstatSync(parent, { throwIfNoEntry: false }) === undefined) parent = dirname(parent)
    const real = resolveLinks(parent)
    if (real === this.directory || real.startsWith(`${this.directory}/`)) return here
    throw new AgentError('not-allowed', `${parent} leads out of ${this.directory}, to ${real}`, {
      next: 'Make the link relative, or replace it with a directory.',
    })
  }

  /** Does not follow a final symlink. */
  stat(path: string): Stats | undefined {
    return lstatSync(this.at(path), { throwIfNoEntry: false })
  }

  /** Asks only the parent directory, so a mount on the path can neither refuse nor hang. */
  has(path: string): boolean {
    const parent = dirname(this.at(path))
    return existsSync(parent) && readdirSync(parent).includes(basename(path))
  }

  /** Undefined if the file is missing. @throws {AgentError} `taken` if it is not a regular file, `not-allowed` */
  read(path: string): Buffer | undefined {
    const file = this.#target(path)
    if (statSync(file, { throwIfNoEntry: false }) === undefined) return undefined
    using held = this.#hold(file, holdPath)
    const stats = statSync(held.alias)
    if (!stats.isFile())
      throw new AgentError('taken', `${this.at(path)} is not a regular file`, { next: 'Move it away.' })
    if (stats.size > SETTINGS_BYTES_MAX)
      throw new AgentError('limit', `${file} is too large to be a configuration file`)
    try {
      return readFileSync(held.alias)
    } catch (cause) {
      const reason = reasonOf(errorAt(file, cause))
      throw new AgentError('not-allowed', `${file} cannot be read: ${reason}`, { cause, next: AS_ROOT })
    }
  }

  /** Whether another user controls the path. Root neither edits nor believes other programs' settings there: their owner, mode and text could be staged. */
  isExposed(path: string): boolean {
    return this.isMachine && hasProc() && process.getuid?.() === 0 && !isRootsAlone(path)
  }

  /** As `read`, for another program's settings. Also undefined if they are exposed. */
  readSettings(path: string): Buffer | undefined {
    return this.isExposed(path) ? undefined : this.read(path)
  }

  /** A file's mode and owner, following symlinks. */
  attributes(path: string): Required<Attributes> {
    using held = this.#hold(this.#target(path), holdPath)
    const { mode, uid, gid } = statSync(held.alias)
    return { mode: mode & 0o7777, uid, gid }
  }

  /** Writes a file atomically, following symlinks. */
  write(path: string, bytes: Buffer, { mode, uid, gid }: Attributes): void {
    this.#inDirectory(this.#target(path), (file) => {
      const temporary = temporaryOf(file)
      rmSync(temporary, { force: true })
      // Use the descriptor, not the name: another user may own the directory.
      const opened = openSync(temporary, 'wx', 0o600)
      try {
        writeFileSync(opened, bytes)
        if (uid !== undefined && gid !== undefined && process.geteuid?.() === 0) fchownSync(opened, uid, gid)
        // No file of ours is setuid, whatever a manifest has recorded.
        fchmodSync(opened, mode & 0o777)
        fsyncSync(opened)
      } finally {
        closeSync(opened)
      }
      renameSync(temporary, file)
    })
  }

  /** Removes the temporary file of an interrupted write. */
  sweep(path: string): void {
    const temporary = temporaryOf(this.#target(path))
    if (existsSync(dirname(temporary))) this.#inDirectory(temporary, (file) => rmSync(file, { force: true }))
  }

  /** Calls `work` with a name for the path whose directory no other user can swap meanwhile. That directory must exist. */
  change(path: string, work: (entry: string) => void): void {
    this.#inDirectory(this.at(path), work)
  }

  /** Overrides the umask for a newly created directory. */
  makeReadable(path: string): void {
    using held = this.#hold(this.at(path), holdPath)
    chmodSync(held.alias, 0o755)
  }

  link(path: string, target: string): void {
    this.change(path, (entry) => {
      const temporary = temporaryOf(entry)
      rmSync(temporary, { force: true })
      symlinkSync(target, temporary)
      renameSync(temporary, entry)
    })
  }

  linkTarget(path: string): string | undefined {
    return this.stat(path)?.isSymbolicLink() ? linkTarget(this.at(path)) : undefined
  }

  /** Why a path is not writable. Undefined if it is. */
  fault(path: string): string | undefined {
    let parent = dirname(this.stat(path)?.isSymbolicLink() ? this.at(path) : this.#target(path))
    while (!statSync(parent, { throwIfNoEntry: false })) parent = dirname(parent)
    try {
      accessSync(parent, constants.W_OK)
      return undefined
    } catch (error) {
      const { code } = error as NodeJS.ErrnoException
      if (code === 'EROFS') return `${parent} is on a read-only file system`
      return `this user is not allowed to write to ${parent}`
    }
  }

  #inDirectory(file: string, work: (entry: string) => void): void {
    using held = this.#hold(file, holdNewPath)
    try {
      work(held.alias)
    } catch (error) {
      throw errorAt(file, error)
    }
  }

  /** A user may own another program's settings or their directory, and could swap in a link between two steps. */
  #hold(file: string, hold: typeof holdPath): ReturnType<typeof holdPath> {
    return this.isMachine && hasProc() ? hold(file) : { alias: file, [Symbol.dispose]: () => undefined }
  }

  /** Resolves a final symlink. In an image it is refused instead, because it refers to the future machine. */
  #target(path: string): string {
    const here = this.at(path)
    if (!lstatSync(here, { throwIfNoEntry: false })?.isSymbolicLink()) return here
    try {
      if (this.isMachine) return hasProc() ? realPathOf(here) : resolveLinks(here)
    } catch {
      // It dangles, or another user could have placed it.
    }
    throw new AgentError('taken', `${here} is a link that leads nowhere, or that root must not follow`, {
      next: 'Replace it with a regular file.',
    })
  }
}

export const AS_ROOT = 'Run it as root, with sudo.'

export function hashOf(bytes: Buffer): string {
  return createHash('sha256').update(bytes).digest('hex')
}

/** Holding a path needs it. A chroot in which an image is built may lack it, but has no other users. */
function hasProc(): boolean {
  return existsSync('/proc/self/fd')
}

function temporaryOf(file: string): string {
  return join(dirname(file), `.${basename(file)}.undernet-new`)
}
