/**
 * The operations that commands perform on a stopped agent's state directory.
 *
 * Root runs them in a helper process with limits, since an agent wrote the files. If another user owns the directory, it drops to that user, whose other processes can signal the
 * helper and could hijack any program it started, so it starts none and inherits nothing from root: no terminal, working directory, open files or environment
 * (except SUDO_UID, for held-path.ts).
 * Linux protects its memory because it began as root, and Node's signal-activated debugger is disabled.
 *
 * Known gap: with fs.suid_dumpable = 1, the directory's owner can trace that process, and read a backup's passphrase.
 */

import { spawn } from 'node:child_process'
import { readFileSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import { AgentError } from '../../../base/error.ts'
import { every } from '../../../base/loop.ts'
import { printable } from '../../../base/printable.ts'
import { openHeld } from '../../../linux/files/held-path.ts'
import type { Explained } from '../../../tools/cli/explained.ts'
import { SERVICE_STATE } from '../../../tools/config/paths.ts'

/** A response holds only findings about a few databases, or some paths. */
const ANSWER_BYTES_MAX = 256 * 1024
/** The directory's owner can suspend the helper. Checking the largest databases takes minutes. A restore has no limit, since it reads all content. */
const WORK_MS_MAX = 60 * 60_000
/** Within that limit, the helper gets this long, and a second for each mebibyte that it reads. A planted pipe or query would never end. */
const STALL_MS_MAX = 60_000
/** The helper runs outside the service's limits. Deriving a backup's key takes up to 1 GiB. */
const MEMORY_KIB_MAX = 1_536 * 1024
const WATCH_MS = 100
/** What to do when the helper exceeds a limit. */
const RESTORE = 'A file there is damaged or was planted. Stop the agent, and run `sudo agent restore FILE --replace`.'
const MOVE_ASIDE = `It has too many files, which an intruder may have planted. Move it aside, and restore again. For the service: \`sudo mkdir -m 700 ${SERVICE_STATE}.old && sudo mv ${SERVICE_STATE} ${SERVICE_STATE}.old/\`. Its keys, content and other members’ restic backups stay in the old directory until you delete it.`
const ENDING_SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP']
const PROCESS = new URL(import.meta.url.endsWith('.ts') ? './state-process.ts' : './state-process.js', import.meta.url)

/** Each operation loads its code and opens any root-only files before it drops privileges. */
const WORK = {
  examine: async ({ directory }: { directory: string }) => {
    const [{ examine }, { examineState }] = await Promise.all([
      import('./checks.ts'),
      import('../../../engine/state/examine.ts'),
    ])
    const { becomeOwner } = await owners()
    becomeOwner(directory)
    return examine(directory, examineState)
  },
  restore: async (options: import('./restore.ts').RestoreOptions & { trustedOwners: number[]; pid?: number }) => {
    const [{ restoreBackup }, { becomeOwner }] = await Promise.all([import('./restore.ts'), owners()])
    await using backup = await openHeld(options.file, options.pid)
    if ((await backup.stat()).isDirectory())
      throw new AgentError('usage', `${options.file} is a directory`, {
        next: 'Name the file that `agent backup` wrote.',
      })
    becomeOwner(options.directory, options.trustedOwners)
    return await restoreBackup(options, backup)
  },
  undoUpgrade: async ({ directory }: { directory: string }) => {
    const [{ undoUpgrade }, { becomeOwner }] = await Promise.all([import('./restore.ts'), owners()])
    becomeOwner(directory)
    return undoUpgrade(directory)
  },
}

type Name = keyof typeof WORK
type Options<N extends Name> = Parameters<(typeof WORK)[N]>[0]
type Result<N extends Name> = Awaited<ReturnType<(typeof WORK)[N]>>
export type Answer = { result: unknown } | { error: Explained }

/** @throws {AgentError} the operation's error; `not-allowed` if the directory has no owner that root can safely become */
export async function workOnState<N extends Name>(name: N, options: Options<N>): Promise<Result<N>> {
  if (process.getuid?.() !== 0) return await workHere(name, options)
  const [msMax, advice] = name === 'restore' ? [undefined, MOVE_ASIDE] : [WORK_MS_MAX, RESTORE]
  const answer = await askProcess(JSON.stringify([name, options]), msMax, advice)
  if (answer === undefined)
    throw new AgentError('failed', `the helper process for ${options.directory} exited without a result`, {
      next: 'The directory’s owner may have killed it. Run the command again.',
    })
  if ('result' in answer) return answer.result as Result<N>
  const { code, message, next } = answer.error
  throw new AgentError(code, message, next === undefined ? {} : { next })
}

/** Runs the operation in this process, which stays the directory's owner afterwards. */
export async function workHere<N extends Name>(name: N, options: Options<N>): Promise<Result<N>> {
  const work = WORK[name] as (options: Options<N>) => Promise<Result<N>>
  return await work(options)
}

/** The owner may control the response, as with a running agent, so it is only displayed and never acted on. */
async function askProcess(request: string, msMax: number | undefined, next: string): Promise<Answer | undefined> {
  const child = spawn(process.execPath, ['--disable-sigusr1', fileURLToPath(PROCESS)], {
    // A new session has no controlling terminal.
    detached: true,
    env: { SUDO_UID: process.env.SUDO_UID },
    timeout: msMax,
    killSignal: 'SIGKILL',
    stdio: ['pipe', 'pipe', 'ignore'],
  })
  // The terminal's signals do not reach the helper, and it cannot notice a closed pipe while it is blocked.
  const end = (signal: NodeJS.Signals) => {
    child.kill('SIGKILL')
    process.kill(process.pid, signal)
  }
  for (const signal of ENDING_SIGNALS) process.once(signal, end)
  try {
    const { promise: failed, reject } = Promise.withResolvers<never>()
    child.once('error', reject)
    const startedMs = performance.now()
    using _watching = every(WATCH_MS, () => {
      const excess = excessOf(child.pid, msMax === undefined ? 0 : performance.now() - startedMs)
      if (excess === undefined) return
      reject(new AgentError('limit', `reading the state directory took ${excess}`, { next }))
    })
    // A failed write shows up in the response.
    child.stdin.on('error', () => undefined)
    // The pipe stays open, so that the helper exits when this command does.
    child.stdin.write(`${request}\n`)
    const text = await Promise.race([readAll(child.stdout), failed])
    return answerIn(text)
  } finally {
    for (const signal of ENDING_SIGNALS) process.off(signal, end)
    child.kill('SIGKILL')
  }
}

/** Undefined if the helper was killed before it had finished. */
function answerIn(text: string): Answer | undefined {
  try {
    return JSON.parse(text, (_, value: unknown) => (typeof value === 'string' ? printable(value) : value)) as Answer
  } catch {
    return undefined
  }
}

function excessOf(pid: number | undefined, elapsedMs: number): string | undefined {
  const read = (file: string, field: string) =>
    Number(new RegExp(`(?:^|\n)${field}:\\s*(\\d+)`).exec(readFileSync(`/proc/${pid}/${file}`, 'latin1'))?.[1])
  try {
    if (read('status', 'VmRSS') + read('status', 'VmSwap') > MEMORY_KIB_MAX) return 'too much memory'
    return elapsedMs > STALL_MS_MAX + (1_000 * read('io', 'rchar')) / 2 ** 20 ? 'too long' : undefined
  } catch {
    // It has exited, or root lacks CAP_SYS_PTRACE.
    return undefined
  }
}

async function readAll(output: AsyncIterable<Buffer>): Promise<string> {
  const chunks: Buffer[] = []
  let sizeBytes = 0
  for await (const chunk of output) {
    sizeBytes += chunk.byteLength
    if (sizeBytes > ANSWER_BYTES_MAX) throw new AgentError('limit', 'the report on the state directory is too large')
    chunks.push(chunk)
  }
  return Buffer.concat(chunks).toString()
}

async function owners() {
  return await import('../../../engine/state/owner.ts')
}
