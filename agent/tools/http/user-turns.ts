/**
 * Shares the event loop among local users. In each turn of the loop, a user's work may start only during a short slice, and the rest waits for the
 * next turn. A user with hundreds of costly requests thus delays others by only a few of them, while a lone user still gets all the time there is.
 */

import type { Socket } from 'node:net'
import { setTimeout as delay, setImmediate as nextTurn } from 'node:timers/promises'
import { onAbort } from '../../base/abort.ts'
import { mergeIn } from '../../base/chunks.ts'
import { cpuMs } from '../../base/slices.ts'
import { ownerOfClient } from '../../linux/sockets/socket-owner.ts'
import { accountOf } from './accounts.ts'

/** Enough for dozens of ordinary requests, and too short for another user to notice. */
const SLICE_MS = 5
/** A step cannot be interrupted, and other users' commands need many turns. So after a slice of this much CPU time, its user rests for as long. */
const OVERRUN_MS = 30
const REST_MS_MAX = 1_000
/** Far more than a slice, so that a pause of the process costs an honest user no datagrams. */
const FLOOD_MS = 50
/** How long users' work waits while new connections keep arriving. In CPU time, so that a busy machine also accepts a few hundred. */
const ACCEPTING_MS_MAX = 100

const accounts = new WeakMap<Socket, Promise<number>>()
/** Each account's work that waits for a turn, oldest first. */
const lines = new Map<number, (() => void)[]>()
/** For how long an account's connections have been read in this round, and its datagrams in this turn. */
const readingMs = clockUntil(nextRound)
const receivingMs = clockUntil(nextTurn)
/** Each account's long tasks, by kind. The first one is running. */
const queues = new Map<string, Set<() => void>>()
let acceptedCount = 0
let accepting: Promise<void> | undefined

/**
 * Call for each new connection. Node accepts only one per turn, from a queue that all users share, so one user could fill that queue by making
 * turns long. Users' work therefore waits until it is empty.
 */
export function noteAccepted(): void {
  acceptedCount++
  accepting ??= acceptWaiting()
}

/** Resolves when the user behind a connection may start more work. The connection may have closed by then. */
export async function takeTurn(socket: Socket): Promise<void> {
  const account = await accountBehind(socket)
  const line = lines.get(account) ?? []
  if (!lines.has(account)) void serve(account, line)
  await new Promise<void>((resolve) => line.push(resolve))
}

/**
 * Makes a connection's input wait for its user's turn. Parsing is work too: one read can hold a thousand requests or ten thousand chunks. Call this
 * before the connection goes to an HTTP/1 server. The end of the input waits `unansweredMs` more if nothing has been written yet.
 */
export function readInTurns(socket: Socket, unansweredMs = 0): void {
  // Internal to Node. Without it, the HTTP parser reads from the kernel directly.
  Object.assign((socket as { _handle?: object | null })._handle ?? {}, { _consumed: true })
  stayPaused(socket)
  mergeIn(socket)
  const push = socket.push.bind(socket)
  const held: (Buffer | null)[] = []
  let account: number | undefined
  void accountBehind(socket).then((found) => (account = found))
  const isEarlyEnd = (chunk: unknown) => chunk === null && unansweredMs > 0 && socket.bytesWritten === 0
  const release = async () => {
    while (held.length > 0) {
      await takeTurn(socket)
      if (isEarlyEnd(held[0])) await delay(unansweredMs, undefined, { ref: false })
      if (socket.destroyed) return
      push(held.shift())
    }
  }
  socket.push = (chunk: Buffer | null) => {
    const isDue = held.length === 0 && account !== undefined && readingMs(account) <= SLICE_MS
    if (isDue && !isEarlyEnd(chunk)) return push(chunk)
    if (held.push(chunk) === 1) void release()
    // Node stops reading until the chunk has been pushed.
    return false
  }
}

/** Node's HTTP server pauses a socket whose responses are not read. If it gets input all the same, an assertion ends the process. Both fields are internal. */
function stayPaused(socket: Socket & { _paused?: boolean; parser?: object | null }): void {
  const resume = socket.resume.bind(socket)
  socket.resume = () => (socket._paused && socket.parser ? socket : resume())
}

/** Call for each datagram, since those cannot wait. Whether to drop it, because the account's input has taken too much of this turn. */
export function isFlooding(account: number): boolean {
  return receivingMs(account) > FLOOD_MS
}

/**
 * For tasks that hold much memory: waits until the user's earlier ones of that kind have ended. The task counts as running until `ended` fires.
 *
 * @throws the signal's reason, if it fires first.
 */
export async function queueLongTask(kind: 'nix' | 'discovery', socket: Socket, ended: AbortSignal): Promise<void> {
  const key = `${kind} ${await accountBehind(socket)}`
  const queue = queues.get(key) ?? new Set()
  const { promise, resolve, reject } = Promise.withResolvers<void>()
  queues.set(key, queue.add(resolve))
  onAbort(ended, () => {
    reject(ended.reason)
    queue.delete(resolve)
    const [first] = queue
    if (first === undefined) queues.delete(key)
    else first()
  })
  if (queue.size === 1 && queue.has(resolve)) resolve()
  await promise
}

/** What the user behind a connection is counted as. It grants no rights, so it does without the slow lookup in caller.ts. */
export function accountBehind(socket: Socket): Promise<number> {
  const account = accounts.get(socket) ?? ownerOfClient(socket).then(accountOf)
  accounts.set(socket, account)
  return account
}

async function serve(account: number, line: (() => void)[]): Promise<void> {
  lines.set(account, line)
  do {
    await nextRound()
    const [untilMs, startedMs] = [performance.now() + SLICE_MS, cpuMs()]
    do {
      line.shift()?.()
      // A tick comes after all pending promises, so the clock then shows what the work has cost.
      await new Promise((resolve) => process.nextTick(resolve))
    } while (line.length > 0 && performance.now() < untilMs)
    const workedMs = cpuMs() - startedMs
    if (workedMs > OVERRUN_MS) await delay(Math.min(workedMs, REST_MS_MAX))
  } while (line.length > 0)
  lines.delete(account)
}

async function acceptWaiting(): Promise<void> {
  // Work that was due in this turn must not use up the time.
  await nextTurn()
  const untilMs = cpuMs() + ACCEPTING_MS_MAX
  for (let seen = -1; seen !== acceptedCount && cpuMs() < untilMs; await nextTurn()) seen = acceptedCount
  accepting = undefined
}

/** The next turn in which users' work may start. */
function nextRound(): Promise<void> {
  return accepting === undefined ? nextTurn() : accepting.then(() => nextTurn())
}

/** Returns a function that tells how long ago it was first called for an account. That starts again after `reset`. */
function clockUntil(reset: () => Promise<void>): (account: number) => number {
  const since = new Map<number, number>()
  return (account) => {
    const sinceMs = since.get(account)
    if (sinceMs !== undefined) return performance.now() - sinceMs
    since.set(account, performance.now())
    void reset().then(() => since.delete(account))
    return 0
  }
}
