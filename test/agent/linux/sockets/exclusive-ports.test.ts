/** A loopback port is shared with no other socket, but can be taken again at once. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { connect, createServer } from 'node:net'
import { pino } from 'pino'
import { expect, it, onTestFinished } from 'vitest'
import { guardPort, guardUdpPort, listenExclusively } from '../../../../agent/linux/sockets/exclusive-ports.ts'
import { DnsServer } from '../../../../agent/tools/dns/server.ts'
import { freePort } from '../../../support/agents.ts'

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

it('guards a port at all loopback addresses, also right after a restart, until it is released', async () => {
  const port = await freePort()
  // Kernels that allow a multicast address judge it like this one.
  const rival = async () => {
    await using server = createServer()
    await once(server.listen({ host, port }), 'listening')
  }
  for (const _round of [1, 2]) {
    await using server = createServer((socket) => socket.end())
    await once(server.listen(port, '127.0.0.1'), 'listening')
    using _guard = await guardPort(server, undefined, pino({ level: 'silent' }))
    await expect(rival()).rejects.toMatchObject({ code: 'EADDRINUSE' })
    await once(connect(port, '127.0.0.1').resume(), 'close')
  }
  await rival()
})

it('guards a UDP port at all addresses, and notices a socket that came first', async () => {
  const port = await freePort()
  const bound = async (address: string, reuseAddr = true) => {
    const socket = createSocket({ type: 'udp4', reuseAddr })
    onTestFinished(() => void socket.close())
    await once(socket.bind(port, address), 'listening')
    return socket
  }
  const server = await bound('127.0.0.1', false)
  {
    using guard = await guardUdpPort(server)
    expect(guard.isShared).toBe(false)
    for (const address of [host, '127.0.0.1'])
      await expect(bound(address)).rejects.toMatchObject({ code: 'EADDRINUSE' })
    server.send('still served', port, '127.0.0.1')
    await once(server, 'message')
  }
  await bound(host)
  using guard = await guardUdpPort(server)
  expect(guard.isShared).toBe(true)
})

it('has DNS warn of such a socket', async () => {
  const port = await freePort()
  await using rival = createSocket('udp4')
  await once(rival.bind(port, host), 'listening')
  await using dns = await DnsServer.start({ host: '127.0.0.2', port }, {} as never, pino({ level: 'silent' }))
  expect(dns.warnings).toMatchObject([{ code: 'dns.port-shared' }])
})
