/**
 * Remembers the mount points above and inside a folder, across runs. Without its disk, a published folder looks as if its files had been
 * deleted, and a mirror would be written to the disk underneath. Paths are absolute, with one character per byte.
 */
import { statSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { pathText } from '../../../../../protocols/artifact/tree.ts'
import { AgentError } from '../../../../base/error.ts'
import { unlessGone } from './directory.ts'
import { Notes } from './notes.ts'

export class Mounts {
  readonly #folder: string
  readonly #notes: Notes<string[]>
  /** For a user without a cache directory. */
  #unsaved: string[] | undefined

  constructor(folder: string) {
    this.#folder = Buffer.from(folder).toString('latin1')
    this.#notes = new Notes('mounts', folder)
  }

  /** A mount point inside the folder may be deleted, like any directory. @throws {AgentError} `not-found`, on which a service restarts. */
  check(): void {
    const isDeleted = (path: string) => path.length > this.#folder.length && deviceOf(path) === undefined
    const lost = this.#known().find((path) => !isMountPoint(path) && !isDeleted(path))
    if (lost === undefined) return
    const remedy = this.#unsaved ? 'restart this command' : `delete ${this.#notes.path()}`
    throw new AgentError(
      'not-found',
      `the disk at ${pathText(lost)} is no longer mounted (if it is gone for good, ${remedy})`,
    )
  }

  /** Checks, then records the current mount points. `directories` are relative to the folder. */
  update(directories: readonly string[] = []): void {
    const paths = directories.map((path) => join(this.#folder, path))
    for (let path = this.#folder; path !== '/'; path = dirname(path)) paths.push(path)
    const known = this.#known()
    const mounts = [...new Set([...known, ...paths])].filter(isMountPoint)
    this.check()
    if (mounts.join('\0') !== known.join('\0')) this.#unsaved = this.#notes.write(mounts) ? undefined : mounts
  }

  #known(): string[] {
    return this.#unsaved ?? this.#notes.read() ?? []
  }
}

/** Device numbers change between boots, so only their boundaries count. */
function isMountPoint(path: string): boolean {
  const device = deviceOf(path)
  return device !== undefined && device !== deviceOf(dirname(path))
}

function deviceOf(path: string): number | undefined {
  return unlessGone(() => statSync(Buffer.from(path, 'latin1')).dev)
}
