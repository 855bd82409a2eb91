/**
 * The descriptors of Node's sockets. Node has no public way to get them, so this file reads its private members.
 */
import type { Socket as UdpSocket } from 'node:dgram'
import type { Server, Socket } from 'node:net'

/** -1 if the socket has closed. */
export function descriptorOf(socket: Socket | Server): number {
  return (socket as unknown as { _handle: { fd: number } | null })._handle?.fd ?? -1
}

export function udpDescriptorOf(socket: UdpSocket): number {
  const state = Object.getOwnPropertySymbols(socket).find(({ description }) => description === 'state symbol')
  return (state && (Reflect.get(socket, state) as { handle?: { fd?: number } }).handle?.fd) ?? -1
}
