/** The loopback end of a punched socket, which other users of the machine can reach too. */
import { createSocket, type Socket } from 'node:dgram'
import { once } from 'node:events'
import { expect, it } from 'vitest'
import { PunchProxy } from '../../../../../agent/engine/mesh/nat/punch-proxy.ts'

async function bound(): Promise<Socket> {
  const socket = createSocket('udp4')
  await once(socket.bind(0, '127.0.0.1'), 'listening')
  return socket
}

it('serves QUIC although another program has sent the first datagram', async () => {
  await using peer = await bound()
  await using quic = await bound()
  await using rival = await bound()
  await using proxy = await PunchProxy.open(await bound(), peer.address(), [quic.address().port])
  const arrival = once(peer, 'message')
  await new Promise((resolve) => rival.send('rival', proxy.port, '127.0.0.1', resolve))
  quic.send('hello', proxy.port, '127.0.0.1')
  const [bytes, from] = await arrival
  expect(String(bytes)).toBe('hello')
  peer.send('answer', from.port, from.address)
  expect(String((await once(quic, 'message'))[0])).toBe('answer')
})
