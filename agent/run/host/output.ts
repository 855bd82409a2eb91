/** Looks into a container of this node: its log, its use of resources, and commands run inside it. */
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { RequestOf, RunInput, Usage } from '../../../protocols/run/exchange.ts'
import { onAbort, withTimeout } from '../../abort.ts'
import { AgentError } from '../../error.ts'
import { type Output, outputOf } from '../../podman/containers.ts'
import type { Podman } from '../../podman/podman.ts'

/** Shown when a start fails. */
const LAST = { lines: 10, lengthMax: 2_000, msMax: 5_000 }
/** CPU use is the difference of two readings. */
const SAMPLE_MS = 500
/** Podman notes a command's exit code shortly after its output has ended. */
const EXIT_CODE = { everyMs: 20, triesMax: 250 }

type Emit = (output: Output) => Promise<void>

export async function* logOf(
  podman: Podman,
  container: string,
  { follow, tail }: { follow: boolean; tail?: number },
  signal: AbortSignal,
): AsyncGenerator<Output> {
  const query = { stdout: true, stderr: true, follow, tail }
  yield* outputOf(await podman.stream('GET', `/containers/${container}/logs`, { query, signal }))
}

/** The end of the log, indented for an error message. Never rejects. */
export async function lastOutput(podman: Podman, container: string): Promise<string> {
  let text = ''
  try {
    for await (const { bytes } of logOf(
      podman,
      container,
      { follow: false, tail: LAST.lines },
      withTimeout(LAST.msMax),
    ))
      text = (text + Buffer.from(bytes).toString()).slice(-LAST.lengthMax)
  } catch {
    // The failed start is what matters.
  }
  return text.trimEnd().replace(/^(?=.)/gm, '  ')
}

export async function usageOf(podman: Podman, container: string, signal: AbortSignal): Promise<Usage> {
  type Stats = { Stats: { CPUNano: number; MemUsage: number; PIDs: number }[] | null }
  const read = async () => {
    const query = { containers: container, stream: false }
    const { Stats } = await podman.call<Stats>('GET', '/containers/stats', { query, signal })
    return { CPUNano: 0, MemUsage: 0, PIDs: 0, ...Stats?.[0], atMs: performance.now() }
  }
  if (!(await podman.engine()).controllers.includes('memory')) return await usageByProcess(podman, container, signal)
  const first = await read()
  await delay(SAMPLE_MS, undefined, { signal })
  const { CPUNano, MemUsage, PIDs, atMs } = await read()
  const cpuPercent = Math.max(0, Math.round((CPUNano - first.CPUNano) / 1e4 / (atMs - first.atMs)))
  return { cpuPercent, memoryBytes: MemUsage, processes: PIDs }
}

/** For a container without a cgroup of its own. Its CPU use is then the average since each process started. */
async function usageByProcess(podman: Podman, container: string, signal: AbortSignal): Promise<Usage> {
  const call = { query: { ps_args: 'pcpu,rss' }, signal }
  const { Processes } = await podman.call<{ Processes: string[][] }>('GET', `/containers/${container}/top`, call)
  const sum = (column: number) => Math.round(Processes.reduce((total, row) => total + (Number(row[column]) || 0), 0))
  return { cpuPercent: sum(0), memoryBytes: sum(1) * 1_024, processes: Processes.length }
}

/** Runs a command in the container, and resolves with its exit code. */
export async function execIn(
  podman: Podman,
  container: string,
  { command, user, terminal }: RequestOf<'exec'>,
  { input, emit }: { input: AsyncIterable<RunInput>; emit: Emit },
  signal: AbortSignal,
): Promise<number> {
  const Tty = terminal !== undefined
  const attached = { AttachStdin: true, AttachStdout: true, AttachStderr: true, DetachKeys: '' }
  const json = { ...attached, Cmd: command, User: user, Tty, Env: Tty ? ['TERM=xterm'] : [] }
  const { Id } = await podman.call<{ Id: string }>('POST', `/containers/${container}/exec`, { json, signal })
  const size = terminal && { h: terminal.rows, w: terminal.columns }
  const socket = await podman.upgrade(`/exec/${Id}/start`, { json: { Tty, ...size }, signal })
  using _aborting = onAbort(signal, () => socket.destroy())
  try {
    socket.on('error', () => undefined)
    // Input that nobody reads any more is no failure of the command.
    feed(podman, Id, socket, input).catch(() => undefined)
    if (Tty) for await (const bytes of socket as AsyncIterable<Buffer>) await emit({ stream: 'stdout', bytes })
    else for await (const output of outputOf(socket)) await emit(output)
  } catch (error) {
    // Podman resets the connection if the command leaves input unread.
    if (!['ECONNRESET', 'EPIPE'].includes((error as NodeJS.ErrnoException).code ?? '')) throw error
  } finally {
    socket.destroy()
  }
  for (let tries = 0; tries < EXIT_CODE.triesMax; tries++) {
    const state = await podman.call<{ Running: boolean; ExitCode: number }>('GET', `/exec/${Id}/json`, { signal })
    if (!state.Running) return state.ExitCode
    await delay(EXIT_CODE.everyMs, undefined, { signal })
  }
  throw new AgentError('failed', 'the command closed its output, but is still running')
}

async function feed(podman: Podman, id: string, socket: Socket, input: AsyncIterable<RunInput>): Promise<void> {
  const closed = new AbortController()
  socket.once('close', () => closed.abort())
  for await (const message of input) {
    if (message.type === 'end') socket.end()
    else if (message.type === 'resize') {
      const query = { h: message.rows, w: message.columns }
      await podman.call('POST', `/exec/${id}/resize`, { query }).catch(() => undefined)
    } else if (!socket.write(message.bytes)) await once(socket, 'drain', { signal: closed.signal })
  }
}
