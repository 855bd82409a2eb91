/** Looks into a container of this node: its log, its use of resources, and commands run inside it. */
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { RequestOf, RunInput, Usage } from '../../../protocols/run/exchange.ts'
import { onAbort, withTimeout } from '../../abort.ts'
import { showSize } from '../../cli/measures.ts'
import { AgentError } from '../../error.ts'
import { inspect, type Output, outputOf } from '../../podman/containers.ts'
import type { Podman } from '../../podman/podman.ts'
import { JOB_LOG_BYTES_MAX } from './container-spec.ts'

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
/** Of the time that Podman puts before a line, down to nanoseconds. */
const TIMESTAMP_LENGTH = 30
const NEWLINE = 0x0a

/** Output that is held back in case the log cannot be read again. Podman empties a server's log at this size. */
const LATE_BYTES_MAX = 16 * 1024 * 1024

/** `since` and `until` are times in ISO format. `onChunk` runs whenever output has arrived, before it is passed on. */
type Reading = {
  follow?: boolean
  tail?: number | undefined
  since?: string | undefined
  until?: string | undefined
  timestamps?: boolean
  onChunk?: () => Promise<void>
}
type Io = { input: AsyncIterable<RunInput>; emit: (output: Output) => Promise<void> }
/** `mark` is a variable that the command and its children inherit. */
type Marked = RequestOf<'exec'> & { mark: string }

export async function* logOf(
  podman: Podman,
  container: string,
  { onChunk, ...reading }: Reading,
  signal: AbortSignal,
): AsyncGenerator<Output> {
  const query = { stdout: true, stderr: true, ...reading }
  const response = await podman.stream('GET', `/containers/${container}/logs`, { query, signal })
  async function* chunks(): AsyncGenerator<Uint8Array> {
    for await (const chunk of response as AsyncIterable<Buffer>) {
      await onChunk?.()
      yield chunk
    }
  }
  try {
    yield* outputOf(chunks())
  } catch (cause) {
    signal.throwIfAborted()
    throw new AgentError('failed', 'the connection to Podman was lost, so the output is incomplete', { cause })
  }
}

/**
 * Follows a log to its last byte. Once the container has ended, Podman 4.3 drops lines at random from a log that is being followed. So what arrives
 * from then on is held back, the log is read again, and what was seen is skipped. If the container was removed or its log emptied, what was held
 * back is all there is.
 *
 * Both readings must begin at the same byte, so Podman cannot apply `tail`. For a job, it is counted here. For a server, that would be slow, and
 * both begin at the present.
 *
 * @throws {AgentError} `limit` if Podman has emptied a job's log meanwhile
 */
export async function* followLog(
  podman: Podman,
  container: string,
  { tail, isJob }: { tail: number | undefined; isJob: boolean },
  signal: AbortSignal,
): AsyncGenerator<Output> {
  const read = (reading: Reading) => logOf(podman, container, reading, signal)
  const run = (await inspect(podman, container))?.State
  if (!run?.Running) return yield* read({ tail })
  const since = isJob || tail === undefined ? undefined : new Date().toISOString()
  if (since !== undefined) yield* read({ tail, until: since })
  let began = await beginningOf(podman, container, signal)
  let seenBytes = isJob && tail !== undefined ? await tailOffset(() => read({}), tail) : 0
  let atBytes = 0
  const unseen = ({ stream, bytes }: Output): Output[] => {
    const rest = bytes.subarray(Math.max(0, seenBytes - atBytes))
    atBytes += bytes.byteLength
    seenBytes += rest.byteLength
    return rest.byteLength > 0 ? [{ stream, bytes: rest }] : []
  }
  const isWhole = async () => {
    if (began === '' || began === (await beginningOf(podman, container, signal))) return true
    if (!isJob) return false
    const message = `the job’s log reached ${showSize(JOB_LOG_BYTES_MAX)} and Podman emptied it, so the output may be incomplete`
    throw new AgentError('limit', message, { next: 'Have the job write its result to a volume.' })
  }

  let hasEnded = false
  const onChunk = async () => {
    const now = hasEnded ? undefined : (await inspect(podman, container))?.State
    hasEnded = !now?.Running || now.StartedAt !== run.StartedAt
    if (!hasEnded) began ||= await beginningOf(podman, container, signal)
  }
  const late: Output[] = []
  let lateBytes = 0
  for await (const output of read({ follow: true, since, onChunk })) {
    if (!hasEnded) yield* unseen(output)
    else if (!isJob && lateBytes < LATE_BYTES_MAX) late.push(output)
    if (hasEnded) lateBytes += output.bytes.byteLength
  }

  const lateAtBytes = atBytes
  try {
    if (await isWhole()) {
      atBytes = 0
      for await (const output of read({ since })) yield* unseen(output)
      if (isJob) await isWhole()
      return
    }
  } catch (error) {
    if (isJob || !(error instanceof AgentError && error.code === 'not-found')) throw error
  }
  atBytes = lateAtBytes
  for (const output of late) yield* unseen(output)
}

/** The time of a log's first line, which changes if Podman empties the log. Empty if there is no line. */
async function beginningOf(podman: Podman, container: string, signal: AbortSignal): Promise<string> {
  let text = ''
  for await (const { bytes } of logOf(podman, container, { timestamps: true }, signal)) {
    text += Buffer.from(bytes.subarray(0, TIMESTAMP_LENGTH)).toString()
    if (text.length >= TIMESTAMP_LENGTH) break
  }
  return text.slice(0, TIMESTAMP_LENGTH)
}

/** How many bytes come before the last lines of a log. Reads it twice rather than remember every line. */
async function tailOffset(read: () => AsyncIterable<Output>, lines: number): Promise<number> {
  let before = -lines
  for await (const _ of lineEnds(read())) before++
  if (before > 0) for await (const end of lineEnds(read())) if (--before === 0) return end
  return 0
}

async function* lineEnds(log: AsyncIterable<Output>): AsyncGenerator<number> {
  let atBytes = 0
  for await (const { bytes } of log) {
    for (let at = bytes.indexOf(NEWLINE); at >= 0; at = bytes.indexOf(NEWLINE, at + 1)) yield atBytes + at + 1
    atBytes += bytes.byteLength
  }
}

/** The end of the log, indented for an error message. Never rejects. */
export async function lastOutput(podman: Podman, container: string): Promise<string> {
  let text = ''
  try {
    for await (const { bytes } of logOf(podman, container, { tail: LAST.lines }, withTimeout(LAST.msMax)))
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
