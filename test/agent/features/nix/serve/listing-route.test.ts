/** The route that lists the files of a NAR. */
import { once } from 'node:events'
import { connect } from 'node:net'
import { pino } from 'pino'
import { expect, it } from 'vitest'
import { registerNixRoutes } from '../../../../../agent/features/nix/serve/routes.ts'
import { HttpServer } from '../../../../../agent/tools/http/server.ts'

const log = pino({ level: 'silent' })
const HASH_PART = 'a'.repeat(32)

it('makes two listings at a time, and none for a client that has left', async () => {
  let [opened, closed] = [0, 0]
  const reads: AbortSignal[] = []
  const source = {
    async *read(_offset: number, _length: number, signal: AbortSignal) {
      reads.push(signal)
      await once(signal, 'abort')
      yield new Uint8Array(1)
    },
    close: () => closed++,
  }
  const substituter = {
    narinfo: () => ({ narinfo: { path: `/nix/store/${HASH_PART}-source` } }),
    openNar: () => ++opened && source,
  }
  const deps = { substituter, refusal: () => undefined, log } as never
  await using server = await HttpServer.start(
    { host: '127.0.0.1', port: 0 },
    (app) => registerNixRoutes(app, deps),
    log,
  )
  const list = async () => {
    const before = opened
    const socket = connect(Number(new URL(server.url).port), '127.0.0.1').on('error', () => undefined)
    socket.write(`GET /nix/${HASH_PART}.ls HTTP/1.1\r\nHost: localhost\r\n\r\n`)
    await expect.poll(() => opened).toBe(before + 1)
    return socket
  }
  const [first, , third] = [await list(), await list(), await list(), await list()]
  third.destroy()
  await expect.poll(() => closed).toBe(1)
  expect(reads).toHaveLength(2)
  first.destroy()
  await expect.poll(() => reads.map(({ aborted }) => aborted)).toEqual([true, false, false])
})
