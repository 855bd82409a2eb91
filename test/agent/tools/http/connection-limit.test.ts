/** Who has to go when a server on loopback has too many connections. */

import { EventEmitter, once } from 'node:events'
import { createServer, Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { afterEach, describe, expect, it } from 'vitest'
import { ConnectionLimit } from '../../../../agent/tools/http/connection-limit.ts'
import { needs } from '../../../support/needs.ts'
import { connectAs, NOBODY } from '../../../support/users.ts'

const MAX = 4
const ROOT = 0
const own = process.getuid?.() ?? 0
const stack: (() => void)[] = []
afterEach(() => {
  for (const end of stack.splice(0)) end()
})

/** Connects as a user, and gives the server's side, which the limit counts. */
async function limited() {
  const limit = new ConnectionLimit(MAX)
  const server = createServer((socket) => limit.add(socket, socket)).listen(0, '127.0.0.1')
  await once(server, 'listening')
  stack.push(() => server.close())
  const { port } = server.address() as { port: number }
  const connect = async (uid = own): Promise<Socket> => {
    const accepted = once(server, 'connection')
    const client = await connectAs(uid, { hostname: '127.0.0.1', port })
    stack.push(() => client.destroy())
    const [socket] = (await accepted) as [Socket]
    return socket
  }
  return { limit, connect }
}

describe('too many connections', () => {
  it('cost the one that was idle for longest, and none in use', async () => {
    const { limit, connect } = await limited()
    const all = [await connect(), await connect(), await connect(), await connect()]
    const [first, second, third] = all as [Socket, Socket, Socket]
    const request = new EventEmitter()
    limit.use(first, new EventEmitter())
    limit.use(second, request)
    request.emit('close')
    await Promise.all([once(third, 'close'), connect()])
    expect(all.map(({ destroyed }) => destroyed)).toEqual([false, false, true, false])
  })

  it('that one user opens as streams cost nobody else a new one', needs('root'), async () => {
    const { connect } = await limited()
    const [roots, nobodys] = [await connect(ROOT), await connect(NOBODY)]
    const limit = new ConnectionLimit(MAX)
    const open = async (on: Socket) => {
      const stream = new Socket()
      limit.add(stream, on)
      await nextTurn()
      return stream
    }
    for (let nth = 0; nth < 2 * MAX; nth++) await open(nobodys)
    const wanted = await open(roots)
    for (let nth = 0; nth < 5 * MAX; nth++) await open(nobodys)
    expect(wanted.destroyed).toBe(false)
  })

  it('are not let in while all others are in use', async () => {
    const { limit, connect } = await limited()
    for (let nth = 0; nth < MAX; nth++) {
      const socket = await connect()
      limit.use(socket, socket)
    }
    const before = [...limit]
    const late = await connect()
    await expect.poll(() => late.destroyed).toBe(true)
    expect([...limit]).toEqual(before)
  })

  it('of one user cost nobody else a place, also when all of them are in use', needs('root'), async () => {
    const { limit, connect } = await limited()
    const roots = await connect(ROOT)
    for (let nth = 1; nth < MAX; nth++) {
      const socket = await connect(NOBODY)
      limit.use(socket, socket)
    }
    const newest = [...limit].at(-1) as Socket
    const [another] = await Promise.all([connect(ROOT), once(newest, 'close')])
    expect([...limit]).toEqual(expect.arrayContaining([roots, another]))
  })
})
