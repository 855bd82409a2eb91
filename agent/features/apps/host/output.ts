/**
 * Looks into a container of this node: its last output, its use of resources, and commands run inside it.
 *
 * Known gap: a command that drops UNDERNET_EXEC or changes its user survives the end of its stream, as do all if the
 * container has no honest shell.
 */
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { RequestOf, RunInput, Usage } from '../../../../protocols/run/exchange.ts'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import { AgentError } from '../../../base/error.ts'
import { inspect, type Output, outputOf } from '../podman/containers.ts'
import type { Podman } from '../podman/podman.ts'

/** Shown when a start fails. */
const LAST = { lines: 10, lengthMax: 2_000, msMax: 5_000 }
/** CPU use is the difference of two readings. */
const SAMPLE_MS = 500
/** Podman notes a command's exit code shortly after its output has ended. */
const EXIT_CODE = { everyMs: 20, triesMax: 250 }
/** A command whose stream is cut has `graceMs` to end by itself. `msMax` is for the whole attempt. */
const ENDING = { graceMs: 1_000, msMax: 10_000 }
/** Sends the signal $2 to each process that has $1 in its environment. `read` skips the zero bytes there, so no other program is needed. */
const SIGNAL_SCRIPT = `for p in /proc/[0-9]*; do
  while IFS= read -r line || [ -n "$line" ]; do case $line in *"$1"*) kill -s "$2" "\${p#/proc/}"; break; esac; done < "$p/environ"
  line=
done`

type Io = { input: AsyncIterable<RunInput>; emit: (output: Output) => Promise<void> }
/** `mark` is a variable that the command and its children inherit. */
type Marked = RequestOf<'exec'> & { mark: string }

/** The end of the log, indented for an error message. Never rejects. */
export async function lastOutput(podman: Podman, container: string): Promise<string> {
  let text = ''
  try {
    const call = { query: { stdout: true, stderr: true, tail: LAST.lines }, signal: withTimeout(LAST.msMax) }
    for await (const { bytes } of outputOf(await podman.stream('GET', `/containers/${container}/logs`, call)))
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

/** Runs a command in the container, and resolves with its exit code. If the signal fires first, the command and its children are ended. */
export async function execIn(
  podman: Podman,
  container: string,
  request: RequestOf<'exec'>,
  io: Io,
  signal: AbortSignal,
): Promise<number> {
  const mark = `UNDERNET_EXEC=${randomUUID()}`
  try {
    return await attend(podman, container, { ...request, mark }, io, signal)
  } catch (error) {
    // The container may have ended, or have no shell.
    if (signal.aborted) await endMarked(podman, container, { ...request, mark }).catch(() => undefined)
    throw error
  }
}

/** Feeds the container's own program, and resolves when that has ended. Its output goes to its log. */
export async function feedContainer(
  podman: Podman,
  container: string,
  { terminal }: RequestOf<'exec'>,
  { input, signal }: { input: AsyncIterable<RunInput>; signal: AbortSignal },
): Promise<void> {
  const path = `/containers/${container}`
  try {
    // Podman hangs up at once on a terminal whose output nobody wants.
    const query = { stream: true, stdin: true, stdout: terminal !== undefined, stderr: false, detachKeys: '' }
    const socket = await podman.upgrade(`${path}/attach`, { query, signal })
    using _aborting = onAbort(signal, () => socket.destroy())
    const closed = new Promise((resolve) => socket.once('close', resolve))
    // Input that nobody reads any more is no failure of the program.
    socket.on('error', () => undefined).resume()
    feed(podman, path, socket, input).catch(() => undefined)
    const size = terminal && { h: terminal.rows, w: terminal.columns }
    if (size) await podman.call('POST', `${path}/resize`, { query: size }).catch(() => undefined)
    await closed
  } catch (error) {
    if (signal.aborted || (await inspect(podman, container))?.State.Running) throw error
  }
}

/** Podman cannot signal a command, and its processes belong to another user than the agent. So the container's shell does it. */
async function endMarked(podman: Podman, container: string, { user, mark }: Marked): Promise<void> {
  const signal = withTimeout(ENDING.msMax)
  const send = async (name: string) => {
    const json = { Cmd: ['/bin/sh', '-c', SIGNAL_SCRIPT, 'sh', mark, name], User: user, AttachStdout: true }
    const { Id } = await podman.call<{ Id: string }>('POST', `/containers/${container}/exec`, { json, signal })
    const socket = await podman.upgrade(`/exec/${Id}/start`, { json: {}, signal })
    await once(socket.resume(), 'end', { signal }).finally(() => socket.destroy())
  }
  await send('TERM')
  await delay(ENDING.graceMs)
  await send('KILL')
}

async function attend(
  podman: Podman,
  container: string,
  { command, user, terminal, mark }: Marked,
  { input, emit }: Io,
  signal: AbortSignal,
): Promise<number> {
  const Tty = terminal !== undefined
  const attached = { AttachStdin: true, AttachStdout: true, AttachStderr: true, DetachKeys: '' }
  const json = { ...attached, Cmd: command, User: user, Tty, Env: Tty ? [mark, 'TERM=xterm'] : [mark] }
  const { Id } = await podman.call<{ Id: string }>('POST', `/containers/${container}/exec`, { json, signal })
  const size = terminal && { h: terminal.rows, w: terminal.columns }
  const socket = await podman.upgrade(`/exec/${Id}/start`, { json: { Tty, ...size }, signal })
  using _aborting = onAbort(signal, () => socket.destroy())
  try {
    socket.on('error', () => undefined)
    // Input that nobody reads any more is no failure of the command.
    feed(podman, `/exec/${Id}`, socket, input).catch(() => undefined)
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

/** `path` is that of the command or container. */
async function feed(podman: Podman, path: string, socket: Socket, input: AsyncIterable<RunInput>): Promise<void> {
  const closed = new AbortController()
  socket.once('close', () => closed.abort())
  for await (const message of input) {
    if (message.type === 'end') socket.end()
    else if (message.type === 'resize') {
      const query = { h: message.rows, w: message.columns }
      await podman.call('POST', `${path}/resize`, { query }).catch(() => undefined)
    } else if (!socket.write(message.bytes)) await once(socket, 'drain', { signal: closed.signal })
  }
}
