/** The programs that the helper runs. */
import { spawn } from 'node:child_process'
import { AgentError } from '../../../base/error.ts'
import { codeOf } from './kernel.ts'

/** The end of a program's error output is kept for the message. */
const COMPLAINT_CHARACTERS_MAX = 1_000

/** `done` resolves with undefined or the failure, once the program has gone. Aborting kills it. */
export function launch(program: string, words: readonly string[], signal?: AbortSignal) {
  const env = { PATH: process.env.PATH, LC_ALL: 'C' }
  const child = spawn(program, words, { env, cwd: '/', signal, killSignal: 'SIGKILL' })
  let [complaint, isMissing] = ['', false]
  child.stderr.setEncoding('latin1').on('data', (text: string) => {
    complaint = (complaint + text).slice(-COMPLAINT_CHARACTERS_MAX)
  })
  child.on('error', (error) => {
    isMissing ||= codeOf(error) === 'ENOENT'
  })
  // Its exit status tells why it stopped reading.
  child.stdin.on('error', () => {})
  const done = new Promise<AgentError | undefined>((resolve) => {
    child.on('close', (status) => {
      if (status === 0) return resolve(undefined)
      const next = '`sudo agent install --volumes` says what to install.'
      if (isMissing) return resolve(new AgentError('failed', `volumes need the program ${program}`, { next }))
      const reason = complaint.replace(/[^ -~]+/g, ' ').trim() || 'it was stopped'
      const code = /No space left on device$/m.test(complaint) ? 'limit' : 'failed'
      resolve(new AgentError(code, `${program} failed: ${reason}`))
    })
  })
  return { pid: child.pid, input: child.stdin, output: child.stdout, done }
}

/** Returns the output. */
export async function run(program: string, ...words: string[]): Promise<string> {
  const { input, output, done } = launch(program, words)
  input.end()
  const [chunks, failure] = await Promise.all([output.toArray(), done])
  if (failure) throw failure
  return Buffer.concat(chunks).toString()
}
