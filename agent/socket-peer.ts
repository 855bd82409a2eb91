/** Who is at the other end of a unix socket, such as that of a helper or of Podman's volume driver. */
import type { Socket } from 'node:net'
import { AgentError } from './error.ts'

/** In this header, the root helper names the user for whom it asks the agent. */
export const USER_HEADER = 'undernet-uid'
const [SOL_SOCKET, SO_PEERCRED] = [1, 17]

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
    const { fd = -1 } = (socket as unknown as { _handle: { fd: number } | null })._handle ?? {}
    // struct ucred: pid, uid, gid.
    const credentials = new Uint32Array(3)
    if (get(fd, SOL_SOCKET, SO_PEERCRED, credentials, Uint32Array.of(credentials.byteLength)) !== 0)
      throw new AgentError('failed', `cannot tell who is asking (errno ${koffi.errno()})`)
    return { pid: credentials[0] as number, uid: credentials[1] as number }
  }
}
