/** The names of the volumes that each user's Podman has learnt of, and has not removed. They are kept in a file beside the images. */
import { readFileSync } from 'node:fs'
import { rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { reasonOf } from '../../../base/error.ts'
import { Turns } from '../../../base/turns.ts'
import { accountOf } from '../../../tools/http/accounts.ts'

/** For all users together. Above it, the user with the most names loses the newest. */
const NAMES_MAX = 4_096

export class KnownVolumes {
  readonly #path: string
  /** As in the file: the user's id, a space and the name. */
  readonly #lines = new Set<string>()
  readonly #writes = new Turns()

  constructor(directory: string) {
    this.#path = join(directory, 'podman.txt')
    try {
      for (const line of readFileSync(this.#path, 'utf8').split('\n')) if (line !== '') this.#lines.add(line)
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'ENOENT') throw error
    }
  }

  of(uid: string): string[] {
    return [...this.#lines].flatMap((line) => (line.startsWith(`${uid} `) ? [line.slice(uid.length + 1)] : []))
  }

  async add(uid: string, names: readonly string[]): Promise<void> {
    const { size } = this.#lines
    for (const name of names) this.#lines.add(`${uid} ${name}`)
    if (this.#lines.size === size) return
    if (this.#lines.size > NAMES_MAX) this.#trim()
    await this.#write()
  }

  async delete(uid: string, name: string): Promise<void> {
    if (this.#lines.delete(`${uid} ${name}`)) await this.#write()
  }

  #trim(): void {
    const byUser = [...Map.groupBy(this.#lines, (line) => accountOf(Number.parseInt(line, 10))).values()]
    while (this.#lines.size > NAMES_MAX) {
      const most = byUser.reduce((most, one) => (one.length > most.length ? one : most))
      this.#lines.delete(most.pop() ?? '')
    }
  }

  /** A full disk must not fail Podman's call. */
  #write(): Promise<void> {
    return this.#writes.take(async () => {
      try {
        await writeFile(`${this.#path}.new`, [...this.#lines].join('\n'), { flush: true })
        await rename(`${this.#path}.new`, this.#path)
      } catch (error) {
        process.stderr.write(`${this.#path} cannot be written: ${reasonOf(error)}\n`)
      }
    })
  }
}
