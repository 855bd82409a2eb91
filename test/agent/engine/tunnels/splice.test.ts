/** A spliced connection ends when its client is gone, even if the application stays silent. */
import { once } from 'node:events'
import { connect, type Socket } from 'node:net'
import { Duplex } from 'node:stream'
import { expect, it, onTestFinished, vi } from 'vitest'
import { reset, splice } from '../../../../agent/engine/tunnels/splice.ts'
import { until } from '../../../support/agents.ts'
import { TcpServer } from '../../features/services/fake-services.ts'

it('probes a half-closed client, keeps it while it lives, and resets the tunnel once it is gone', async () => {
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
  onTestFinished(() => void vi.useRealTimers())
  const accepted = Promise.withResolvers<Socket>()
  await using server = await TcpServer.start(accepted.resolve)
  const client = connect(server.port, '127.0.0.1')
  const socket = await accepted.promise
  const setKeepAlive = vi.spyOn(socket, 'setKeepAlive')
  const tunnel = new Duplex({ read: () => undefined, write: (_chunk, _encoding, done) => done() })
  const spliced = splice(socket, tunnel)
  expect(setKeepAlive.mock.calls[0]?.[0]).toBe(true)
  await Promise.all([once(client.end(), 'finish'), once(tunnel, 'finish')])
  vi.advanceTimersByTime(60_000)
  tunnel.push('still here')
  expect(String(await once(client, 'data'))).toBe('still here')
  // A probe draws the same reset from a machine that has forgotten the connection.
  client.resetAndDestroy()
  const isReset = () => {
    vi.advanceTimersByTime(60_000)
    return tunnel.destroyed
  }
  await until(isReset, { what: 'the tunnel is reset' })
  await spliced
  expect(vi.getTimerCount()).toBe(0)
})

it.each([0, 1, 2, 3])('closes a socket that is reset %i ticks after its end', async (ticks) => {
  const accepted = Promise.withResolvers<Socket>()
  await using server = await TcpServer.start(accepted.resolve)
  const client = connect({ port: server.port, host: '127.0.0.1', allowHalfOpen: true }).on('error', () => undefined)
  onTestFinished(() => void client.destroy())
  const socket = (await accepted.promise).end()
  for (let nth = 0; nth < ticks; nth++) await new Promise((resolve) => process.nextTick(resolve))
  reset(socket)
  await once(socket, 'close')
})

it('gives a slow tunnel time to deliver what an application sent before it went', async () => {
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
  onTestFinished(() => void vi.useRealTimers())
  const accepted = Promise.withResolvers<Socket>()
  await using server = await TcpServer.start(accepted.resolve)
  const client = connect(server.port, '127.0.0.1')
  const socket = await accepted.promise
  const tunnel = new Duplex({ read: () => undefined, write: (_chunk, _encoding, done) => done() })
  void splice(socket, tunnel)
  await Promise.all([once(client.end(Buffer.alloc(1_000_000)), 'finish'), once(tunnel, 'finish')])
  await once(client.resetAndDestroy(), 'close')
  vi.advanceTimersByTime(5 * 60_000)
  expect(socket.errored).toBeNull()
  vi.advanceTimersByTime(5 * 60_000)
  expect(socket.errored).not.toBeNull()
})
