/** Access to the local machine's programs, files and resolver, which tests replace. */

import { existsSync } from 'node:fs'
import { userInfo } from 'node:os'
import { runProgram } from '../../../base/program.ts'
import { readSettings } from '../../../linux/files/read-settings.ts'

/** These programs only read a few files; one that takes longer is stuck for unrelated reasons. */
const ANSWER_MS_MAX = 10_000
/** Fits the log of a bug report, even if every entry has several fields of the greatest length (log.ts). */
const OUTPUT_BYTES_MAX = 32 * 1024 * 1024
/**
 * The user who started the command. After root drops to a state directory's owner (state/owner.ts), it must not start programs: the owner's
 * other processes could hijack them and type into root's terminal.
 */
const USER = process.getuid?.()

export type Machine = {
  /** A program's output; undefined if it is not installed, null if it failed. */
  run(
    command: string,
    args: readonly string[],
    env?: Readonly<Record<string, string>>,
  ): Promise<string | null | undefined>
  /** A file's text; undefined if it is missing or unreadable. */
  read(path: string): string | undefined
  exists(path: string): boolean
  /** Whether the machine's resolver finds a zone. */
  hasZone(name: string): Promise<boolean>
  user(): string
}

export const thisMachine: Machine = {
  async run(command, args, env = {}) {
    if (process.getuid?.() !== USER) throw new Error(`refusing to run ${command} after switching to another user`)
    const options = { msMax: ANSWER_MS_MAX, outputBytesMax: OUTPUT_BYTES_MAX, env: { ...process.env, ...env } }
    const { status, stdout } = await runProgram(command, args, options)
    return status === 0 ? stdout : status === 'missing' ? undefined : null
  },
  read: readSettings,
  exists: existsSync,
  hasZone: async (name) => {
    const { Resolver } = await import('node:dns/promises')
    return await new Resolver({ timeout: 1_500, tries: 1 }).resolveSoa(name).then(
      () => true,
      () => false,
    )
  },
  user: () => {
    try {
      return userInfo().username
    } catch {
      // Containers often run under a uid without an account.
      return `uid ${process.getuid?.()}`
    }
  },
}
