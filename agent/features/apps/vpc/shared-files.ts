/** The files that the agent shares with containers, in the directory `run_sockets`. They outlive the agent, but not a reboot. */
import { createHash } from 'node:crypto'
import {
  chmodSync,
  closeSync,
  constants,
  fchmodSync,
  fstatSync,
  ftruncateSync,
  mkdirSync,
  openSync,
  readdirSync,
  readFileSync,
  readlinkSync,
  rmSync,
  symlinkSync,
  writeSync,
} from 'node:fs'
import { join } from 'node:path'
import { AgentError, reasonOf } from '../../../base/error.ts'

/** To another container's network namespace, /etc/hosts and /etc/resolv.conf. */
export type Link = 'net' | 'etch' | 'etcr'

export class SharedFiles {
  readonly directory: string
  readonly #owner: string

  constructor(directory: string, owner: string) {
    this.directory = directory
    this.#owner = owner
  }

  /** A file that belongs to a container or network. The name is short, because a socket's path is limited to 107 bytes. */
  pathOf(subject: string, extension: 'sock' | 'd' | 'hosts' | 'json' | Link): string {
    return join(this.directory, `${this.#stemOf(subject)}.${extension}`)
  }

  /** Creates the subject's directory, which Podman's user can enter. */
  directoryOf(subject: string): string {
    const path = this.pathOf(subject, 'd')
    mkdirSync(path, { recursive: true })
    chmodSync(path, 0o755)
    return path
  }

  /** What was written as `json`. Undefined after a reboot. */
  read<T>(subject: string): T | undefined {
    try {
      return JSON.parse(readFileSync(this.pathOf(subject, 'json'), 'utf8')) as T
    } catch {
      return undefined
    }
  }

  /** Writes in place, since a mount would keep showing a replaced file. A reader never finds it empty. @throws {AgentError} `failed` */
  write(subject: string, extension: 'hosts' | 'json', text: string): void {
    try {
      const fd = openSync(this.pathOf(subject, extension), constants.O_WRONLY | constants.O_CREAT)
      try {
        fchmodSync(fd, 0o644)
        writeSync(fd, text.padEnd(fstatSync(fd).size, '\n'))
        ftruncateSync(fd, text.length)
      } finally {
        closeSync(fd)
      }
    } catch (cause) {
      throw new AgentError('failed', `cannot write to ${this.directory}: ${reasonOf(cause)}`, {
        cause,
        next: 'Run `sudo agent install --run` on that machine, or set `run_sockets` in its configuration.',
      })
    }
  }

  link(subject: string, extension: Link, target: string): void {
    rmSync(this.pathOf(subject, extension), { force: true })
    symlinkSync(target, this.pathOf(subject, extension))
  }

  targetOf(subject: string, extension: Link): string | undefined {
    try {
      return readlinkSync(this.pathOf(subject, extension), 'buffer').toString()
    } catch {
      return undefined
    }
  }

  /** Deletes the files of all other subjects. */
  keep(subjects: readonly string[]): void {
    const kept = new Set(subjects.map((one) => this.#stemOf(one)))
    // The directory is missing if nothing was ever written.
    for (const name of namesIn(this.directory))
      if (name.startsWith(this.#owner) && !kept.has(name.replace(/\..*/, '')))
        rmSync(join(this.directory, name), { force: true, recursive: true })
  }

  #stemOf(subject: string): string {
    return `${this.#owner}-${createHash('sha256').update(subject).digest('hex').slice(0, 20)}`
  }
}

function namesIn(directory: string): string[] {
  try {
    return readdirSync(directory)
  } catch {
    return []
  }
}
