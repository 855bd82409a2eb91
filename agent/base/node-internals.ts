/**
 * Every use of Node's private members, for what Node has no public way to do. Each function throws at its first call if
 * its member is gone, and the test of this file tries all of them on real sockets.
 */
import type { Socket as UdpSocket } from 'node:dgram'
import type { Server as HttpServer } from 'node:http'
import type { Server, Socket } from 'node:net'
import type { SecureContext, TLSSocket } from 'node:tls'
import { inspect } from 'node:util'
import { privateMembers } from './private-members.ts'

/** libuv's side of a TCP or Unix socket. It can outlive the socket. */
export type Handle = {
  fd: number
  bytesRead: number
  bytesWritten: number
  getpeername?(into: object): number
  close(done?: () => void): void
}

/** null once the socket has closed. */
export function handleOf(socket: Socket | Server): Handle | null {
  return member(socket, '_handle')
}

/** -1 once the socket has closed. */
export function descriptorOf(socket: Socket | Server): number {
  return handleOf(socket)?.fd ?? -1
}

/** -1 once the socket has closed. */
export function udpDescriptorOf(socket: UdpSocket): number {
  const state = Object.getOwnPropertySymbols(socket).find(({ description }) => description === 'state symbol')
  return member<Handle | null>(state ? Reflect.get(socket, state) : {}, 'handle')?.fd ?? -1
}

/** Asks the kernel whether the connection still exists. */
export function isStillConnected(socket: Socket): boolean {
  return handleOf(socket)?.getpeername?.({}) === 0
}

/** The TCP socket that a TLS server has wrapped. */
export function socketBelow(tls: TLSSocket): Socket {
  return member(tls, '_parent')
}

/** The stream below a TLS socket that was made from a stream other than a TCP socket. */
export function streamBelow(tls: TLSSocket): unknown {
  const handle = handleOf(tls)
  return handle && member<{ stream?: unknown } | null>(handle, '_parentWrap')?.stream
}

/** The bytes that have arrived below TLS. Undefined once the socket has closed. */
export function wireBytesRead(tls: TLSSocket): number | undefined {
  const handle = handleOf(tls)
  return handle ? member<Handle | null>(handle, '_parent')?.bytesRead : undefined
}

/** The address of OpenSSL's SSL_CTX. `_external` is how Node hands it to add-ons. */
export function sslContextAddress({ context }: SecureContext): bigint {
  const address = /^\[External: ([0-9a-f]+)\]$/.exec(inspect(member(context, '_external')))?.[1]
  if (address === undefined) throw new TypeError("this version of Node does not fit the agent's patches: SSL_CTX")
  return BigInt(`0x${address}`)
}

/** Lets the server answer a client that has closed its side. */
export function allowHalfClose(server: HttpServer): void {
  privateMembers<{ httpAllowHalfOpen: boolean }>('Node', server, { httpAllowHalfOpen: 'boolean' }).httpAllowHalfOpen =
    true
}

function member<Value>(target: object, name: string): Value {
  if (!(name in target))
    throw new TypeError(`this version of Node does not fit the agent's patches: ${name} is missing`)
  return Reflect.get(target, name)
}
