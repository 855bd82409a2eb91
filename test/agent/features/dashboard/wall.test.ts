/** The read-only dashboard is reached through tunnels, whose callers all look like the agent's own user. */
import { once } from 'node:events'
import { type AddressInfo, connect } from 'node:net'
import { expect, it, onTestFinished, vi } from 'vitest'
import { CONNECTIONS_MAX, serverOf } from '../../../../agent/features/dashboard/wall.ts'

it('cuts a stalled request without the key to make room for a viewer', async () => {
  const serve = vi.fn(async () => undefined)
  const server = serverOf({ serve }, ({ url }) => url === '/key')
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => server.close().closeAllConnections())
  const closed: string[] = []
  const ask = (path: string) =>
    connect((server.address() as AddressInfo).port, '127.0.0.1')
      .on('error', () => undefined)
      .on('close', () => closed.push(path))
      .resume()
      .write(`GET ${path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n`)
  for (let nth = 0; nth < CONNECTIONS_MAX; nth++) ask('/')
  await expect.poll(() => serve.mock.calls.length).toBe(CONNECTIONS_MAX)
  ask('/key')
  await expect.poll(() => closed).toHaveLength(1)
  expect(closed).toEqual(['/'])
})

it('ends only the request whose check throws', async () => {
  const server = serverOf({ serve: () => Promise.reject(new Error('odd request')) }, () => false)
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => server.close().closeAllConnections())
  await expect(fetch(`http://127.0.0.1:${(server.address() as AddressInfo).port}`)).rejects.toThrow('fetch failed')
})
