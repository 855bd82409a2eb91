/** Node's private members are still what the agent takes them for. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { fstatSync } from 'node:fs'
import { createServer as createHttpServer } from 'node:http'
import { connect, createServer } from 'node:net'
import { duplexPair } from 'node:stream'
import { createSecureContext, TLSSocket } from 'node:tls'
import { expect, it } from 'vitest'
import {
  allowHalfClose,
  descriptorOf,
  isStillConnected,
  socketBelow,
  sslContextAddress,
  streamBelow,
  udpDescriptorOf,
  wireBytesRead,
} from '../../../agent/base/node-internals.ts'

it('finds the descriptors of sockets, and what lies below TLS', async () => {
  await using server = createServer().listen(0, '127.0.0.1')
  await using udp = createSocket('udp4').bind(0, '127.0.0.1')
  await Promise.all([once(server, 'listening'), once(udp, 'listening')])
  const client = connect(server.address().port, '127.0.0.1').on('error', () => {})
  const [accepted] = await once(server, 'connection')
  for (const fd of [descriptorOf(server), descriptorOf(accepted), udpDescriptorOf(udp)])
    expect(fstatSync(fd).isSocket()).toBe(true)
  expect(isStillConnected(accepted)).toBe(true)

  const tls = new TLSSocket(accepted, { isServer: true })
  expect(socketBelow(tls)).toBe(accepted)
  client.write(Uint8Array.of(22, 3))
  await expect.poll(() => wireBytesRead(tls)).toBe(2)
  client.destroy()
  await once(tls.destroy(), 'close')
  await expect.poll(() => [descriptorOf(accepted), isStillConnected(accepted)]).toEqual([-1, false])
})

it('finds the stream below TLS, and the address of its context', () => {
  const [stream] = duplexPair()
  const tls = new TLSSocket(stream, { isServer: true })
  expect(streamBelow(tls)).toBe(stream)
  tls.destroy()
  expect(sslContextAddress(createSecureContext())).toBeGreaterThan(0n)
})

it('names a member that is gone', () => {
  allowHalfClose(createHttpServer())
  expect(() => allowHalfClose({})).toThrow('httpAllowHalfOpen is missing')
  expect(() => descriptorOf({})).toThrow('_handle is missing')
  expect(() => udpDescriptorOf({})).toThrow('handle is missing')
})
