/** The work that callers can leave in root's relay while the agent does not answer. */
import { once } from 'node:events'
import { mkdtempDisposableSync } from 'node:fs'
import { connect, createServer, type Socket } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { createDriverRelay } from '../../../../../agent/system/helpers/volumes/driver-relay.ts'
import { KnownVolumes } from '../../../../../agent/system/helpers/volumes/known-volumes.ts'

const UNMOUNT = 'POST /VolumeDriver.Unmount HTTP/1.1\r\nHost: a\r\nContent-Length: 12\r\n\r\n{"Name":"v"}'

it('cuts a caller that pipelines, and lets those that wait share one attempt to reach the agent', async () => {
  using stack = new DisposableStack()
  const { path } = stack.use(mkdtempDisposableSync(join(tmpdir(), 'undernet-relay-')))
  const hold = (socket: Socket) =>
    stack.adopt(
      socket.on('error', () => undefined),
      (one) => one.destroy(),
    )
  let attempts = 0
  const agent = createServer(hold)
    .on('connection', () => attempts++)
    .listen(join(path, 'agent'))
  const relay = createDriverRelay(join(path, 'agent'), path, new KnownVolumes(path)).listen(join(path, 'relay'))
  for (const server of [agent, relay]) stack.defer(() => void server.close())
  const send = (text: string) => {
    const socket = hold(connect(join(path, 'relay')))
    socket.write(text)
    return socket
  }
  await once(send(UNMOUNT.repeat(10)).resume(), 'close')
  const replies = await Promise.all(Array.from({ length: 30 }, () => once(send(UNMOUNT), 'data')))
  for (const reply of replies) expect(String(reply)).toContain('200 OK')
  expect(attempts).toBeLessThan(5)
})
