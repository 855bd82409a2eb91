/** Opens HTTPS connections to external servers for Node's HTTP client, directly or through a proxy's tunnel. */

import { once } from 'node:events'
import type { IncomingMessage } from 'node:http'
import type { Agent, AgentOptions } from 'node:https'
import { isIPv6, type Socket } from 'node:net'
import type { TLSSocket } from 'node:tls'
import { callbackify } from 'node:util'
import { onAbort } from '../../base/abort.ts'
import type { DialOptions } from '../../base/lookups.ts'
import type { HttpProxy } from './proxies.ts'
import { trustSystemAuthorities } from './system-authorities.ts'

const UNKNOWN_AUTHORITY = /SELF_SIGNED|UNABLE_TO_VERIFY_LEAF|UNABLE_TO_GET_ISSUER/

/** The options that each request passes to the agent. `abandoned` fires when the request has failed. */
export type TlsRoute = DialOptions & { proxy: HttpProxy | undefined; abandoned: AbortSignal }
type Target = TlsRoute & { host: string; port: number | string; servername?: string }

export function tlsAgent(options?: AgentOptions): Agent {
  const agent = new (process.getBuiltinModule('node:https').Agent)(options)
  return Object.assign(agent, {
    createConnection(target: Target, done: (error: Error | null, socket?: TLSSocket) => void) {
      trustSystemAuthorities()
      if (target.proxy === undefined) return connectTls(target)
      const { proxy } = target
      callbackify(async () => connectTls(target, await openTunnel(proxy, target)))(done)
      return undefined
    },
  })
}

/** Rewords the errors of a connection whose message from Node would not help a user. */
export function explained(cause: Error): Error {
  // A host with several addresses fails with one error for each, and no message.
  const error: NodeJS.ErrnoException = cause instanceof AggregateError ? cause.errors[0] : cause
  if (UNKNOWN_AUTHORITY.test(error.code ?? ''))
    return new Error(
      'its certificate is from an authority that this machine does not trust; if it is yours, add it to the system’s and restart the agent',
      { cause },
    )
  if (error.message.includes('wrong version number'))
    return new Error('it does not speak HTTPS on that port', { cause })
  return error
}

/**
 * Unlike Node's agent, this resumes no session. A server chooses the bytes of its ticket, which go out before any
 * certificate is checked. By pointing its name at another server, it could send commands to that server.
 */
function connectTls(target: Target, tunnel?: Socket): TLSSocket {
  const { host, port, servername = '' } = target
  const options = { host, port: Number(port), servername, socket: tunnel, ...dialOptionsOf(target) }
  const socket = process.getBuiltinModule('node:tls').connect(options)
  socket.setNoDelay(true).disableRenegotiation()
  return socket
}

/** Asks the proxy for a connection to the server, with CONNECT (RFC 9110). The proxy resolves the server's name. */
async function openTunnel({ origin, servername, headers }: HttpProxy, target: Target): Promise<Socket> {
  const { host, port, abandoned } = target
  const path = `${isIPv6(host) ? `[${host}]` : host}:${port}`
  const client = process.getBuiltinModule(origin.startsWith('https:') ? 'node:https' : 'node:http')
  const options = { method: 'CONNECT', path, headers: { ...headers, host: path }, servername, agent: false }
  const request = client.request(origin, { ...options, ...dialOptionsOf(target) }).end()
  // The option `signal` would also close the tunnel later, when it may serve another request.
  using _abandoning = onAbort(abandoned, () => request.destroy())
  const [{ statusCode = 0 }, socket] = (await once(request, 'connect').catch((cause: Error) => {
    throw new Error(`the connection to the proxy ${origin} failed: ${explained(cause).message}`, { cause })
  })) as [IncomingMessage, Socket]
  if (statusCode >= 200 && statusCode < 300) return socket
  socket.destroy()
  throw new Error(`the proxy ${origin} refuses to connect to ${path} (HTTP ${statusCode})`)
}

function dialOptionsOf({ lookup, autoSelectFamilyAttemptTimeout }: Target): DialOptions {
  return { lookup, autoSelectFamilyAttemptTimeout }
}
