/** A name's port is shared with no socket that was there before, but can be taken again at once. */
import { once } from 'node:events'
import { connect, createServer } from 'node:net'
import { expect, it, onTestFinished } from 'vitest'
import { listenExclusively } from '../../../agent/names/exclusive-port.ts'
import { freePort } from '../../agents.ts'

const host = '127.63.0.9'

it('refuses a port that another socket has bound without listening', async () => {
  const port = await freePort()
  await using other = createServer((socket) => socket.resume())
  await once(other.listen(0, '127.0.0.1'), 'listening')
  const to = (other.address() as { port: number }).port
  const rival = connect({ host: '127.0.0.1', port: to, localAddress: host, localPort: port })
  await once(rival, 'connect')
  await expect(listenExclusively({ host, port })).rejects.toMatchObject({ code: 'EADDRINUSE' })
  rival.destroy()
})

it('takes a port once, and again after connections that it closed', async () => {
  const place = { host, port: await freePort() }
  for (const _round of [1, 2]) {
    await using server = createServer((socket) => socket.end())
    await once(server.listen({ fd: await listenExclusively(place) }), 'listening')
    await expect(listenExclusively(place)).rejects.toMatchObject({ code: 'EADDRINUSE' })
    await once(connect(place).resume(), 'close')
  }
  const app = createServer().listen(place.port, '0.0.0.0')
  onTestFinished(() => void app.close())
  await once(app, 'listening')
})
