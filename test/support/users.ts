/** Connections as another user of this machine, for tests that run as root. */
import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { setImmediate as turn } from 'node:timers/promises'

export const NOBODY = 65_534

/** A socket belongs to whom the process acts for when it is made, which is within this turn. */
export async function connectAs(uid: number, { hostname, port }: { hostname: string; port: number }): Promise<Socket> {
  const own = process.geteuid?.() ?? uid
  if (uid !== own) process.seteuid?.(uid)
  const socket = connect(port, hostname)
  const connected = once(socket, 'connect')
  try {
    await turn()
  } finally {
    if (uid !== own) process.seteuid?.(own)
  }
  await connected
  return socket
}
