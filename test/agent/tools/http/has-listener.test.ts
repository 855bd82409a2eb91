/** Asking the kernel for one listener gives the same answers as reading its table. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import { expect, it } from 'vitest'
import { hasListener, sendersAt } from '../../../../agent/linux/sockets/socket-owner.ts'

it.each([
  ['127.0.0.1', true],
  ['::ffff:127.0.0.1', true],
  ['127.0.0.2', false],
  ['0.0.0.0', false],
  ['::', false],
])('a program on %s listens on exactly 127.0.0.1: %s', async (bound, isExact) => {
  const host = '127.0.0.1'
  // Opens the connection to the kernel.
  await sendersAt({ address: host, port: 1 })
  await using server = createServer().listen(0, bound)
  await once(server, 'listening')
  expect(hasListener({ host, port: (server.address() as AddressInfo).port })).toBe(isExact)
  const isOnAll = ['0.0.0.0', '::'].includes(bound)
  expect(hasListener({ host: '0.0.0.0', port: (server.address() as AddressInfo).port })).toBe(isOnAll)

  await using socket = createSocket(bound.includes(':') ? 'udp6' : 'udp4').bind(0, bound)
  await once(socket, 'listening')
  expect(hasListener({ host, port: socket.address().port }, 'udp')).toBe(isExact)
  expect(hasListener({ host: '0.0.0.0', port: socket.address().port }, 'udp')).toBe(isOnAll)
})
