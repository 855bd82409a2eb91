/** What a large JSON body can make the API do. */
import { once } from 'node:events'
import { request } from 'node:http'
import { text } from 'node:stream/consumers'
import { expect, test } from 'vitest'
import { z } from 'zod'
import { Client } from '../../../../agent/tools/api/client.ts'
import { route } from '../../../../agent/tools/api/route.ts'
import { serveRoutes } from './serve.ts'

const labels = (length: number, value: unknown) => ({
  labels: Object.fromEntries(Array.from({ length }, (_, at) => [`k${at}`, value])),
})

test('a body may be as large as an app, but its values and faults are limited', async () => {
  const input = z.strictObject({ labels: z.record(z.string(), z.string()) })
  await using served = await serveRoutes([
    route({
      method: 'POST',
      path: 'x',
      summary: 'x',
      bodyBytesMax: 2 ** 21,
      input,
      reply: z.object({}),
      handle: () => ({}),
    }),
  ])
  const post = (body: unknown) => new Client(async () => [served.socket]).post('x', body)
  expect(await post(labels(8_192, ','.repeat(200)))).toEqual({})
  await expect(post(labels(20_000, ''))).rejects.toThrow('at most 16384 values')
  await expect(post(labels(100, 0))).rejects.toThrow(/^(labels.*\n){7}labels.*$/)
  await expect(post({ labels: { ['k'.repeat(7_999)]: 0 } })).rejects.toHaveProperty('message.length', 1_024)
  await expect(post({ labels: { ['k'.repeat(9_999)]: '' } })).rejects.toThrow('no very long key')
  await expect(post('text')).rejects.toThrow('must be an object')
  await expect(post({ labels: { ['__proto__']: '' } })).rejects.toThrow('not valid JSON')
})

test('parameters in the wrong place are refused, not ignored', async () => {
  const [input, reply] = [z.strictObject({ dryRun: z.unknown().optional() }), z.object({})]
  const handle = () => expect.unreachable()
  await using served = await serveRoutes([
    route({ method: 'POST', path: 'x', summary: 'x', input, reply, handle }),
    route({ method: 'DELETE', path: 'x', summary: 'x', input, reply, handle }),
  ])
  const send = async (method: string, path: string, body: string) => {
    const headers = { 'content-type': 'application/json', 'content-length': body.length }
    const [response] = await once(request({ socketPath: served.socket, method, path, headers }).end(body), 'response')
    return await text(response)
  }
  expect(await send('POST', '/v1/x?dryRun=true', '{}')).toContain('not in the query')
  expect(await send('DELETE', '/v1/x', '{"dryRun":true}')).toContain('not as a body')
})

test('only the first 128 keys of a query are read', async () => {
  const input = z.looseObject({})
  const handle = ({ input: query }: { input: object }) => ({ keys: Object.keys(query).length })
  await using served = await serveRoutes([
    route({ method: 'GET', path: 'x', summary: 'x', input, reply: z.object({ keys: z.int() }), handle }),
  ])
  const query = Object.fromEntries(Array.from({ length: 1_500 }, (_, at) => [at, 0]))
  expect(await new Client(async () => [served.socket]).get('x', query)).toEqual({ keys: 128 })
})
