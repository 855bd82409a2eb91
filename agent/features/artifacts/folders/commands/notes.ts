/**
 * What the commands remember about a folder or file between runs. It is kept in the user's cache directory, out of reach of the agent and of
 * publishers. Losing it is safe: files are hashed again, and an update treats every file that differs as the user's own.
 *
 * A file has one value on each line, so that a small change can be appended.
 */

import { hash } from 'node:crypto'
import {
  appendFileSync,
  closeSync,
  lstatSync,
  mkdirSync,
  openSync,
  readFileSync,
  readSync,
  renameSync,
  writeFileSync,
} from 'node:fs'
import { homedir } from 'node:os'
import { join } from 'node:path'
import { AgentError } from '../../../../base/error.ts'
import { otherOwner } from '../../../../engine/state/owner.ts'
import { lockFile } from '../../../../linux/files/file-lock.ts'
import { refusePlantedAbove } from '../../../../linux/files/shared-directory.ts'
import { stampOf } from './directory.ts'

export const NOTES_DIRECTORY = 'undernet-folders'

const FIRST_BYTES = 4_096

export class Notes<Value> {
  readonly #name: string

  constructor(kind: 'published' | 'received' | 'mounts' | 'named', subject: string) {
    this.#name = `${kind}-${hash('sha256', subject)}.json`
  }

  /** The first value. Later lines are not read, if it is short. */
  read(): Value | undefined {
    try {
      using stack = new DisposableStack()
      const start = Buffer.alloc(FIRST_BYTES)
      const end = start.subarray(0, readSync(stack.adopt(openSync(this.path(), 'r'), closeSync), start)).indexOf('\n')
      return end < 0 ? this.readAll()[0] : (JSON.parse(start.toString('utf8', 0, end)) as Value)
    } catch {
      return undefined
    }
  }

  /** Up to a line that a crash has cut short. */
  readAll(): Value[] {
    const values: Value[] = []
    try {
      for (const line of readFileSync(this.path(), 'utf8').split('\n')) values.push(JSON.parse(line) as Value)
    } catch {
      // Losing the rest is safe.
    }
    return values
  }

  /** Changes whenever the file does. */
  stamp(): string | undefined {
    try {
      return stampOf(lstatSync(this.path()))
    } catch {
      return undefined
    }
  }

  /** Keeps this user's other commands out. Undefined without a writable cache directory. @throws {AgentError} as lockFile */
  async lock(conflict: string): Promise<Disposable | undefined> {
    try {
      return await lockFile(`${this.path()}.lock`, conflict)
    } catch (error) {
      if (error instanceof AgentError && error.code !== 'not-allowed') throw error
      return undefined
    }
  }

  /** Returns false if this user has no writable cache directory. */
  write(...values: Value[]): boolean {
    try {
      const path = this.path()
      writeFileSync(`${path}.new`, values.map((one) => JSON.stringify(one)).join('\n'), { mode: 0o600, flush: true })
      renameSync(`${path}.new`, path)
      return true
    } catch {
      return false
    }
  }

  /** As `write`. The file must end with a whole line. */
  append(value: Value): boolean {
    try {
      appendFileSync(this.path(), `\n${JSON.stringify(value)}`, { mode: 0o600, flush: true })
      return true
    } catch {
      return false
    }
  }

  path(): string {
    const { XDG_CACHE_HOME } = process.env
    const chain = XDG_CACHE_HOME ? [XDG_CACHE_HOME, NOTES_DIRECTORY] : [homedir(), '.cache', NOTES_DIRECTORY]
    let path = ''
    for (const name of chain) {
      path = join(path, name)
      // Under sudo, these or the directories above them can be another user's.
      if (otherOwner(path) === undefined) mkdirSync(path, { recursive: true, mode: 0o700 })
      if (otherOwner(path, { mustExist: true }) !== undefined || lstatSync(path).uid !== process.getuid?.())
        throw new Error(`${path} belongs to another user`)
    }
    refusePlantedAbove(path)
    return join(path, this.#name)
  }
}
