/** Requests to external servers go through the proxy that the environment names, as those of Podman and Nix do. */
import { execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { createServer, type IncomingMessage } from 'node:http'
import { createServer as createTlsServer } from 'node:https'
import { type AddressInfo, connect, type Socket } from 'node:net'
import { pipeline } from 'node:stream'
import { setTimeout as delay } from 'node:timers/promises'
import { getCACertificates, setDefaultCACertificates } from 'node:tls'
import { afterEach, beforeAll, describe, expect, it, vi } from 'vitest'
import { type OutboundRequest, send } from '../../../../agent/tools/http/outbound.ts'
import { proxyFor } from '../../../../agent/tools/http/proxies.ts'
import { needs } from '../../../support/needs.ts'
import { rawResponse, rawServer } from '../../../support/raw-http.ts'
import { resolvingTo } from '../../../support/resolving.ts'

vi.mock('../../../../agent/linux/files/read-settings.ts', () => ({
  readSettings: () => 'PATH="/bin"\nexport https_proxy="http://machine.test:3128"\n',
}))

const LOGIN = `Basic ${Buffer.from('ann:p@ss').toString('base64')}`
const { signal } = new AbortController()
const responseWith = (content: Buffer) => rawResponse(content, { framing: 'length', encoding: 'identity' })

afterEach(() => void vi.unstubAllEnvs())

describe('the choice of a proxy', () => {
  const originFor = (url: string, variables: Record<string, string>) => proxyFor(new URL(url), [variables])?.origin

  it('goes by the protocol, and prefers lower case', () => {
    const variables = { HTTPS_PROXY: 'http://upper:1', https_proxy: 'lower:2', HTTP_PROXY: 'https://any' }
    expect(originFor('https://a.test', variables)).toBe('http://lower:2')
    expect(originFor('http://a.test', variables)).toBe('https://any')
    expect(originFor('http://a.test', { HTTPS_PROXY: 'http://upper:1', HTTP_PROXY: '' })).toBeUndefined()
  })

  it.each([
    ['', 'https://localhost:5000', 'https://a.test'],
    ['', 'https://127.0.0.2', 'https://10.0.0.1'],
    ['', 'https://[::1]', 'https://[fd00::1]'],
    ['Corp.test', 'https://a.corp.test', 'https://notcorp.test'],
    ['other, .corp.test', 'https://corp.test', 'https://corp.test.evil.test'],
    ['*.corp.test', 'https://a.b.corp.test', 'https://test'],
    ['corp.test:443', 'https://corp.test', 'https://corp.test:5000'],
    ['10.0.0.0/8,1/99,10.0.0.0/99', 'https://10.1.2.3', 'https://11.0.0.1'],
    ['2.3,10.1.2.4', 'https://10.1.2.4', 'https://10.1.2.3'],
    ['fd00::/8', 'https://[fd00::1]', 'https://[2001:db8::1]'],
    ['[fd00::1]:5000', 'https://[fd00::1]:5000', 'https://[fd00::1]'],
  ])('with NO_PROXY=%s, skips %s but not %s', (NO_PROXY, direct, proxied) => {
    const variables = { HTTPS_PROXY: 'http://proxy:3128', NO_PROXY }
    expect([originFor(direct, variables), originFor(proxied, variables)]).toEqual([undefined, 'http://proxy:3128'])
    expect(originFor(proxied, { ...variables, NO_PROXY: '*' })).toBeUndefined()
  })

  it('refuses another kind of proxy, without showing its password', () => {
    expect(() => originFor('https://a.test', { HTTPS_PROXY: 'socks5://ann:secret@proxy' })).toThrow(
      /^HTTPS_PROXY must name an HTTP or HTTPS proxy(?!.*secret)/,
    )
  })

  it('follows /etc/environment only for the service, and only without a variable of its own', () => {
    const chosen = () => proxyFor(new URL('https://a.test'))?.origin
    for (const name of ['https_proxy', 'no_proxy'])
      for (const spelled of [name, name.toUpperCase()]) vi.stubEnv(spelled, undefined)
    expect(chosen()).toBeUndefined()
    vi.stubEnv('STATE_DIRECTORY', '/var/lib/undernet')
    expect(chosen()).toBe('http://machine.test:3128')
    vi.stubEnv('HTTPS_PROXY', '')
    expect(chosen()).toBeUndefined()
  })
})

describe('a request', needs('openssl'), () => {
  let pem: string
  let proxyPem: string
  beforeAll(() => {
    const pemFor = (name: string) => {
      const key = '-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout -'
      const words = `req -x509 ${key} -subj /CN=${name} -addext subjectAltName=${name}`
      return execFileSync('openssl', words.split(' '), { encoding: 'utf8', stdio: 'pipe' })
    }
    const before = getCACertificates()
    ;[pem, proxyPem] = [pemFor('DNS:*.cache.test'), pemFor('IP:127.0.0.1')]
    setDefaultCACertificates([pem, proxyPem])
    return () => setDefaultCACertificates(before)
  })

  /** Leads every tunnel to `server`, and answers a plain request with its target and its Host. The environment names it. */
  async function startProxy(server: URL, { scheme = 'http', login = 'ann:p%40ss@' } = {}) {
    const proxy = scheme === 'https' ? createTlsServer({ key: proxyPem, cert: proxyPem }) : createServer()
    const asked: string[] = []
    proxy.on('request', ({ url, headers }, response) => {
      response.statusCode = headers['proxy-authorization'] === LOGIN ? 200 : 407
      response.end(`${url} ${headers.host}`)
    })
    proxy.on('connect', ({ url = '', headers }: IncomingMessage, socket: Socket) => {
      asked.push(url)
      if (headers['proxy-authorization'] !== LOGIN) return void socket.end('HTTP/1.1 407 Log in\r\n\r\n')
      socket.write('HTTP/1.1 200 OK\r\n\r\n')
      pipeline(socket, connect(Number(server.port), '127.0.0.1'), socket, () => undefined)
    })
    await once(proxy.listen(0, '127.0.0.1'), 'listening')
    const url = `${scheme}://${login}127.0.0.1:${(proxy.address() as AddressInfo).port}`
    for (const name of ['http_proxy', 'https_proxy']) vi.stubEnv(name, url)
    vi.stubEnv('no_proxy', '')
    return { asked, [Symbol.dispose]: () => void proxy.close() }
  }

  const get = async (url: string, request: Partial<OutboundRequest> = {}) =>
    String(await (await send(new URL(url), { signal, ...request })).whole(1_000))

  it.each(['http', 'https'])('passes an %s proxy, which alone gets its password', async (scheme) => {
    const content = randomBytes(4_000_000)
    const heard: string[] = []
    using server = await rawServer(
      (socket, _path, text) => heard.push(text) && socket.write(responseWith(content)),
      pem,
    )
    using proxy = await startProxy(server.url, { scheme })
    for (const pauseMs of [0, 100]) {
      const response = await send(new URL(`https://${scheme}.cache.test/a`), { signal })
      // The connection has to wait for its reader.
      await delay(pauseMs)
      expect((await response.whole(content.length))?.equals(content)).toBe(true)
    }
    expect(proxy.asked).toEqual([`${scheme}.cache.test:443`])
    expect(heard.join()).not.toMatch(/authorization/i)
    expect(await get('http://cache.test:81/a?b')).toBe('http://cache.test:81/a?b cache.test:81')
  })

  it('still checks the server’s certificate', async () => {
    using server = await rawServer((socket) => socket.end(responseWith(Buffer.from('ok'))), pem)
    using _proxy = await startProxy(server.url)
    await expect(get('https://other.test')).rejects.toThrow('does not match')
  })

  it('names a proxy that refuses, or is down', async () => {
    using server = await rawServer(() => undefined, pem)
    {
      using _proxy = await startProxy(server.url, { login: 'ann:wrong@' })
      await expect(get('https://a.cache.test')).rejects.toThrow(
        /^the proxy http:\/\/127.0.0.1:\d+ refuses to connect to a.cache.test:443 \(HTTP 407\)$/,
      )
    }
    await expect(get('https://a.cache.test')).rejects.toThrow(/proxy http:\/\/127.0.0.1:\d+ failed: .*ECONNREFUSED/)
  })

  it('closes its connection to a proxy that does not answer', async () => {
    using proxy = await rawServer(() => undefined)
    vi.stubEnv('https_proxy', proxy.url.origin)
    vi.stubEnv('no_proxy', '')
    const leaving = new AbortController()
    const asking = get('https://c.cache.test', { signal: leaving.signal })
    await expect.poll(() => proxy.sockets.size).toBe(1)
    leaving.abort(new Error('gone'))
    await expect(asking).rejects.toThrow('gone')
    await expect.poll(() => proxy.sockets.size).toBe(0)
  })

  it('follows no redirect to this machine', async () => {
    using local = await rawServer((socket) => socket.end(responseWith(Buffer.from('secret'))))
    const redirect = (host: string) => `HTTP/1.1 302 Found\r\nlocation: http://${host}:${local.url.port}\r\n\r\n`
    using server = await rawServer((socket, path) => socket.end(redirect(path.slice(1))), pem)
    using _proxy = await startProxy(server.url)
    for (const host of ['127.0.0.1', 'localhost', 'localhost.'])
      await expect(get(`https://b.cache.test/${host}`)).rejects.toThrow('local address of this machine')
  })

  it('goes straight to a router', async () => {
    using router = await rawServer((socket) => socket.end(responseWith(Buffer.from('direct'))))
    using _proxy = await startProxy(router.url)
    using _resolving = resolvingTo('127.0.0.1')
    expect(await get(`http://router.test:${router.url.port}`, { isDirect: true })).toBe('direct')
  })
})
