/** Ports of this machine that lead to services. */
import { once } from 'node:events'
import { connect, createServer } from 'node:net'
import { hostname, networkInterfaces } from 'node:os'
import { type Duplex, PassThrough } from 'node:stream'
import pino from 'pino'
import { describe, expect, it, onTestFinished } from 'vitest'
import { AgentError } from '../../../agent/error.ts'
import type { Target, Tunnel } from '../../../agent/routing/dialer.ts'
import { Forward, type ForwardOptions } from '../../../agent/routing/forwards.ts'
import { freePort, until } from '../../agents.ts'
import { instanceOf } from './instance.ts'

/** Every service sends back what it is sent. */
async function start(more: Partial<ForwardOptions> = {}) {
  const targets: Target[] = []
  const refused: string[] = []
  const forward = await Forward.start({
    name: 'web.home',
    host: '127.0.0.1',
    port: 0,
    isSticky: false,
    webHosts: [],
    self: 'me',
    services: { resolve: () => ({ network: 'home', service: 'web', instances: [instanceOf()] }) },
    dialer: {
      open: async (target) => {
        targets.push(target)
        return Object.assign(new PassThrough(), { instance: instanceOf(), path: 'direct' }) as Duplex as Tunnel
      },
      openDatagrams: () => Promise.reject(new Error('no datagrams')),
    },
    onRefused: ({ message }) => refused.push(message),
    log: pino({ level: 'silent' }),
    ...more,
  })
  onTestFinished(() => forward[Symbol.asyncDispose]())
  return { forward, targets, refused }
}

describe('a forward', () => {
  it('is the service on a port of loopback, until it is over', async () => {
    const { forward, targets } = await start({ isSticky: true })
    const { host, port, proto } = forward.address
    expect([host, proto]).toEqual(['127.0.0.1', 'tcp'])
    const socket = connect({ host, port, allowHalfOpen: true })
    socket.end('hello')
    expect(Buffer.concat((await socket.toArray()) as Buffer[]).toString()).toBe('hello')
    expect(targets).toEqual([{ network: 'home', service: 'web', sticky: 'me' }])
    const open = connect({ host, port })
    open.on('error', () => undefined)
    await until(async () => targets.length === 2, { what: 'it is taken' })
    const closed = once(open, 'close')
    await forward[Symbol.asyncDispose]()
    await closed
    await expect(once(connect({ host, port }), 'connect')).rejects.toMatchObject({ code: 'ECONNREFUSED' })
  })

  it.each(['127.0.0.1', '0.0.0.0'])('on %s is at ::1 too, and counts as a port of the agent there', async (host) => {
    const { forward } = await start({ host })
    const place = { host: '::1', port: forward.address.port }
    const socket = connect({ ...place, allowHalfOpen: true }).end('hello')
    expect(Buffer.concat((await socket.toArray()) as Buffer[]).toString()).toBe('hello')
    expect(Forward.listensAt(place)).toBe(true)
    await forward[Symbol.asyncDispose]()
    await expect(once(connect(place), 'connect')).rejects.toMatchObject({ code: 'ECONNREFUSED' })
  })

  it('answers to its own names, those of this machine and those that its user allows; a web page with another gets 421', async () => {
    const { forward } = await start({ webHosts: ['Wiki.example.org'] })
    const ask = async (host: string) => {
      const socket = connect(forward.address.port, '127.0.0.1')
      socket.write(`GET / HTTP/1.1\r\nHost: ${host}\r\n\r\n`)
      const [answer] = (await once(socket, 'data')) as [Buffer]
      socket.destroy()
      return answer.toString()
    }
    const [own = ''] = hostname().split('.')
    const ours = ['localhost:8000', 'wiki.localhost', 'ip6-localhost', hostname(), own, `${own}.local:8000`]
    for (const host of [...ours, 'host.containers.internal:8000', 'wiki.example.org'])
      expect(await ask(host)).toContain(`Host: ${host}`)
    for (const host of ['evil.example', 'other.example.org', `${own}.evil.example`, 'evil.example.wiki.example.org'])
      expect(await ask(`${host}:8000`)).toMatch(/^HTTP\/1.1 421 /)
    const toType = `agent forward web.home.internal ${forward.address.port} --host other.example.org\``
    expect(await ask('other.example.org')).toContain(toType)
  })

  const lan = Object.values(networkInterfaces())
    .flatMap((all) => all ?? [])
    .find(({ internal, family }) => !internal && family === 'IPv4')?.address
  it.runIf(lan)('checks the Host at the machine’s LAN address too, where an IP address is fine', async () => {
    const { forward } = await start({ host: '0.0.0.0' })
    const ask = async (host: string) => {
      const socket = connect(forward.address.port, lan).end(`GET / HTTP/1.1\r\nHost: ${host}:8000\r\n\r\n`)
      return Buffer.concat((await socket.toArray()) as Buffer[]).toString()
    }
    expect(await ask('evil.example')).toMatch(/^HTTP\/1.1 421 /)
    for (const host of [`${lan}`, '[fd00::7]']) expect(await ask(host)).toContain(`Host: ${host}`)
  })

  it('counts as a port of the agent while it listens, whoever started it', async () => {
    const { forward } = await start()
    const place = { host: 'localhost', port: forward.address.port }
    expect(Forward.listensAt(place)).toBe(true)
    await forward[Symbol.asyncDispose]()
    expect(Forward.listensAt(place)).toBe(false)
  })

  it('resets what cannot be carried, and says why', async () => {
    const nobody = await start({ services: { resolve: () => undefined } })
    const denied = await start({
      dialer: {
        open: () => Promise.reject(new AgentError('not-allowed', 'no grant')),
        openDatagrams: () => Promise.reject(new Error('no')),
      },
    })
    for (const [one, why] of [
      [nobody, 'no member currently offers web.home'],
      [denied, 'no grant'],
    ] as const) {
      const socket = connect(one.forward.address.port, '127.0.0.1')
      await expect(once(socket, 'close')).rejects.toMatchObject({ code: 'ECONNRESET' })
      expect(one.refused).toEqual([why])
    }
  })

  it('says what is wrong with a port that cannot be had', async () => {
    const port = await freePort()
    const other = createServer().listen(port, '127.0.0.1')
    onTestFinished(() => void other.close())
    await once(other, 'listening')
    await expect(start({ port })).rejects.toMatchObject({ code: 'taken' })
    await expect(start({ host: '192.0.2.1' })).rejects.toMatchObject({ code: 'usage' })
  })
})
