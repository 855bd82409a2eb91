/** WebSocket routes, through the client and a real socket. */
import { once } from 'node:events'
import { connect } from 'node:net'
import { describe, expect, it, vi } from 'vitest'
import { WebSocket } from 'ws'
import { z } from 'zod'
import { AgentError } from '../../../../agent/base/error.ts'
import { route } from '../../../../agent/tools/api/route.ts'
import { SOON_MS_MAX } from '../../../support/waiting.ts'
import { clientOf, collect, failure, never } from './asking.ts'
import { serveRoutes } from './serve.ts'

const word = z.strictObject({ word: z.string() })
type Word = z.infer<typeof word>
const CHUNK = Buffer.alloc(256 * 1024)
const CHUNKS = 80

async function serve() {
  const seen = { signals: [] as AbortSignal[] }
  const served = await serveRoutes([
    route({
      method: 'GET',
      summary: '',
      answers: 'websocket',
      receives: word,
      reply: word,
      path: 'echo',
      input: z.strictObject({}),
      async handle({ messages, send, signal }) {
        seen.signals.push(signal)
        for await (const message of messages) {
          if ('word' in message && message.word === 'bye') return
          if ('word' in message && message.word === 'fail') throw new AgentError('not-found', 'no', { next: 'Look.' })
          await send(message)
        }
      },
    }),
    route({
      method: 'GET',
      path: 'words',
      summary: '',
      answers: 'lines',
      reply: word,
      async *handle() {
        yield* [{ word: 'a' }, { word: 'b' }]
      },
    }),
  ])
  const client = clientOf(served.socket)
  const open = (path = 'echo', query = {}) => client.webSocket<Word, object>(path, query, never)
  return { ...served, seen, client, open }
}

describe('a WebSocket route', () => {
  it('carries JSON and bytes both ways, and ends when its handler returns', async () => {
    await using agent = await serve()
    using talk = await agent.open()
    for (const message of [{ word: 'hi' }, Buffer.from('raw'), { word: 'bye' }]) await talk.send(message)
    expect(await collect(talk)).toEqual([{ word: 'hi' }, Buffer.from('raw')])
  })

  it('reports errors like any other route', async () => {
    await using agent = await serve()
    expect(await failure(agent.open('echo', { odd: 1 }))).toMatchObject({ code: 'usage' })
    expect(await failure(agent.open('nothing'))).toMatchObject({ code: 'usage' })
    expect((await failure(agent.client.get('echo'))).message).toBe('this endpoint is a WebSocket')
    for (const [message, error] of [
      [{ word: 'fail' }, { code: 'not-found', next: 'Look.' }],
      [{ odd: 1 }, { code: 'usage' }],
    ] as const) {
      using talk = await agent.open()
      await talk.send(message)
      expect(await failure(collect(talk))).toMatchObject(error)
    }
  })

  it.each([
    ['is not JSON', '{', 1011],
    ['is too long', Buffer.alloc(1024 * 1024 + 1), 1009],
  ])('closes after a message that %s', async (_, message, code) => {
    await using agent = await serve()
    const socket = new WebSocket(`ws+unix:${agent.socket}:/v1/echo`)
    await once(socket, 'open')
    socket.send(message)
    expect((await once(socket, 'close'))[0]).toBe(code)
  })

  it('holds up both senders while the client does not read, and loses nothing', async () => {
    await using agent = await serve()
    using talk = await agent.open()
    let sent = 0
    const sending = (async () => {
      for (; sent < CHUNKS; sent++) await talk.send(CHUNK)
      await talk.send({ word: 'bye' })
    })()
    let before = -1
    await vi.waitUntil(() => {
      const isStuck = before === sent
      before = sent
      return isStuck
    }, SOON_MS_MAX)
    expect(sent).toBeLessThan(CHUNKS / 2)
    expect(await collect(talk)).toHaveLength(CHUNKS)
    await sending
  })

  it('aborts the handler when the client hangs up, and tells the client when the agent stops', async () => {
    const agent = await serve()
    ;(await agent.open())[Symbol.dispose]()
    await vi.waitUntil(() => agent.seen.signals[0]?.aborted, SOON_MS_MAX)
    using talk = await agent.open()
    await agent[Symbol.asyncDispose]()
    expect((await failure(collect(talk))).message).toBe('the agent is stopping')
  })

  it('also serves a route of lines', async () => {
    await using agent = await serve()
    using talk = await agent.open('words')
    expect(await collect(talk)).toEqual([{ word: 'a' }, { word: 'b' }])
  })
})

it.each(['Content-Length: 5', 'Transfer-Encoding: chunked'])(
  'a handshake with %s is refused, and not left hanging',
  async (framing) => {
    await using agent = await serve()
    const key = `Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: ${Buffer.alloc(16).toString('base64')}`
    const socket = connect(agent.socket)
    socket.write(
      `GET /v1/echo HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n${key}\r\n${framing}\r\n\r\n`,
    )
    const [answer] = await once(socket, 'data', { signal: AbortSignal.timeout(SOON_MS_MAX) }).finally(() =>
      socket.destroy(),
    )
    expect(String(answer)).toMatch(/^HTTP\/1.1 400 /)
  },
)
