/** Replies to forged sources. */
import { createSocket } from 'node:dgram'
import { globSync, readFileSync } from 'node:fs'
import { expect, it, vi } from 'vitest'
import { sendTo } from '../../agent/udp.ts'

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
  expect(senders).toEqual(['agent/udp.ts'])
})
