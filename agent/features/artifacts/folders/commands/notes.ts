/**
 * What the commands remember about a folder or file between runs. It is kept in the user's cache directory, out of reach of the agent and of
 * publishers. Losing it is safe: files are hashed again, and an update treats every file that differs as the user's own.
 */
import { hash } from 'node:crypto'
import { lstatSync, mkdirSync, readFileSync, renameSync, writeFileSync } from 'node:fs'
import { homedir } from 'node:os'
import { join } from 'node:path'
import { AgentError } from '../../../../base/error.ts'
import { otherOwner } from '../../../../engine/state/owner.ts'
import { lockFile } from '../../../../linux/files/file-lock.ts'
import { refusePlantedAbove } from '../../../../linux/files/shared-directory.ts'

export const NOTES_DIRECTORY = 'undernet-folders'

export class Notes<Value> {
  readonly #name: string

  constructor(kind: 'published' | 'received' | 'mounts' | 'named', subject: string) {
    this.#name = `${kind}-${hash('sha256', subject)}.json`
  }

  read(): Value | undefined {
    try {
      return JSON.parse(readFileSync(this.path(), 'utf8')) as Value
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
  write(value: Value): boolean {
    try {
      const path = this.path()
      writeFileSync(`${path}.new`, JSON.stringify(value), { mode: 0o600, flush: true })
      renameSync(`${path}.new`, path)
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
