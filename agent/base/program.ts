/** Runs another program to its end, and collects its output. Code that streams a program's output uses `spawn`. */
import { execFile } from 'node:child_process'
import { onAbort } from './abort.ts'

const OUTPUT_BYTES_MAX = 64 * 1024 * 1024

type ProgramOptions = {
  input?: string
  env?: NodeJS.ProcessEnv
  cwd?: string
  msMax: number
  outputBytesMax?: number
  signal?: AbortSignal | undefined
  /** What stops the program when a limit is reached or the signal fires. */
  killSignal?: NodeJS.Signals
}

/** `missing`: the program is not installed. `late`: it took longer than `msMax`. `stopped`: it ended without a status. */
type Outcome = { status: number | 'missing' | 'late' | 'stopped'; stdout: string; stderr: string }

/** The program starts before this returns. @throws only the signal's reason, once the program has ended */
export async function runProgram(program: string, words: readonly string[], options: ProgramOptions): Promise<Outcome> {
  const { input = '', msMax: timeout, outputBytesMax: maxBuffer = OUTPUT_BYTES_MAX, signal, ...rest } = options
  signal?.throwIfAborted()
  const { promise, resolve } = Promise.withResolvers<Outcome>()
  const child = execFile(program, words, { ...rest, timeout, maxBuffer }, (error, stdout, stderr) => {
    const { code = 0, killed } = error ?? {}
    const status = killed ? 'late' : typeof code === 'number' ? code : code === 'ENOENT' ? 'missing' : 'stopped'
    resolve({ status, stdout, stderr })
  })
  // The exit status tells why the program stopped reading.
  child.stdin?.on('error', () => undefined).end(input)
  using _stopping = onAbort(signal, () => {
    // The program's own children may keep the pipes open.
    for (const pipe of [child.stdout, child.stderr]) pipe?.destroy()
    child.kill(options.killSignal)
  })
  const outcome = await promise
  signal?.throwIfAborted()
  return outcome
}
