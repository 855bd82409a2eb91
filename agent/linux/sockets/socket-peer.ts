/** Who is at the other end of a unix socket, such as that of a helper or of Podman's volume driver, and what they may send. */
import type { Server, Socket } from 'node:net'
import { AgentError } from '../../base/error.ts'
import { setOption } from './kernel-sockets.ts'

/** In this header, the root helper names the user for whom it asks the agent. */
export const USER_HEADER = 'undernet-uid'
const [SOL_SOCKET, SO_PEERCRED, SO_PASSRIGHTS] = [1, 17, 83]

type Peer = { pid: number; uid: number }

/** @throws {AgentError} `failed` if the socket has closed */
export async function peerOf(socket: Socket): Promise<Peer> {
  return (await loadPeerOf())(socket)
}

/** Returns a synchronous `peerOf`. Node has no call for it. */
export async function loadPeerOf(): Promise<(socket: Socket) => Peer> {
  const { default: koffi } = await import('koffi')
  const get = koffi.load(null).func('int getsockopt(int fd, int level, int name, void *value, void *length)')
  return (socket) => {
    // struct ucred: pid, uid, gid.
    const credentials = new Uint32Array(3)
    if (get(fdOf(socket), SOL_SOCKET, SO_PEERCRED, credentials, Uint32Array.of(credentials.byteLength)) !== 0)
      throw new AgentError('failed', `cannot tell who is asking (errno ${koffi.errno()})`)
    return { pid: credentials[0] as number, uid: credentials[1] as number }
  }
}

/** Keeps clients from passing descriptors, whose closing could block the server. Call before it listens. It has no effect before Linux 6.16. */
export function refuseDescriptors(server: Server): void {
  server.once('listening', () => setOption(fdOf(server), SOL_SOCKET, SO_PASSRIGHTS, 0))
}

function fdOf(socket: Socket | Server): number {
  return (socket as unknown as { _handle: { fd: number } | null })._handle?.fd ?? -1
}
