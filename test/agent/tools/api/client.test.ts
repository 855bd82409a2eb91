/** What another machine's agent can make a client read. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import { type AddressInfo, connect } from 'node:net'
import { expect, onTestFinished, test, vi } from 'vitest'
import { Client } from '../../../../agent/tools/api/client.ts'
import { soon } from '../../../support/waiting.ts'

async function answering(status: number, chunks: readonly (string | Uint8Array)[]): Promise<Client> {
  const server = createServer((_request, response) => {
    response.writeHead(status, status === 101 ? { connection: 'upgrade', upgrade: 'x' } : {})
    for (const chunk of chunks) response.write(chunk)
    response.end()
  }).listen(0, '127.0.0.1')
  onTestFinished(() => void server.close())
  await once(server, 'listening')
  return new Client({ connect: async () => connect((server.address() as AddressInfo).port, '127.0.0.1') })
}

const nested = (depth: number) => `${'['.repeat(depth)}${']'.repeat(depth)}\n`

test('the values of replies, lines and errors are counted before any is built', async () => {
  const large = await answering(200, [nested(500_000)])
  await expect(large.get('status')).rejects.toThrow('more than 400000 values')
  await expect(Array.fromAsync(large.lines('audit', {}, soon()))).rejects.toThrow('more than 400000 values')
  await expect((await answering(500, [nested(2_000)])).get('status')).rejects.toThrow('more than 1000 values')
})

test('an object cannot pose as a long string or list, but a label may be called length', async () => {
  const lying = await answering(200, ['{"entries":[{"data":{"length":1e9}}]}\n'])
  await expect(lying.get('logs')).rejects.toThrow('poses as a list')
  await expect(Array.fromAsync(lying.lines('logs', {}, soon()))).rejects.toThrow('poses as a list')
  expect(await (await answering(200, ['{"length":"9"}'])).get('labels')).toEqual({ length: '9' })
})

test('lines are read however they are split, also within a character', async () => {
  const bytes = Buffer.from('{"a":"é"}\n{"a":2}\n')
  for (const chunks of [[bytes], [...bytes].map((byte) => Uint8Array.of(byte))]) {
    const client = await answering(200, chunks)
    expect(await Array.fromAsync(client.lines('audit', {}, soon()))).toEqual([{ a: 'é' }, { a: 2 }])
  }
})

test('a switch of protocols that nobody asked for fails the request', async () => {
  await expect((await answering(101, [])).get('status')).rejects.toThrow('interrupted')
})

test('an error keeps only its well-formed parts', async () => {
  const thrown = async (body: unknown) => (await answering(500, [JSON.stringify(body)])).get('status')
  const honest = { code: 'not-found', message: 'x', next: 'y', elsewhere: ['home'] }
  await expect(thrown({ error: honest })).rejects.toMatchObject(honest)
  const odd = { code: 'constructor', message: { toString: 1 }, next: {}, elsewhere: [1] }
  for (const body of [null, {}, { error: odd }])
    await expect(thrown(body)).rejects.toMatchObject({ code: 'failed', next: undefined, elsewhere: undefined })
  await expect(thrown({ error: { message: '\n'.repeat(200_000) } })).rejects.toHaveProperty('message.length', 32_768)
})

test('refuses large replies once earlier ones have filled the memory', async () => {
  const large = await answering(200, [`"${'x'.repeat(2 ** 20)}"`])
  using rss = vi.spyOn(process.memoryUsage, 'rss').mockReturnValue(2 ** 28)
  expect(await large.get('members')).toHaveLength(2 ** 20)
  rss.mockReturnValue(2 ** 31)
  await expect(large.get('members')).rejects.toThrow('too much memory')
  expect(await (await answering(200, ['{}'])).get('status')).toEqual({})
})
