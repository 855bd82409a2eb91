/** The agent's side of the root helper for volumes. It holds no connection between calls, so either side can restart. */
import type { ClientRequest, IncomingMessage } from 'node:http'
import { untilAborted } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { type Call, type Failure, formatCall, READ_BYTES_MAX } from './calls.ts'
import { type Disks, IMAGE_BYTES_MIN, type Place } from './disks.ts'

const { request } = process.getBuiltinModule('node:http')

export function connectDisks(socket: string | undefined): Disks {
  const bytes = async (call: Call) => Buffer.concat(await Array.fromAsync(exchange(socket, call)))
  const ask = async <T>(call: Call) => JSON.parse((await bytes(call)).toString()) as T
  const tell = async (call: Call) => void (await bytes(call))
  const at = ({ id, snapshot, path }: Place) => ({ id, snapshot, path })
  return {
    room: () => ask({ verb: 'room' }),
    async mount(id, sizeBytes) {
      if (sizeBytes !== undefined && sizeBytes < IMAGE_BYTES_MIN)
        throw new AgentError('usage', `a volume needs at least ${IMAGE_BYTES_MIN / 2 ** 20} MiB`)
      return ask({ verb: 'mount', id, sizeBytes })
    },
    checkOut: (id, from) => tell({ verb: 'checkOut', id, from: from ?? null }),
    expose: (id, uid) => ask({ verb: 'expose', id, uid }),
    hide: (id) => tell({ verb: 'hide', id }),
    seal: (id) => tell({ verb: 'seal', id }),
    discard: (id) => tell({ verb: 'discard', id }),
    snapshot: (id, name, unlessSameAs) => ask({ verb: 'snapshot', id, name, unlessSameAs }),
    send: (id, name, parent, signal) => exchange(socket, { verb: 'send', id, name, parent }, signal),
    async receive(id, name, parent, stream, signal) {
      await Array.fromAsync(exchange(socket, { verb: 'receive', id, name, parent }, signal, stream))
    },
    prune: (id, names) => tell({ verb: 'prune', id, names }),
    destroy: (id) => tell({ verb: 'destroy', id }),
    stat: (place) => ask({ verb: 'stat', ...at(place) }),
    list: (place, after) => ask({ verb: 'list', ...at(place), after }),
    read: (place, offset, length) =>
      bytes({ verb: 'read', ...at(place), offset, length: Math.min(length, READ_BYTES_MAX) }),
  }
}

/** Yields the reply. If `body` throws, so does this, with the same error. */
async function* exchange(
  socketPath: string | undefined,
  call: Call,
  signal?: AbortSignal,
  body?: AsyncIterable<Uint8Array>,
): AsyncGenerator<Uint8Array> {
  if (socketPath === undefined) throw notInstalled()
  const headers = { connection: 'keep-alive' }
  const outgoing = request({ socketPath, method: 'POST', path: formatCall(call), agent: false, headers, signal })
  const replied = new Promise<IncomingMessage>((resolve, reject) =>
    outgoing.on('response', resolve).on('error', reject),
  )
  let broken: { error: unknown } | undefined
  upload(body ?? [], outgoing).catch((error) => {
    if (outgoing.destroyed) return
    broken = { error }
    outgoing.destroy()
  })
  try {
    const reply = await replied
    if (reply.statusCode === 200) yield* reply
    // A failure in the middle of a reply comes as a trailer.
    const failure =
      reply.statusCode === 200
        ? reply.trailers.failure && decodeURIComponent(reply.trailers.failure)
        : Buffer.concat(await reply.toArray()).toString()
    if (failure === undefined) return
    const { code, message, next }: Failure = JSON.parse(failure)
    throw new AgentError(code, message, next === undefined ? {} : { next })
  } catch (cause) {
    if (broken) throw broken.error
    if (cause instanceof AgentError) throw cause
    if (signal?.aborted) throw new AgentError('cancelled', 'the transfer of the snapshot was cancelled', { cause })
    const { syscall, code } = cause as NodeJS.ErrnoException
    if (syscall === 'connect') throw code === 'ECONNREFUSED' ? notRunning(cause) : notInstalled(cause)
    throw new AgentError('failed', `the helper for volumes broke off: ${reasonOf(cause)}`, {
      cause,
      next: '`journalctl -u undernet-volumes` may show why.',
    })
  } finally {
    outgoing.destroy()
  }
}

async function upload(body: AsyncIterable<Uint8Array> | Iterable<Uint8Array>, outgoing: ClientRequest): Promise<void> {
  const closed = new AbortController()
  outgoing.on('close', () => closed.abort())
  outgoing.flushHeaders()
  for await (const chunk of body)
    if (!outgoing.write(chunk))
      await untilAborted(new Promise((resolve) => outgoing.once('drain', resolve)), closed.signal)
  outgoing.end()
}

function notRunning(cause: unknown): AgentError {
  return new AgentError('failed', 'the helper for volumes is not running', {
    cause,
    next: 'Start it with `sudo systemctl restart undernet-volumes`.',
  })
}

function notInstalled(cause?: unknown): AgentError {
  return new AgentError('failed', 'this machine has no helper for volumes', {
    cause,
    next: 'Install it with `sudo agent install --volumes`.',
  })
}
