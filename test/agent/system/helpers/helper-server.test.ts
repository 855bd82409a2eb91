/** What an intruder leaves connected to a helper neither keeps others out nor holds further calls. */
import { spawn } from 'node:child_process'
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { chmodSync, chownSync } from 'node:fs'
import { connect } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { createHelperServer } from '../../../../agent/system/helpers/server.ts'
import { needs } from '../../../support/needs.ts'

/** Its calls never end. */
async function start() {
  const [path, calls] = [`/tmp/helper-${randomUUID()}.sock`, [] as unknown[]]
  const server = createHelperServer({ path, connectionsMax: 2 }, ({ url }, _, caller) => {
    calls.push(url)
    if (url === '/kept') caller.keep()
    return new Promise(() => {})
  })
  await once(server.listen(path), 'listening')
  onTestFinished(() => server.close().closeAllConnections())
  const send = (text: string) => {
    const socket = connect(path).resume()
    socket.write(text)
    return socket
  }
  return { path, server, calls, send }
}

it.each(['Host: h', 'Host: h\r\nExpect: x', 'No: host'])('closes a connection at its second call: %j', async (head) => {
  const { calls, send } = await start()
  await once(send(`GET / HTTP/1.1\r\n${head}\r\n\r\n`.repeat(3)), 'close')
  expect(calls).toEqual(['/'])
})

it('makes room by closing the oldest connection that it is not working for', async () => {
  const { server, send } = await start()
  const accepted = []
  for (const url of ['/kept', '/parked', '/new']) {
    send(`GET ${url} HTTP/1.1\r\n\r\n`)
    accepted.push((await once(server, 'request'))[0].socket)
  }
  expect(accepted.map(({ destroyed }) => destroyed)).toEqual([false, true, false])
})

it('answers no other user, even if the owner has opened the socket to all', needs('root'), async () => {
  const { path, server, calls } = await start()
  const ask = (uid: number) => spawn('curl', ['--unix-socket', path, `http://helper/${uid}`], { uid, cwd: '/' })
  chownSync(path, 1_001, 0)
  chmodSync(path, 0o666)
  await Promise.all([once(server, 'connection'), once(ask(1_002), 'exit')])
  ask(1_001)
  await expect.poll(() => calls).toEqual(['/1001'])
})
