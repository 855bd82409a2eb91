/** Runs `ip`, `nft`, `wg` and `wireguard-go` for the helper. */

import { AsyncLocalStorage } from 'node:async_hooks'
import { AgentError } from '../../../base/error.ts'
import { runProgram } from '../../../base/program.ts'

const RUN_MS_MAX = 60_000
const COMPLAINT_LENGTH_MAX = 300
const ABSENT = /does not exist|no such device|cannot find device/i
const NO_IPV6 = /not supported/i
const PACKAGES: Record<string, string> = { ip: 'iproute2', nft: 'nftables', wg: 'wireguard-tools' }

export type Result = { output: string; complaint: string | undefined }

const signals = new AsyncLocalStorage<AbortSignal | undefined>()

/** When the signal fires, the program that `work` is running is killed, and it can start no other. */
export function withSignal<T>(signal: AbortSignal | undefined, work: () => T): T {
  return signals.run(signal, work)
}

/** `complaint` is set if the program fails. @throws {AgentError} `not-found` if it is not installed */
export async function attempt(program: string, words: readonly string[], input = ''): Promise<Result> {
  const env = { PATH: process.env.PATH, LC_ALL: 'C' }
  const options = {
    input,
    env,
    cwd: '/',
    msMax: RUN_MS_MAX,
    signal: signals.getStore(),
    killSignal: 'SIGKILL',
  } as const
  const { status, stdout, stderr } = await runProgram(program, words, options)
  if (status === 'missing') {
    const next = `Install the package ${PACKAGES[program] ?? program}.`
    throw new AgentError('not-found', `the VPN needs the program ${program}`, { next })
  }
  const complaint = stderr.trim().split('\n')[0]?.slice(0, COMPLAINT_LENGTH_MAX) || 'it was stopped'
  return { output: stdout, complaint: status === 0 ? undefined : complaint }
}

/** Returns the output. @throws {AgentError} */
export async function run(program: string, words: readonly string[], input?: string): Promise<string> {
  const { output, complaint } = await attempt(program, words, input)
  if (complaint !== undefined) throw new AgentError('failed', `${program} failed: ${complaint}`)
  return output
}

/**
 * What `ip` lists; nothing if the device, the table or IPv6 does not exist.
 * @throws {AgentError} for any other failure: callers would take an empty list for the truth, and remove the firewall of links that still exist
 */
export async function listed<T>(...words: string[]): Promise<T[]> {
  const { output, complaint } = await attempt('ip', ['-json', ...words])
  if (complaint === undefined) return output.trim() === '' ? [] : (JSON.parse(output) as T[])
  if (ABSENT.test(complaint) || NO_IPV6.test(complaint)) return []
  throw new AgentError('failed', `ip failed: ${complaint}`)
}

/** Succeeds if there is no such device. @throws {AgentError} since its firewall must stay while it does */
export async function deleteLink(device: string): Promise<void> {
  const { complaint } = await attempt('ip', ['link', 'del', device])
  if (complaint !== undefined && !ABSENT.test(complaint)) throw new AgentError('failed', `ip failed: ${complaint}`)
}
