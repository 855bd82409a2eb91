/** Whether an application answers: thresholds, back-off, and what is asked. */
import { once } from 'node:events'
import { createServer as createHttpServer } from 'node:http'
import { type AddressInfo, createServer, type Server } from 'node:net'
import { describe, expect, it, onTestFinished } from 'vitest'
import {
  type Check,
  checkIn,
  checkText,
  type Health,
  HealthCheck,
} from '../../../../../agent/features/services/offers/health.ts'
import { freePort, until } from '../../../../support/agents.ts'
import { resolvingTo } from '../../../../support/resolving.ts'

const soon = (what: string, look: () => boolean) => until(async () => look(), { what })

async function listening(server: Server, port = 0): Promise<number> {
  server.listen(port, '127.0.0.1')
  await once(server, 'listening')
  onTestFinished(() => void server.close())
  return (server.address() as AddressInfo).port
}

function watch(port: number, check: Check, host = '127.0.0.1') {
  const changes: Health[] = []
  const options = { host, port, check, intervalMs: 30, suspectMs: 10 }
  const health = new HealthCheck({ ...options, onChange: (now) => changes.push(now) })
  onTestFinished(() => health[Symbol.dispose]())
  return { health, changes }
}

describe('a health check', () => {
  it('knows an application that comes, goes and comes back', async () => {
    const port = await freePort()
    const { health, changes } = watch(port, { kind: 'tcp' })
    expect(health.health).toBe('unknown')
    await soon('it is ill', () => health.health === 'ill')
    expect(health.why).toMatch(/nothing is listening/)
    const server = createServer((socket) => socket.destroy())
    await listening(server, port)
    await soon('it is well', () => health.health === 'healthy')
    expect(health.why).toBeUndefined()
    server.close()
    await soon('it is ill again', () => health.health === 'ill')
    expect(changes).toEqual(['ill', 'healthy', 'ill'])
  })

  it('fails for a cloud’s metadata name, wherever that resolves', async () => {
    using _names = resolvingTo('127.0.0.1')
    const { health } = watch(
      await listening(createServer((socket) => socket.destroy())),
      { kind: 'tcp' },
      'metadata.goog',
    )
    await soon('it has a verdict', () => health.health !== 'unknown')
    expect(health.why).toContain('metadata service')
  })

  it('keeps probing an application that has failed for long at the usual interval', async () => {
    let asked = 0
    const server = createHttpServer((_request, response) => response.writeHead(++asked > 13 ? 200 : 503).end())
    const { health } = watch(await listening(server), { kind: 'http', path: '/' })
    await soon('it is well', () => health.health === 'healthy')
  })

  it('probes on demand, once for all concurrent callers', async () => {
    let asked = 0
    const server = createHttpServer((_request, response) => response.writeHead(++asked > 1 ? 200 : 503).end())
    const { health } = watch(await listening(server), { kind: 'http', path: '/' })
    expect(await Promise.all([health.probe(), health.probe()])).toEqual(
      Array(2).fill('the health check returned status 503'),
    )
    expect([await health.probe(), asked]).toEqual([undefined, 2])
  })

  it('fails an application that switches protocols', async () => {
    const headers = { connection: 'upgrade', upgrade: 'x' }
    const server = createHttpServer((_request, response) => response.writeHead(101, headers).end())
    const { health } = watch(await listening(server), { kind: 'http', path: '/' })
    expect(await health.probe()).toMatch('no valid response')
  })

  it('asks by HTTP where it is to', async () => {
    let status = 200
    const asked: string[] = []
    const server = createHttpServer((request, response) => {
      asked.push(request.url ?? '')
      response.writeHead(status).end('x'.repeat(100_000))
    })
    const { health } = watch(await listening(server), { kind: 'http', path: '/health?deep=1' })
    await soon('it is well', () => health.health === 'healthy')
    status = 503
    await soon('it is ill', () => health.health === 'ill')
    expect([health.why, asked[0]]).toEqual(['the health check returned status 503', '/health?deep=1'])
  })

  it('is not moved by one failure, and asks at once when somebody could not connect', async () => {
    let isUp = true
    let asked = 0
    const server = createHttpServer((_request, response) => {
      asked++
      response.writeHead(isUp || asked === 3 ? 200 : 500).end()
    })
    const port = await listening(server)
    const changes: Health[] = []
    using health = new HealthCheck({
      host: '127.0.0.1',
      port,
      check: { kind: 'http', path: '/' },
      intervalMs: 60_000,
      suspectMs: 10,
      onChange: (now) => changes.push(now),
    })
    await soon('it is well', () => health.health === 'healthy')
    isUp = false
    health.suspect()
    await soon('it was asked again', () => asked >= 3)
    expect(changes).toEqual(['healthy'])
    await soon('it is ill', () => {
      health.suspect()
      return health.health === 'ill'
    })
  })

  it('begins with a PROXY header if the application expects one', async () => {
    const server = createServer((socket) => {
      let heard = ''
      socket.on('data', (chunk) => {
        heard += chunk.toString('latin1')
        const isRight = heard.startsWith('\r\n\r\n\0\r\nQUIT\n\x20\0\0\0GET / ')
        if (heard.includes('Host:')) socket.end(`HTTP/1.1 ${isRight ? 204 : 400} -\r\n\r\n`)
      })
    })
    const place = { host: '127.0.0.1', port: await listening(server) }
    const check = { kind: 'http', path: '/' } as const
    using health = new HealthCheck({ ...place, check, proxyProtocol: true, onChange: () => undefined })
    expect(await health.probe()).toBeUndefined()
  })

  it('sends nothing to a refused address that a host name leads to', async () => {
    let asked = 0
    const port = await listening(createHttpServer((_request, response) => void response.end(String(asked++))))
    using health = new HealthCheck({
      host: 'localhost',
      port,
      check: { kind: 'http', path: '/' },
      refusalOf: ({ host }) => `${host} is refused`,
      onChange: () => undefined,
    })
    expect([await health.probe(), asked]).toEqual(['127.0.0.1 is refused', 0])
  })

  it('takes an application at its word that is not to be asked', async () => {
    const { health, changes } = watch(1, { kind: 'none' })
    health.suspect()
    expect([health.health, changes]).toEqual(['healthy', []])
  })

  it('is written as it is read', () => {
    for (const text of ['tcp', 'none', 'http:/', 'http:/a?b=c']) expect(checkText(checkIn(text) as Check)).toBe(text)
    for (const text of ['', 'udp', 'http', 'http:x', 'http:/ ', `http:/${'a'.repeat(300)}`])
      expect(checkIn(text)).toBeUndefined()
  })
})
