/**
 * Keeps one user from writing into another's connection. On Linux 6.1 and 6.12, a socket that is bound to the loopback device does not reserve its
 * port, so the next client can get the same addresses and ports. What the old socket sends then arrives as that client's, with that client's rights.
 *
 * The old socket must have been served to get its sequence numbers in step. So a server remembers whose each connection was until the client's socket
 * is gone, and closes another user's connection with the same ends. A lookup afterwards would not do, since the old socket can write and vanish.
 *
 * Known gap: this needs the module tcp_diag, and a user who opens hundreds of connections a second can make it reset
 * all new ones.
 */

import type { Server, Socket } from 'node:net'
import { every } from '../../base/loop.ts'
import { canAskAboutClients, clientState, ownerOfClient } from '../../linux/sockets/socket-owner.ts'
import { clientsOf, endsOf } from './caller.ts'

/** Sockets that outlast our end are looked up at this interval, this many at a time. */
const SWEEP = { ms: 1_000, max: 1_000 }
/**
 * Clients at 127.0.0.1, ::1 or the server's address, which the kernel chooses for them. That bounds the entries by the number of ports, while a user
 * can take any other address of 127/8.
 */
const USUAL_CLIENT = /^(?:(?:0100007F|0{24}01000000):|(\w+):\w+ \1:)/

/** `user` is undefined if unknown, or if there were several. `open` counts our ends. */
type Entry = { user: number | undefined; open: number; mayHideTwin: boolean }

/** Call before the server listens on `port`. Sockets of an earlier agent process may still be there. */
export async function refuseTwins(server: Server, port: number): Promise<void> {
  if (!(await canAskAboutClients())) return
  const entries = new Map<string, Entry>()
  const note = (ends: string, user: number | undefined) => {
    const known = entries.get(ends)
    const entry = known ?? { user, open: 0, mayHideTwin: false }
    entries.set(ends, entry)
    if (known === undefined) return { entry, isSafe: true }
    entry.mayHideTwin = true
    if (entry.user !== user) entry.user = undefined
    return { entry, isSafe: entry.user !== undefined }
  }
  // The kernel shows only the newest socket with these ends.
  const isGone = (ends: string, { open, mayHideTwin }: Entry) => {
    const state = open > 0 ? 'alive' : clientState(ends)
    return state === 'absent' || (state === 'finished' && !mayHideTwin)
  }
  for (const [ends, user] of port === 0 ? [] : clientsOf(port)) if (USUAL_CLIENT.test(ends)) note(ends, user)
  const sweeping = every(SWEEP.ms, () => {
    for (const [ends, entry] of entries.entries().take(SWEEP.max).toArray()) {
      entries.delete(ends)
      if (!isGone(ends, entry)) entries.set(ends, entry)
    }
  })
  const check = async (socket: Socket) => {
    const ends = endsOf(socket)
    if (!USUAL_CLIENT.test(ends)) return
    // Resolves before any input is read.
    const { entry, isSafe } = note(ends, await ownerOfClient(socket))
    entry.open++
    socket.once('close', () => {
      entry.open--
      if (isGone(ends, entry)) entries.delete(ends)
    })
    if (!isSafe) socket.destroy()
  }
  server.prependListener('connection', (socket) => void check(socket))
  server.once('close', () => sweeping[Symbol.dispose]())
}
