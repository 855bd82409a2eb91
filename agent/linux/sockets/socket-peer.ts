/** Who is at the other end of a unix socket, such as that of a helper or of Podman's volume driver, and what they may send. */

import type { Server, Socket } from 'node:net'
import { AgentError } from '../../base/error.ts'
import { descriptorOf } from '../../base/node-internals.ts'
import { requireLibc, SO, SOL_SOCKET } from '../libc.ts'
import { setOption } from './kernel-sockets.ts'

/** In this header, the root helper names the user for whom it asks the agent. */
export const USER_HEADER = 'undernet-uid'

type Peer = { pid: number; uid: number }

/** @throws {AgentError} `failed` if the socket has closed */
export function peerOf(socket: Socket): Peer {
  const libc = requireLibc()
  // struct ucred: pid, uid, gid.
  const credentials = new Uint32Array(3)
  if (libc.getsockopt(descriptorOf(socket), SOL_SOCKET, SO.peerCredentials, credentials) !== 0)
    throw new AgentError('failed', `cannot tell who is asking (errno ${libc.errno()})`)
  return { pid: credentials[0] as number, uid: credentials[1] as number }
}

/** Keeps clients from passing descriptors, whose closing could block the server. Call before it listens. It has no effect before Linux 6.16. */
export function refuseDescriptors(server: Server): void {
  server.once('listening', () => setOption(descriptorOf(server), SOL_SOCKET, SO.passRights, 0))
}
