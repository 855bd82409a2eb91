/**
 * A thread that speaks TLS to an external server. A server, or anyone on its path, can make OpenSSL work for many seconds on one certificate chain,
 * before anything is verified: with odd curves, or thousands of name constraints. That must not stop the event loop. See tls-thread.ts.
 */
import type { LookupAddress } from 'node:dns'
import { once } from 'node:events'
import type { IncomingMessage } from 'node:http'
import { isIPv6, type Socket, type TcpNetConnectOpts } from 'node:net'
import { type ConnectionOptions, connect, setDefaultCACertificates, type TLSSocket } from 'node:tls'
import { type MessagePort, parentPort } from 'node:worker_threads'
import type { DialOptions } from '../../base/lookups.ts'
import type { HttpProxy } from './proxies.ts'

export type Opening = {
  port: MessagePort
  host: string
  portNumber: number
  servername: string
  proxy: HttpProxy | undefined
  /** Of the proxy, if there is one. */
  addresses: LookupAddress[]
  /** For each address but the last. */
  attemptMs: number
}
export type ToTlsWorker = Opening | { authorities: readonly string[] }
/** On a connection's port. After `bytes`, more follow only when the reader asks with `more`. */
export type ToConnection = { bytes: Uint8Array } | 'more' | 'end'
export type FromConnection = { address: string } | { bytes: Uint8Array } | 'end' | Fault
type Fault = { message: string; code: string | undefined }

/** What is read ahead for a connection. */
const AHEAD_BYTES = 128 * 1024
/** What TLS may add to the data. Tiny records or key updates would otherwise keep this thread busy. */
const OVERHEAD = { bytes: 384 * 1024, share: 1 / 8, lookMs: 50 }

/** Node’s own message advises a flag that the agent does not need. */
const UNKNOWN_AUTHORITY = /SELF_SIGNED|UNABLE_TO_VERIFY_LEAF|UNABLE_TO_GET_ISSUER/

/** Where every connection receives a record's data. */
const record = Buffer.alloc(16 * 1024)

// A small buffer would be sent with all 64 KiB of Node's pool.
Buffer.poolSize = 0

parentPort?.on('message', (message: ToTlsWorker) => {
  if ('authorities' in message) {
    setDefaultCACertificates(message.authorities)
    parentPort?.postMessage('ready')
    return
  }
  open(message).catch((error: unknown) => {
    message.port.postMessage(faultOf(error))
    message.port.close()
  })
})

async function open(opening: Opening): Promise<void> {
  const { port, host, portNumber, servername, proxy } = opening
  const tunnel = proxy && (await openTunnel(proxy, opening))
  const tell = (message: FromConnection) => port.postMessage(message)
  // One buffer, since an object for each record of one byte would fill the heap.
  let ahead = Buffer.alloc(0)
  let [aheadBytes, isWanted] = [0, true]
  const flush = () => {
    if (aheadBytes === 0) return
    tell({ bytes: Buffer.from(ahead.subarray(0, aheadBytes)) })
    ;[aheadBytes, isWanted] = [0, false]
  }
  /** Returns whether to read on. The rest of what TLS has read arrives either way. */
  const onRecord = (bytes: number, data: Uint8Array): boolean => {
    earn(bytes)
    // One read has many records.
    if (aheadBytes === 0) setImmediate(() => isWanted && flush())
    if (aheadBytes + bytes > ahead.length) ahead = Buffer.concat([ahead], 2 * aheadBytes + bytes)
    ahead.set(data.subarray(0, bytes), aheadBytes)
    aheadBytes += bytes
    if (aheadBytes < AHEAD_BYTES) return true
    if (isWanted) flush()
    return false
  }
  // No session is passed: a server chooses the bytes of its ticket, which would go out before any certificate is checked. By pointing its name at
  // another server, it could send that one commands.
  const options: ConnectionOptions & Pick<TcpNetConnectOpts, 'onread'> = {
    host,
    port: portNumber,
    servername,
    socket: tunnel,
    onread: { buffer: record, callback: onRecord },
    ...dialOptionsOf(opening),
  }
  const socket = connect(options)
  // Node ignores `onread` for a connection that exists already.
  if (tunnel) socket.on('data', (data: Buffer) => onRecord(data.byteLength, data) || socket.pause())
  socket.setNoDelay(true).disableRenegotiation()
  const earn = limitOverhead(socket)
  socket.once('secureConnect', () => tell({ address: socket.remoteAddress ?? '' }))
  socket.on('end', () => {
    flush()
    tell('end')
  })
  socket.on('error', (error) => {
    flush()
    tell(faultOf(error))
  })
  socket.once('close', () => port.close())
  port.once('close', () => socket.destroy())
  port.on('message', (message: ToConnection) => {
    if (message === 'end') socket.end()
    else if (message !== 'more') socket.write(message.bytes)
    else {
      isWanted = true
      flush()
      socket.resume()
    }
  })
}

function dialOptionsOf({ addresses, attemptMs }: Opening): DialOptions {
  return {
    autoSelectFamilyAttemptTimeout: attemptMs,
    // Not at once: Node throws if a connection fails before `connect` returns.
    lookup: (_host, { all }, done) =>
      void setImmediate(done, null, all ? addresses : (addresses[0]?.address ?? ''), addresses[0]?.family),
  }
}

/** Asks the proxy for a connection to the server, with CONNECT (RFC 9110). The proxy resolves the server's name. */
async function openTunnel({ origin, servername, headers }: HttpProxy, opening: Opening): Promise<Socket> {
  const { port, host, portNumber } = opening
  const path = `${isIPv6(host) ? `[${host}]` : host}:${portNumber}`
  const client = process.getBuiltinModule(origin.startsWith('https:') ? 'node:https' : 'node:http')
  const options = { method: 'CONNECT', path, headers: { ...headers, host: path }, servername, agent: false }
  const request = client.request(origin, { ...options, ...dialOptionsOf(opening) }).end()
  port.once('close', () => request.destroy())
  const [{ statusCode = 0 }, socket] = (await once(request, 'connect').catch((error: unknown) => {
    throw new Error(`the connection to the proxy ${origin} failed: ${faultOf(error).message}`)
  })) as [IncomingMessage, Socket]
  if (statusCode >= 200 && statusCode < 300) return socket
  socket.destroy()
  throw new Error(`the proxy ${origin} refuses to connect to ${path} (HTTP ${statusCode})`)
}

/** Returns the function to call with the size of each record's data. */
function limitOverhead(socket: TLSSocket): (bytes: number) => void {
  let [earlierBytes, earnedBytes] = [0, 0]
  const looking = setInterval(() => {
    // Private in Node: the TCP handle below TLS.
    const wireBytes =
      (socket as unknown as { _handle?: { _parent?: { bytesRead: number } } })._handle?._parent?.bytesRead ?? 0
    if (wireBytes - earlierBytes > earnedBytes + OVERHEAD.bytes)
      socket.destroy(new Error('it sends too much TLS or HTTP overhead for its data'))
    // What is not used is not saved up.
    else if (wireBytes - earlierBytes < earnedBytes) [earlierBytes, earnedBytes] = [wireBytes, 0]
  }, OVERHEAD.lookMs)
  socket.once('close', () => clearInterval(looking))
  return (bytes) => {
    earnedBytes += bytes * (1 + OVERHEAD.share)
  }
}

function faultOf(error: unknown): Fault {
  // A host with several addresses fails with one error for each, and no message.
  const { message, code } = (error instanceof AggregateError ? error.errors[0] : error) as NodeJS.ErrnoException
  if (UNKNOWN_AUTHORITY.test(code ?? ''))
    return {
      message:
        'its certificate is from an authority that this machine does not trust; if it is yours, add it to the system’s and restart the agent',
      code,
    }
  return { message: message.includes('wrong version number') ? 'it does not speak HTTPS on that port' : message, code }
}
