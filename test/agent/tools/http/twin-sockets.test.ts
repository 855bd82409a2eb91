/** A connection is refused while another user's socket with the same ends may still exist. Newer kernels allow no such twin, so these tests show only the rule. */
import { execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { get } from 'node:http'
import { type AddressInfo, connect, createServer, Socket } from 'node:net'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { pino } from 'pino'
import { expect, it, onTestFinished, vi } from 'vitest'
import { clientState } from '../../../../agent/linux/sockets/socket-owner.ts'
import { endsOf } from '../../../../agent/tools/http/caller.ts'
import { HttpServer } from '../../../../agent/tools/http/server.ts'
import { refuseTwins } from '../../../../agent/tools/http/twin-sockets.ts'
import { needs } from '../../../support/needs.ts'

/** It reads nothing, so it does not notice that a client has gone. */
async function serverAt(host: string) {
  const server = createServer({ pauseOnConnect: true })
  await refuseTwins(server, 0)
  await once(server.listen(0, host), 'listening')
  onTestFinished(() => void server.close())
  const accept = async () => {
    const [socket] = (await once(server, 'connection')) as [Socket]
    onTestFinished(() => void socket.destroy())
    await nextTurn()
    return socket
  }
  return { server, port: (server.address() as AddressInfo).port, accept }
}

it.for([
  { host: '127.0.0.1', uid: 65_534, isNoticed: false, isServed: false },
  { host: '127.0.0.1', uid: 65_534, isNoticed: true, isServed: true },
  { host: '127.0.0.1', uid: 0, isNoticed: false, isServed: true },
  { host: '::1', uid: 65_534, isNoticed: false, isServed: false },
])(
  'at $host, after a reset by user $uid (noticed: $isNoticed), serves root from the same port: $isServed',
  needs('root'),
  async ({ host, uid, isNoticed, isServed }) => {
    const { port, accept } = await serverAt(host)
    // It binds, or it may share its port with other connections, which would keep the next client from binding it.
    const script = `process.setuid(${uid})
      const socket = net.connect({ port: ${port}, host: '${host}', localAddress: '${host}' })
      process.stdin.on('end', () => socket.resetAndDestroy()).resume()`
    using earlier = spawn(process.execPath, ['-e', script])
    const first = await accept()
    const [localPort, ends] = [first.remotePort ?? 0, endsOf(first)]
    expect(clientState(ends)).toBe('alive')
    earlier.stdin.end()
    await once(earlier, 'exit')
    expect(clientState(ends)).toBe('absent')
    if (isNoticed) await once(first.destroy(), 'close')

    const client = connect({ host, port, localAddress: host, localPort })
    onTestFinished(() => void client.destroy())
    const [second] = await Promise.all([accept(), once(client, 'connect')])
    expect(second.destroyed).toBe(!isServed)
  },
)

it('the HTTP server refuses the ends of a connection that it found open at its start', needs('root'), async () => {
  const host = '127.0.0.1'
  const former = createServer({ pauseOnConnect: true })
  await once(former.listen(0, host), 'listening')
  const { port } = former.address() as AddressInfo
  const script = `process.setuid(65534)
    const socket = net.connect({ port: ${port}, host: '${host}', localAddress: '${host}' })
    process.stdin.on('end', () => socket.resetAndDestroy()).resume()`
  using earlier = spawn(process.execPath, ['-e', script])
  const [first] = (await once(former, 'connection')) as [Socket]
  onTestFinished(() => void first.destroy())
  const localPort = first.remotePort ?? 0
  former.close()
  // Keeps the sweep from noticing that the earlier client has gone.
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
  onTestFinished(() => void vi.useRealTimers())
  await using server = await HttpServer.start({ host, port }, () => undefined, pino({ level: 'silent' }))
  vi.useRealTimers()
  earlier.stdin.end()
  await once(earlier, 'exit')

  const ask = (from = {}) => once(get(server.url, { agent: false, localAddress: host, ...from }), 'response')
  await expect(ask({ localPort })).rejects.toMatchObject({ code: 'ECONNRESET' })
  await expect(ask()).resolves.toMatchObject([{ statusCode: 404 }])
})

it('serves the port of a probe that had closed before it was accepted', async () => {
  const host = '127.0.0.1'
  const { server, port, accept } = await serverAt(host)
  execFileSync(process.execPath, [
    '-e',
    `net.connect({ port: ${port}, localAddress: '${host}', host: '${host}' }, process.exit)`,
  ])
  const probe = await accept()
  const { remoteAddress, remotePort, localAddress, localPort } = probe
  await once(probe.destroy(), 'close')
  // The kernel reuses a port in TIME_WAIT only at random, so the next connection is made up.
  const next = Object.defineProperties(
    new Socket(),
    Object.fromEntries(
      Object.entries({ remoteAddress, remotePort, localAddress, localPort }).map(([key, value]) => [key, { value }]),
    ),
  )
  server.emit('connection', next)
  await nextTurn()
  expect(next.destroyed).toBe(false)
})

it('counts a client that has closed in the usual way as finished, so that its port can go to another user at once', async () => {
  const { port, accept } = await serverAt('127.0.0.1')
  const client = connect(port, '127.0.0.1')
  const accepted = await accept()
  const ends = endsOf(accepted)
  client.destroy()
  await expect.poll(() => clientState(ends)).toBe('finished')
})
