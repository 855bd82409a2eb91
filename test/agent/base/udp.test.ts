/** Replies to forged sources. */
import { execFileSync } from 'node:child_process'
import { createSocket, Socket } from 'node:dgram'
import { once } from 'node:events'
import { globSync, readFileSync } from 'node:fs'
import { expect, it, vi } from 'vitest'
import { connectUdp, sendTo } from '../../../agent/base/udp.ts'

it('drops a reply to port 0', async () => {
  await using socket = createSocket('udp4')
  const done = vi.fn()
  sendTo(socket, new Uint8Array(1), { address: '127.0.0.1', port: 0 }, done)
  expect(done).toHaveBeenCalledOnce()
})

it('is the only code that sends to a variable port', () => {
  const senders = globSync('agent/**/*.ts').filter((path) =>
    /\.send\([\w.]+, [\w.]*port, /.test(readFileSync(path, 'utf8')),
  )
  // The gateway loads as little as it can, and checks the port itself.
  expect(senders.sort()).toEqual(['agent/base/udp.ts', 'agent/features/apps/vpc/gateway/dns.ts'])
})

it.each([
  ['udp4', '127.0.0.1'],
  ['udp6', '::1'],
] as const)('ignores what others send to a %s socket before it is connected', async (type, host) => {
  await using peer = createSocket(type)
  await once(peer.bind(0, host), 'listening')
  const forge = (socket: Socket) =>
    execFileSync('bash', ['-c', `echo forged >/dev/udp/${host}/${socket.address().port}`])
  using _early = vi.spyOn(Socket.prototype, 'connect').mockImplementationOnce(function (this: Socket, port) {
    this.once('listening', () => forge(this)).connect(port, host)
  })
  await using socket = await connectUdp(host, peer.address().port)
  peer.send('true', socket.address().port, host)
  expect(String((await once(socket, 'message'))[0])).toBe('true')
})
