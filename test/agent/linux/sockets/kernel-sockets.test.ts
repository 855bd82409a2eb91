/** What the kernel says about sockets when it is asked directly. */
import { spawn } from 'node:child_process'
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'
import { expect, it } from 'vitest'
import { addressInTable, boundSockets, socketsOf } from '../../../../agent/linux/sockets/bound-sockets.ts'
import { describeSockets, listSockets } from '../../../../agent/linux/sockets/kernel-sockets.ts'
import { clientsOf, endsOf } from '../../../../agent/tools/http/caller.ts'
import { needs } from '../../../support/needs.ts'

it.each(['127.0.0.1', '::1'])('descriptors and the kernel’s list agree on what listens on %s', async (host) => {
  await using server = createServer().listen(0, host)
  await once(server, 'listening')
  await using datagrams = createSocket(host === '::1' ? 'udp6' : 'udp4')
  await once(datagrams.bind(0, host), 'listening')
  const ports = { tcp: (server.address() as AddressInfo).port, udp: datagrams.address().port }
  await using _client = connect(ports.tcp, host).on('error', () => undefined)
  const [accepted] = (await once(server, 'connection')) as [Socket]
  expect(clientsOf(ports.tcp)).toEqual([[endsOf(accepted), process.getuid?.()]])
  for (const protocol of ['tcp', 'udp'] as const) {
    const own = socketsOf('self', protocol).filter(({ port }) => port === ports[protocol])
    expect(own).toMatchObject([{ address: addressInTable(host), uid: process.getuid?.() }])
    expect(boundSockets(protocol, ports[protocol]).map(({ inode }) => inode)).toContain(own[0]?.inode)
  }
  expect(new Set(listSockets('tcp', { port: ports.tcp })?.map(({ port }) => port))).toEqual(new Set([ports.tcp]))
})

it('takes no socket that is only bound for a client', needs('python3'), async () => {
  const script = "import socket; s = socket.socket(); s.bind(('127.0.0.1', 0)); print(flush=True); input()"
  using holder = spawn('python3', ['-c', script])
  await once(holder.stdout, 'data')
  expect(listSockets('tcp', { toPort: 1 })).toEqual([])
})

it('ignores descriptors that are closed or no network sockets', () => {
  expect(describeSockets([0, 1, 2, 999_999])).toEqual([])
})
