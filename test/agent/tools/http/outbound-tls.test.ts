/** The client for external servers over HTTPS: certificates are checked, and a broken connection costs one request. */
import { execFile, execFileSync } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { mkdtempDisposableSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { getCACertificates, setDefaultCACertificates, type TLSSocket } from 'node:tls'
import { promisify } from 'node:util'
import { beforeAll, describe, expect, it, vi } from 'vitest'
import { type OutboundRequest, send } from '../../../../agent/tools/http/outbound.ts'
import { until } from '../../../support/agents.ts'
import { needs } from '../../../support/needs.ts'
import { rawResponse, rawServer, SHAPES } from '../../../support/raw-http.ts'
import { resolvingTo } from '../../../support/resolving.ts'

const { signal } = new AbortController()
const OK = 'HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok'

async function get(url: URL, request: Partial<OutboundRequest> = {}): Promise<string | undefined> {
  return (await (await send(url, { signal, ...request })).whole(1_000_000))?.toString()
}

/** A key and its self-signed certificate. */
function pemFor(address: string): string {
  const key = '-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout -'
  const words = `req -x509 ${key} -subj /CN=${address} -addext subjectAltName=IP:${address}`
  return execFileSync('openssl', words.split(' '), { encoding: 'utf8', stdio: 'pipe' })
}

describe('an HTTPS server', needs('openssl'), () => {
  let trusted: string
  let misnamed: string
  beforeAll(() => {
    const before = getCACertificates()
    trusted = pemFor('127.0.0.1')
    misnamed = pemFor('192.0.2.1')
    setDefaultCACertificates([trusted, misnamed])
    return () => setDefaultCACertificates(before)
  })

  it('is read in every framing and encoding', async () => {
    const content = randomBytes(50_000).toString('hex')
    const responses = SHAPES.map((shape) => rawResponse(Buffer.from(content), shape))
    using server = await rawServer((socket, path) => socket.end(responses[Number(path.slice(1))] ?? ''), trusted)
    for (const nth of SHAPES.keys()) expect(await get(new URL(`/${nth}`, server.url))).toBe(content)
  })

  it('is refused with an unknown certificate, or one for another host', async () => {
    using unknown = await rawServer((socket) => socket.end(OK), pemFor('127.0.0.1'))
    using other = await rawServer((socket) => socket.end(OK), misnamed)
    await expect(get(unknown.url)).rejects.toThrow('authority that this machine does not trust')
    await expect(get(other.url)).rejects.toThrow('does not match')
  })

  it('counts as connecting until its handshake is complete, and not when it is asked again', async () => {
    using server = await rawServer((socket) => socket.write(OK), trusted)
    const onConnecting = vi.fn()
    for (const _ of ['new', 'pooled']) await get(server.url, { onConnecting })
    expect(onConnecting.mock.calls).toEqual([[true], [false]])
  })

  it('loses a connection that it has declared closed', async () => {
    const closing = OK.replace('\r\n', '\r\nconnection: close\r\n')
    using server = await rawServer((socket) => {
      socket.allowHalfOpen = true
      socket.write(closing)
      // Only a closed socket refuses this.
      socket.once('end', () => {
        const writing = setInterval(() => socket.write('x'), 10)
        socket.once('close', () => clearInterval(writing))
      })
    }, trusted)
    expect(await get(server.url)).toBe('ok')
    await until(() => server.sockets.size === 0, { what: 'the connection is closed' })
  })

  it('makes us keep no more than it has sent', async () => {
    using server = await rawServer((socket) => socket.write(OK), trusted)
    const [chunk] = await Array.fromAsync((await send(server.url, { signal })).body())
    expect(chunk?.buffer.byteLength).toBeLessThanOrEqual(OK.length)
  })

  it('fails alone if there is no route to it', async () => {
    using server = await rawServer((socket) => socket.write(OK), trusted)
    await get(server.url)
    using _names = resolvingTo('224.0.0.1')
    await expect(get(new URL('https://registry.example'))).rejects.toThrow('ENETUNREACH')
    expect(server.sockets.size).toBe(1)
  })

  it('is said not to be one if it answers in plain HTTP', async () => {
    using server = await rawServer((socket) => socket.write(OK))
    await expect(get(new URL(`https://${server.url.host}`))).rejects.toThrow('does not speak HTTPS')
  })

  it('is asked again on the same connection', async () => {
    using server = await rawServer((socket) => socket.write(OK), trusted)
    for (let nth = 0; nth < 3; nth++) expect(await get(server.url)).toBe('ok')
    expect(server.sockets.size).toBe(1)
  })

  it('is trusted if the system trusts its authority', async () => {
    const pem = pemFor('127.0.0.1')
    using server = await rawServer((socket) => socket.end(OK), pem)
    using directory = mkdtempDisposableSync(join(tmpdir(), 'undernet-authorities-'))
    const SSL_CERT_FILE = join(directory.path, 'ca.pem')
    writeFileSync(SSL_CERT_FILE, pem)
    const script = `
      const { send } = await import('./agent/tools/http/outbound.ts')
      console.log((await send(new URL('${server.url.href}'), { signal: AbortSignal.timeout(60_000) })).status)
      process.exit()`
    const { stdout } = await promisify(execFile)(process.execPath, ['--input-type=module', '--eval', script], {
      env: { SSL_CERT_FILE },
    })
    expect(stdout.trim()).toBe('200')
  })

  it('never gets its session ticket back, which another server could take for commands', async () => {
    const resumed: boolean[] = []
    using server = await rawServer((socket) => {
      resumed.push((socket as TLSSocket).isSessionReused())
      socket.end('HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nok')
    }, trusted)
    for (let nth = 0; nth < 3; nth++) await get(server.url)
    expect(resumed).toEqual([false, false, false])
  })

  it('fails one request when it drops the connection at any byte', async () => {
    using server = await rawServer(
      (socket, path) => socket.write(OK.slice(0, Number(path.slice(1))), () => socket.destroy()),
      trusted,
    )
    for (let at = 0; at < OK.length; at++) await expect(get(new URL(`/${at}`, server.url))).rejects.toThrow()
    expect(await get(new URL(`/${OK.length}`, server.url))).toBe('ok')
  })

  it('may send much in records of one packet each, to a slow reader', async () => {
    const content = randomBytes(2_000_000).toString('hex')
    using server = await rawServer((socket) => {
      ;(socket as TLSSocket).setMaxSendFragment(1_200)
      socket.end(rawResponse(Buffer.from(content), { framing: 'close', encoding: 'identity' }))
    }, trusted)
    let bytes = 0
    for await (const chunk of (await send(server.url, { signal })).body()) {
      if (bytes === 0) await delay(200)
      bytes += chunk.byteLength
    }
    expect(bytes).toBe(content.length)
  })

  it.each(['', OK])('fails one request when it answers the handshake with %j', async (text) => {
    using server = await rawServer((socket) => socket.write(text))
    await expect(get(new URL(`https://${server.url.host}`), { quietMs: 100 })).rejects.toThrow()
  })
})
