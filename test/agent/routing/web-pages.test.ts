/** A web page chooses the method, path and headers of its requests, so no length of theirs may hide the Host. */
import type { Socket } from 'node:net'
import { PassThrough } from 'node:stream'
import { expect, it, vi } from 'vitest'
import { readChecked } from '../../../agent/routing/host-check.ts'

it.each([
  'GET /… HTTP/1.1\r\n',
  'GET… / HTTP/1.1\r\n',
  'GET /\xa0… HTTP/1.1\r\n',
  'GET / HTTP/1.1\r\nX…: 1\r\n',
  'GET / HTTP/1.1\r\nX: …\r\n',
])('refuses a foreign Host after %j of any length', (start) => {
  for (let length = 0; length < 400; length++) {
    const socket = Object.assign(new PassThrough(), { destroySoon: vi.fn() })
    const tunnel = new PassThrough()
    readChecked(socket as unknown as Socket, { network: 'home', service: 'web' }, { resolve: () => undefined })(tunnel)
    socket.emit('data', Buffer.from(`${start.replace('…', 'a'.repeat(length))}Host: evil.example\r\n\r\n`, 'latin1'))
    expect([length, tunnel.readableLength, socket.destroySoon.mock.calls.length]).toEqual([length, 0, 1])
  }
})
