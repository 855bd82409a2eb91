/**
 * Serves one SOCKS 5 client (RFC 1928). CONNECT splices its connection with a tunnel, and UDP ASSOCIATE gives it a UDP port for the lifetime of the
 * connection. There is no authentication, since any local program can use the agent's other entry points anyway.
 *
 * SOCKS refusals carry only a code, so the reason goes to the log.
 */

import { createSocket, type RemoteInfo, type Socket as UdpSocket } from 'node:dgram'
import { once } from 'node:events'
import type { Socket } from 'node:net'
import { onAbort, withTimeout } from '../../../base/abort.ts'
import type { Log } from '../../../base/log.ts'
import { sendTo } from '../../../base/udp.ts'
import { endWith, splice } from '../../../engine/tunnels/splice.ts'
import { ownerOfClient, sendersAt } from '../../../linux/sockets/socket-owner.ts'
import { readChecked } from '../browser/checked-reader.ts'
import { stunFault } from '../browser/web-pages.ts'
import { DatagramFlows, expectClient, noteListener } from '../tunnels/datagram-flows.ts'
import type { TunnelDialer } from '../tunnels/dialer.ts'
import { awaitOffer, type Destinations, destinationOf, refusalOf, siteOf } from './destination.ts'
import {
  NO_AUTHENTICATION,
  NO_METHOD,
  REQUEST_BYTES_MAX,
  readDatagram,
  readGreeting,
  readRequest,
  type SocksAddress,
  SocksFault,
  SUCCEEDED,
  writeDatagram,
  writeMethod,
  writeReply,
} from './socks-messages.ts'

/** A local client sends its request immediately. */
export const HANDSHAKE_MS_MAX = 10_000
/** Deadline for opening a tunnel, across all instances tried. */
export const DIAL_MS_MAX = 30_000
/** At once, per UDP association. Each takes a tunnel or a socket, although the association counts as one connection. */
const DESTINATIONS_MAX = 8

export type SocksDeps = {
  destinations: Destinations
  dialer: TunnelDialer
  /** Deadline for the greeting and the request together. */
  handshakeMs: number
  /** Holds the socket of each UDP association while it is bound. */
  associations: Set<UdpSocket>
  log: Log
}

/**
 * Serves a connection until it ends, and never throws. Reads the greeting, selects "no authentication", then reads and executes the request. `gone`
 * fires when the connection closes or the proxy stops.
 */
export async function serveSocks(socket: Socket, deps: SocksDeps, gone: AbortSignal): Promise<void> {
  let requested: SocksAddress | undefined
  try {
    const limit = withTimeout(deps.handshakeMs, gone)
    const methods = await read(socket, readGreeting, limit)
    // A web page can send STUN over TCP, with text of its choice. One of the right length begins like a greeting.
    const isStun = stunFault(Uint8Array.of(0, 0, ...methods), '', 'stream') !== undefined
    if (isStun || !methods.includes(NO_AUTHENTICATION)) return endWith(socket, writeMethod(NO_METHOD))
    socket.write(writeMethod(NO_AUTHENTICATION))
    const request = await read(socket, readRequest, limit)
    requested = request
    if (request.command === 'udp-associate') return await associate(socket, request, deps, gone)
    await awaitOffer(request.host, deps.destinations, gone)
    const target = destinationOf(request, 'stream', deps.destinations)
    const tunnel = await deps.dialer.open(target, withTimeout(DIAL_MS_MAX, gone))
    socket.write(writeReply(SUCCEEDED))
    await splice(socket, tunnel, readChecked(socket, siteOf(target, deps.destinations, deps.log), request.port))
  } catch (error) {
    if (gone.aborted) return void socket.destroy()
    const { socks, text } = error instanceof SocksFault ? { socks: error.reply, text: error.message } : refusalOf(error)
    deps.log.info({ way: 'socks', host: requested?.host, port: requested?.port, reason: text }, 'proxy.refused')
    endWith(socket, writeReply(socks))
  }
}

/** Waits until `reader` has a complete message, and leaves any further bytes on the socket. */
function read<T>(
  socket: Socket,
  reader: (bytes: Uint8Array) => { value: T; length: number } | undefined,
  signal: AbortSignal,
): Promise<T> {
  return new Promise((resolve, reject) => {
    let bytes = Buffer.alloc(0)
    const done = (act: () => void) => {
      socket.off('readable', look)
      socket.off('close', closed)
      aborting[Symbol.dispose]()
      act()
    }
    const closed = () => done(() => reject(new Error('the client hung up')))
    const look = () => {
      for (let chunk = socket.read() as Buffer | null; chunk !== null; chunk = socket.read() as Buffer | null) {
        bytes = Buffer.concat([bytes, chunk])
        try {
          const message = reader(bytes)
          if (message !== undefined) {
            const rest = bytes.subarray(message.length)
            return done(() => {
              if (rest.byteLength > 0) socket.unshift(rest)
              resolve(message.value)
            })
          }
          if (bytes.byteLength > REQUEST_BYTES_MAX) throw new SocksFault(1, 'not a SOCKS 5 message')
        } catch (error) {
          return done(() => reject(error as Error))
        }
      }
      if (socket.readableEnded) closed()
    }
    if (signal.aborted) return reject(signal.reason as Error)
    const aborting = onAbort(signal, () => done(() => reject(signal.reason as Error)))
    socket.once('close', closed)
    socket.on('readable', look)
    look()
  })
}

/** Relays datagrams through a dedicated port. The first sender with the client's address and user is taken to be the client. */
async function associate(socket: Socket, requested: SocksAddress, deps: SocksDeps, gone: AbortSignal): Promise<void> {
  const local = (socket.localAddress ?? '127.0.0.1').replace(/^::ffff:/, '')
  const client = (socket.remoteAddress ?? '').replace(/^::ffff:/, '')
  const udp = createSocket(local.includes(':') ? 'udp6' : 'udp4')
  const refused = (error: Error, key: string) => {
    const [, host, port] = /^(.*):(\d+)/s.exec(key) ?? []
    deps.log.info({ way: 'socks-udp', host, port: Number(port), reason: refusalOf(error).text }, 'proxy.refused')
  }
  using flows = new DatagramFlows(refused, DESTINATIONS_MAX)
  try {
    await once(udp.bind({ address: local, port: 0, exclusive: true }), 'listening')
    deps.associations.add(udp)
    noteListener(udp)
    udp.on('error', (error) => deps.log.debug({ reason: error.message }, 'proxy.udp_failed'))
    const [user, userOf] = await Promise.all([ownerOfClient(socket), sendersAt(udp.address())])
    let sender = requested.port === 0 ? undefined : requested.port
    const accepts = (from: RemoteInfo) => {
      if (sender !== undefined) return from.port === sender
      const owner = user === undefined || userOf === undefined ? user : userOf(from)
      if (owner === user) sender = from.port
      // A program that sends one message has closed its socket by now. It could be anybody's, so it gets a separate flow and no reply.
      return owner === user || owner === undefined
    }
    udp.on('message', (bytes, from) => {
      if (from.address !== client || !accepts(from)) return
      const datagram = readDatagram(bytes)
      if (datagram === undefined) return
      const { host, port } = datagram
      const open = (signal: AbortSignal) => {
        expectClient(from)
        return deps.dialer.openDatagrams(destinationOf({ host, port }, 'datagrams', deps.destinations), signal)
      }
      const reply = (data: Uint8Array) => sendTo(udp, writeDatagram({ host, port }, data), from)
      if (sender === undefined) flows.send(`${host}:${port} (one way)`, datagram.data, open, () => undefined)
      else flows.send(`${host}:${port}`, datagram.data, open, reply)
    })
    const bound = udp.address()
    socket.write(writeReply(SUCCEEDED, { host: bound.address, port: bound.port }))
    // From here on, the connection only signals the end of the association.
    socket.resume()
    await new Promise<void>((resolve) => {
      socket.once('end', resolve)
      socket.once('close', () => resolve())
      onAbort(gone, resolve)
    })
    socket.end()
  } finally {
    deps.associations.delete(udp)
    udp.close()
  }
}
