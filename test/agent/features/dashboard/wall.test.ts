/** The read-only dashboard is reached through tunnels, whose callers all look like the agent's own user. */

import { connect } from 'node:net'
import { pino } from 'pino'
import { expect, it, vi } from 'vitest'
import { CONNECTIONS_MAX, serveWall } from '../../../../agent/features/dashboard/wall.ts'

const log = pino({ level: 'silent' })

it('cuts a stalled request without the key to make room for a viewer', async () => {
  const serve = vi.fn(async () => undefined)
  using wall = await serveWall({ serve }, ({ url }) => url === '/key', log)
  const closed: string[] = []
  const ask = (path: string) =>
    connect(wall.port, '127.0.0.1')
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
  using wall = await serveWall({ serve: () => Promise.reject(new Error('odd request')) }, () => false, log)
  await expect(fetch(`http://127.0.0.1:${wall.port}`)).rejects.toThrow('fetch failed')
})
