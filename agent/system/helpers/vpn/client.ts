/** The agent's side of the helper for the VPN. It holds no connection between calls, so either side can restart. */
import type { IncomingMessage } from 'node:http'
import { withTimeout } from '../../../base/abort.ts'
import { AgentError, reasonOf } from '../../../base/error.ts'
import { Slots } from '../../../base/slots.ts'
import type { Attachment, Endpoints, NetStatus, Wanted } from './wanted.ts'

const { request } = process.getBuiltinModule('node:http')

const CALL_MS_MAX = 120_000
/** Calls that commands and containers cause, at once. The helper refuses more than eight, and a refused `want` closes the VPN. */
const SIDE_CALLS_MAX = 4

/** Every call resolves with the status after it. @throws {AgentError} */
export type Net = {
  status(): Promise<NetStatus>
  want(wanted: Wanted): Promise<NetStatus>
  setEndpoints(endpoints: Endpoints): Promise<NetStatus>
  attach(attachment: Attachment): Promise<NetStatus>
  /** Removes all peers, and keeps the rest. */
  close(): Promise<NetStatus>
  clear(): Promise<NetStatus>
}

export function connectNet(socket: string | undefined, signal: AbortSignal): Net {
  const slots = new Slots(SIDE_CALLS_MAX)
  const inTurn = async (path: string, body: unknown) => {
    const free = await slots.take(signal)
    return await call(socket, path, body, signal).finally(free)
  }
  return {
    status: () => inTurn('/status', null),
    want: (wanted) => call(socket, '/want', wanted, signal),
    setEndpoints: (endpoints) => call(socket, '/endpoints', endpoints, signal),
    attach: (attachment) => inTurn('/attach', attachment),
    close: () => call(socket, '/close', null, signal),
    clear: () => call(socket, '/clear', null, signal),
  }
}

async function call(socketPath: string | undefined, path: string, body: unknown, outer: AbortSignal) {
  if (socketPath === undefined) throw notInstalled()
  const signal = withTimeout(CALL_MS_MAX, outer)
  try {
    const reply = await new Promise<IncomingMessage>((resolve, reject) => {
      request({ socketPath, path, method: 'POST', agent: false, signal }, resolve)
        .on('error', reject)
        .end(JSON.stringify(body))
    })
    const said: unknown = JSON.parse(Buffer.concat(await reply.toArray()).toString())
    if (reply.statusCode === 200) return said as NetStatus
    const { code, message, next } = said as AgentError
    throw new AgentError(code, message, next === undefined ? {} : { next })
  } catch (cause) {
    if (cause instanceof AgentError) throw cause
    if ((cause as NodeJS.ErrnoException).syscall === 'connect') throw notInstalled(cause)
    throw new AgentError('failed', `the helper for the VPN did not answer: ${reasonOf(cause)}`, {
      cause,
      next: '`journalctl -u undernet-net` may show why.',
    })
  }
}

function notInstalled(cause?: unknown): AgentError {
  return new AgentError('failed', 'this machine has no helper for the VPN', {
    cause,
    next: '`sudo agent install --vpn` installs or repairs it.',
  })
}
