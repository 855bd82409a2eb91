/** What the HTTPS endpoint decrypts before and after a client has authenticated. */
import { generateKeyPairSync } from 'node:crypto'
import { once } from 'node:events'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { connect } from 'node:tls'
import { expect, it, onTestFinished, vi } from 'vitest'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { selfSigned } from '../../../../agent/features/remote/certificate.ts'
import { Endpoint } from '../../../../agent/features/remote/endpoint.ts'
import { signedHeaders } from '../../../../agent/features/remote/signature.ts'
import { Tokens } from '../../../../agent/features/remote/tokens.ts'
import type { Guard, Presented } from '../../../../agent/tools/api/remote-server.ts'
import { until } from '../../../support/agents.ts'
import { quiet } from '../../engine/mesh/nodes.ts'

async function startEndpoint() {
  const { privateKey } = generateKeyPairSync('ec', { namedCurve: 'P-256' })
  const key = String(privateKey.export({ type: 'pkcs8', format: 'pem' }))
  const tls = { key, cert: selfSigned(privateKey).toString(), minVersion: 'TLSv1.3' } as const
  const db = openDatabase(':memory:')
  const rangeTurn = vi.fn(async (_range: string) => undefined)
  const tokens = new Tokens(db)
  const served: { guard: Guard; bytes: number }[] = []
  const endpoint = await Endpoint.start(
    { host: '127.0.0.1', port: 0 },
    { tls, pin: null },
    {
      server: {
        serve(connection, guard) {
          const one = { guard, bytes: 0 }
          served.push(one)
          connection.on('error', () => undefined).on('data', (chunk: Buffer) => (one.bytes += chunk.byteLength))
        },
      },
      tokens,
      audit: { append: () => undefined },
      host: { rangeTurn },
      log: quiet,
    },
  )
  onTestFinished(() => {
    endpoint[Symbol.dispose]()
    db.close()
  })
  return { endpoint, tokens, served, rangeTurn }
}

function presentedBy(keys: { accessToken: string; secretKey: string }, path: string): Presented {
  const request = { method: 'POST', path, body: undefined, isUpload: true } as const
  const signed = Object.entries(signedHeaders('nas', request, keys))
  const headers = Object.fromEntries(signed.map(([name, value]) => [name.toLowerCase(), value]))
  return { request: { ...request, url: path, headers }, body: undefined }
}

it('closes a connection whose ClientHello is too long', async () => {
  const { endpoint } = await startEndpoint()
  const ALPNProtocols = [...Array.from({ length: 50 }, (_, nth) => String(nth).padEnd(200, 'x')), 'http/1.1']
  const socket = connect({ host: '127.0.0.1', port: endpoint.port, rejectUnauthorized: false, ALPNProtocols })
  await expect(once(socket, 'secureConnect')).rejects.toMatchObject({ code: 'ECONNRESET' })
})

it('decrypts only the first records of a client, in turns, and the rest once it has authenticated', async () => {
  const { endpoint, tokens, served, rangeTurn } = await startEndpoint()
  const sent = async (records: number, record: Buffer) => {
    const nth = served.length
    const socket = connect({ host: '127.0.0.1', port: endpoint.port, rejectUnauthorized: false })
    onTestFinished(() => void socket.destroy())
    await once(socket, 'secureConnect')
    socket.on('error', () => undefined)
    for (let count = 0; count < records; count++) await new Promise((resolve) => socket.write(record, resolve))
    return await until(() => served[nth], { what: 'the connection is served' })
  }
  const tiny = await sent(1_000, Buffer.alloc(1))
  const authenticate = async (secretKey: string) => await tiny.guard(presentedBy({ ...token, secretKey }, '/v1/upload'))
  const token = tokens.create({ name: 'test', may: 'admin' })
  await expect(authenticate('guess')).rejects.toThrow('does not match')
  const large = await sent(1, Buffer.alloc(2 ** 21))
  await until(() => large.bytes === 2 ** 21, { what: 'a large body has arrived' })
  expect(rangeTurn.mock.calls.length).toBeGreaterThan(2 ** 21 / 16_384)
  expect(tiny.bytes).toBeLessThan(128)
  await authenticate(token.secretKey)
  await until(() => tiny.bytes === 1_000, { what: 'the rest has arrived' })
})

it('lets other work run between requests that are ready at once', async () => {
  const { endpoint, tokens, served } = await startEndpoint()
  const token = tokens.create({ name: 'test', may: 'read' })
  const count = 16
  for (let nth = 0; nth < count; nth++) {
    const socket = connect({ host: '127.0.0.1', port: endpoint.port, rejectUnauthorized: false })
    onTestFinished(() => void socket.destroy())
    await until(() => served[nth], { what: 'the connection is served' })
    await served[nth]?.guard(presentedBy(token, `/v1/first/${nth}`))
  }
  let done = 0
  const requests = served.map(async ({ guard }, nth) => {
    await guard(presentedBy(token, `/v1/second/${nth}`))
    // Longer than a slice.
    for (const endMs = performance.now() + 6; performance.now() < endMs;);
    done++
  })
  await nextTurn()
  expect(done).toBeLessThan(count / 4)
  await Promise.all(requests)
})

it('refuses a used signature that has expired while its request waited', () => {
  using db = openDatabase(':memory:')
  const tokens = new Tokens(db)
  const token = tokens.create({ name: 'test', may: 'admin' })
  const spendAt = (nowMs: number) => () => tokens.spend(token, 'signature', 1_000, nowMs)
  expect(spendAt(0)).not.toThrow()
  expect(spendAt(1_000)).toThrow('already been used')
  expect(spendAt(1_001)).toThrow('has expired')
})

it('disables a removed token even if the database cannot be written', () => {
  using db = openDatabase(':memory:')
  const tokens = new Tokens(db)
  const { accessToken } = tokens.create({ name: 'leaked', may: 'admin' })
  const cut = vi.fn()
  db.exec('PRAGMA query_only = ON')
  expect(() => tokens.remove('leaked', cut)).toThrow('disabled only until the agent restarts')
  expect([tokens.get(accessToken), cut.mock.calls.length]).toEqual([undefined, 1])
  db.exec('PRAGMA query_only = OFF')
  tokens.remove('leaked', cut)
  expect(tokens.list()).toEqual([])
})
