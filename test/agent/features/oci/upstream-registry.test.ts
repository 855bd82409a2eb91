/** A registry upstream, played by an HTTP server: tokens, credentials, blobs that are cut, and being down. Where credentials are found. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { createServer, type IncomingMessage, type Server, type ServerResponse } from 'node:http'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import * as fc from 'fast-check'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { Upstream } from '../../../../agent/features/nix/upstream/upstream.ts'
import { type OciDigest, parsePath, type RepositoryPath, type Tag } from '../../../../agent/features/oci/names.ts'
import { parseChallenge, UpstreamRegistry } from '../../../../agent/features/oci/upstream/registry.ts'
import { authFiles, RegistryAuth } from '../../../../agent/features/oci/upstream/registry-auth.ts'
import { HttpServer } from '../../../../agent/tools/http/server.ts'
import { never, recordingLog } from '../../engine/content/peers.ts'

const digest = `sha256:${'ab'.repeat(32)}` as OciDigest
const path = parsePath('team/app') as RepositoryPath
const tag = '1' as Tag
const login = { user: 'me', password: 'se:cret' }
const { log, entries } = recordingLog()

let server: Server
let url: string
let asked: string[]
let answer: (request: IncomingMessage, response: ServerResponse) => void
let now: number
let registry: UpstreamRegistry
let credentials: typeof login | undefined

beforeAll(async () => {
  server = createServer((request, response) => {
    asked.push(`${request.method} ${request.url} ${request.headers.authorization ?? '-'}`)
    answer(request, response)
  })
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
  const address = server.address()
  url = `http://127.0.0.1:${typeof address === 'object' ? address?.port : ''}`
})
afterAll(() => void server.close())
beforeEach(() => {
  asked = []
  now = 0
  credentials = login
  registry = new UpstreamRegistry({
    url,
    prefix: 'docker.io',
    auth: { find: async () => credentials },
    log,
    now: () => now,
    pauseMs: 1,
  })
})

/** As registries do it: a token for everybody, or one for those who log in, and manifests for who has the right one. */
function withTokens({ isPrivate }: { isPrivate: boolean }) {
  return (request: IncomingMessage, response: ServerResponse) => {
    const { authorization = '' } = request.headers
    if (request.url?.startsWith('/token')) {
      const isIn = authorization === `Basic ${Buffer.from('me:se:cret').toString('base64')}`
      response.end(JSON.stringify({ token: isIn ? 'mine' : 'everybodys', expires_in: 60 }))
    } else if (authorization !== (isPrivate ? 'Bearer mine' : 'Bearer everybodys')) {
      const challenge = `Bearer realm="${url}/token",service="test",scope="repository:team/app:pull"`
      response.writeHead(401, { 'www-authenticate': challenge }).end()
    } else
      response
        .writeHead(200, {
          'docker-content-digest': digest,
          'content-type': 'application/x; charset=utf-8',
          'content-length': '2',
        })
        .end('{}')
  }
}

describe('tokens', () => {
  it('in the URL are a login: not for everybody, and what they fetch is private', async () => {
    answer = (_, response) => response.writeHead(200, { 'docker-content-digest': digest, 'content-length': '2' }).end()
    const marked: string[] = []
    const init = { url: `${url}/tok9SECRETa1b2c3d4`, prefix: 'corp', log, onPrivate: (one: string) => marked.push(one) }
    await expect(new UpstreamRegistry({ ...init, auth: undefined }).head(path, { tag }, never)).rejects.toThrow('token')
    expect(asked).toEqual([])
    await new UpstreamRegistry({ ...init, auth: { find: async () => undefined } }).head(path, { tag }, never)
    expect(marked).toEqual([path])
    using cache = new Upstream(init.url)
    expect(await cache.hasLogin()).toBe(true)
  })

  it('are asked for in nobody’s name, and that is enough for what everybody may have', async () => {
    answer = withTokens({ isPrivate: false })
    expect(await registry.head(path, { tag }, never)).toEqual({
      digest,
      mediaType: 'application/x',
      sizeBytes: 2,
      isPrivate: false,
    })
    expect(asked).toEqual([
      'HEAD /v2/team/app/manifests/1 -',
      'GET /token?service=test&scope=repository%3Ateam%2Fapp%3Apull -',
      'HEAD /v2/team/app/manifests/1 Bearer everybodys',
    ])
    await registry.head(path, { tag }, never)
    expect(asked).toHaveLength(4)
    now = 60_000
    await registry.head(path, { tag }, never)
    expect(asked).toHaveLength(7)
  })

  it('are asked for with credentials where nothing else is enough, and it is told that they were', async () => {
    answer = withTokens({ isPrivate: true })
    expect(await registry.manifest(path, { digest }, never)).toMatchObject({ isPrivate: true, sizeBytes: 2 })
    credentials = undefined
    now = 60_000
    await expect(registry.head(path, { tag }, never)).rejects.toMatchObject({
      code: 'not-allowed',
      next: expect.stringContaining('podman login'),
    })
    expect(JSON.stringify(entries)).not.toContain('se:cret')
  })

  it('are replaced by the password of the host that is asked, never that of its prefix, until the user logs out', async () => {
    answer = ({ headers }, response) =>
      void response.writeHead(headers.authorization ? 200 : 401, { 'www-authenticate': 'Basic realm="x"' }).end()
    const logins = new Map([['docker.io', login]])
    const auth = { find: async (host: string) => logins.get(host) }
    const mirror = new UpstreamRegistry({ url, prefix: 'docker.io', auth, log, now: () => now })
    const refusal = { next: `Log in: podman login ${mirror.host}` }
    await expect(mirror.head(path, { tag }, never)).rejects.toMatchObject(refusal)
    logins.set(mirror.host, login)
    expect(await mirror.head(path, { tag }, never)).toMatchObject({ isPrivate: true })
    logins.delete(mirror.host)
    now = 10_000
    await expect(mirror.head(path, { tag }, never)).rejects.toMatchObject(refusal)
    expect(asked.filter((one) => one.includes('Basic'))).toHaveLength(1)
  })

  it('are not asked for at a place that is not safe', async () => {
    answer = (_request, response) =>
      void response.writeHead(401, { 'www-authenticate': 'Bearer realm="file:///etc/passwd"' }).end()
    await expect(registry.head(path, { tag }, never)).rejects.toMatchObject({ code: 'failed' })
    expect(asked).toHaveLength(1)
  })

  it('come from a challenge, whatever is written there', async () => {
    expect(parseChallenge('Bearer realm="https://a/b",service="c, d",scope="e"')).toEqual({
      scheme: 'bearer',
      realm: 'https://a/b',
      service: 'c, d',
      scope: 'e',
    })
    expect(parseChallenge('')).toEqual({ scheme: '' })
    await fc.assert(fc.property(fc.string(), (text) => /^[a-z]*$/.test(parseChallenge(text).scheme)))
  })
})

describe('what it says', () => {
  it('is never what this agent itself would answer, to which a registry can redirect', async () => {
    const served: string[] = []
    await using agent = await HttpServer.start(
      { host: '127.0.0.1', port: 0 },
      (app) => app.get('/*', ({ url: path }) => void served.push(path)),
      log,
    )
    answer = ({ url: path }, response) => void response.writeHead(307, { location: `${agent.url}${path}` }).end()
    await expect(registry.manifest(path, { tag }, never)).rejects.toThrow('HTTP 508')
    const cache = new Upstream(url)
    await expect(cache.narinfo('a'.repeat(32), never)).rejects.toThrow('HTTP 508')
    expect(served).toEqual([])
  })

  it('is that there is nothing, when there is nothing', async () => {
    answer = (_request, response) => void response.writeHead(404).end('{}')
    expect(await registry.head(path, { tag }, never)).toBeUndefined()
    expect(await registry.tags(path, { n: 1, last: undefined }, never)).toBeUndefined()
  })

  it('is read no further than it may be', async () => {
    answer = (_request, response) => void response.end(Buffer.alloc(5 * 1024 * 1024))
    await expect(registry.manifest(path, { tag }, never)).rejects.toMatchObject({ code: 'corrupt' })
  })

  it('lists what are tags', async () => {
    answer = (_request, response) => void response.end(JSON.stringify({ tags: ['1', '../x', 7, 'b'] }))
    expect(await registry.tags(path, { n: 10, last: 'a' }, never)).toEqual({ tags: ['1', 'b'], hasMore: false })
    expect(asked[0]).toContain('tags/list?n=11&last=a')
    expect(await registry.tags(path, { n: 1, last: '1' }, never)).toEqual({ tags: ['b'], hasMore: false })
  })

  it('lists more tags than Amazon’s registries give at once, also without a Link', async () => {
    const all = Array.from({ length: 2_500 }, (_, nth) => `v${nth}`)
    answer = (request, response) => {
      const query = new URL(request.url ?? '', url).searchParams
      const [n, from] = [Number(query.get('n')), all.indexOf(query.get('last') ?? '') + 1]
      response.writeHead(n > 1_000 ? 405 : 200).end(JSON.stringify({ tags: all.slice(from, from + n) }))
    }
    const list = (n: number) => registry.tags(path, { n, last: undefined }, never)
    expect(await list(10_000)).toEqual({ tags: all, hasMore: false })
    expect(await list(1_000)).toEqual({ tags: all.slice(0, 1_000), hasMore: true })
  })

  it('has a blob although public.ecr.aws refuses its HEAD, unless it refuses a GET too', async () => {
    answer = ({ method }, response) =>
      void response.writeHead(method === 'HEAD' ? 401 : 200, { 'content-length': 3 }).end('abc')
    expect(await registry.headBlob(path, digest, never)).toEqual({ sizeBytes: 3 })
    answer = (_request, response) => void response.writeHead(401).end()
    await expect(registry.headBlob(path, digest, never)).rejects.toMatchObject({ code: 'not-allowed' })
  })

  it('leads to a login that the service can read, if it is a refusal', async () => {
    answer = (_request, response) => void response.writeHead(401).end()
    vi.stubEnv('STATE_DIRECTORY', '/var/lib/undernet')
    onTestFinished(() => void vi.unstubAllEnvs())
    await expect(registry.head(path, { tag }, never)).rejects.toMatchObject({
      next: expect.stringContaining('podman login --authfile /etc/credstore/undernet.registry-auth 127.0.0.1'),
    })
  })

  it('is blamed on the registry if a list of tags is not JSON', async () => {
    answer = (_request, response) => void response.end('<html>Sign in to the Wi-Fi')
    await expect(registry.tags(path, { n: 1, last: undefined }, never)).rejects.toMatchObject({ status: 502 })
  })

  it('is read page by page, up to a limit and never from another host', async () => {
    let pages = 3
    answer = (request, response) => {
      const page = Number(new URL(request.url ?? '', url).searchParams.get('page')) + 1
      if (page < pages) response.setHeader('link', `<http://elsewhere.invalid/?page=${page}>; rel="next"`)
      response.end(JSON.stringify({ tags: [`v${page}`], manifests: [{ mediaType: 'a/b', digest, size: page }] }))
    }
    const list = (n: number) => registry.tags(path, { n, last: undefined }, never)
    expect(await list(10)).toEqual({ tags: ['v1', 'v2', 'v3'], hasMore: false })
    expect(await list(2)).toEqual({ tags: ['v1', 'v2'], hasMore: true })
    expect(await registry.referrers(path, digest, never)).toMatchObject({
      descriptors: { length: 3 },
      isComplete: true,
    })
    pages = Number.POSITIVE_INFINITY
    expect(await list(1_000)).toMatchObject({ tags: { length: 100 }, hasMore: true })
  })

  it('ends a list whose pages are padded', async () => {
    answer = (_request, response) =>
      void response.setHeader('link', '<?page=2>; rel="next"').end('{"tags":["a"]}'.padEnd(3 * 1024 * 1024))
    expect(await registry.tags(path, { n: 10, last: undefined }, never)).toEqual({ tags: ['a'], hasMore: true })
    expect(asked).toHaveLength(2)
  })

  it('is an incomplete list of referrers if a later page is missing', async () => {
    answer = ({ url = '' }, response) =>
      void response.writeHead(url.includes('?') ? 404 : 200, { link: '<?page=2>; rel="next"' }).end('{"manifests":[]}')
    expect(await registry.referrers(path, digest, never)).toMatchObject({ isComplete: false })
  })

  it('of a blob begins where it is wanted, also from a server that knows no ranges', async () => {
    for (const isRanged of [true, false]) {
      answer = (_request, response) => void (isRanged ? response.writeHead(206).end('cd') : response.end('abcd'))
      expect(Buffer.concat(await Array.fromAsync(registry.blob(path, digest, 2, never))).toString()).toBe('cd')
    }
  })

  it('is nothing for a while after it failed several times, and then it is asked again', async () => {
    answer = (_request, response) => void response.writeHead(503).end()
    for (let nth = 0; nth < 3; nth++)
      await expect(registry.head(path, { tag }, never)).rejects.toMatchObject({ code: 'failed' })
    await expect(registry.head(path, { tag }, never)).rejects.toThrow(
      `docker.io (at ${registry.host}) is temporarily skipped`,
    )
    expect(asked).toHaveLength(3 * 4 + 1)
    now = 16_000
    answer = withTokens({ isPrivate: false })
    expect(await registry.head(path, { tag }, never)).toMatchObject({ digest })
  })
})

describe('requests that are chosen to fail', () => {
  it.each(['an error', 'a reset'])('do not suspend a registry with %s', async (how) => {
    const working = withTokens({ isPrivate: false })
    answer = (request, response) => {
      if (!request.url?.endsWith(digest)) working(request, response)
      else if (how === 'an error') response.writeHead(500).end()
      else response.destroy()
    }
    for (let nth = 0; nth < 6; nth++) await expect(registry.head(path, { digest }, never)).rejects.toThrow()
    expect(await registry.head(path, { tag }, never)).toMatchObject({ digest })
  })

  it('neither suspend a Nix cache nor prolong its suspension', async () => {
    using cache = new Upstream(url, { now: () => now, pauseMs: 1 })
    const lookUp = () => cache.narinfo('0'.repeat(32), never).catch(() => 'failed')
    const download = () => Array.fromAsync(cache.nar({ url: 'a.nar', compression: 'none' }, never))
    const repeat = (work: () => Promise<unknown>) => Promise.allSettled(Array.from({ length: 8 }, work))
    answer = (_request, response) => void response.writeHead(500).end()
    await repeat(download)
    expect(cache.state).toBe('well')
    await repeat(lookUp)
    await repeat(download)
    expect(cache.state).toBe('resting')
    answer = (_request, response) => void response.end('found')
    now = 15_000
    await expect.poll(lookUp).toBe('found')
  })
})

describe('a busy registry', () => {
  it('is suspended if only its root still answers', async () => {
    answer = withTokens({ isPrivate: false })
    await registry.head(path, { tag }, never)
    answer = (request, response) => void response.writeHead(request.url === '/v2/' ? 200 : 500).end()
    for (let nth = 0; nth < 3; nth++) await expect(registry.head(path, { tag }, never)).rejects.toThrow('500')
    await expect(registry.head(path, { tag }, never)).rejects.toThrow('temporarily skipped')
  })

  it('is asked again after a 503, and so is its token service', async () => {
    const working = withTokens({ isPrivate: false })
    answer = (request, response) =>
      asked.length % 3 === 0 ? working(request, response) : void response.writeHead(503).end()
    expect(await registry.head(path, { tag }, never)).toMatchObject({ digest, isPrivate: false })
  })

  it('is not sent credentials because its token service limits the rate', async () => {
    const working = withTokens({ isPrivate: false })
    answer = (request, response) =>
      request.url?.startsWith('/token') ? void response.writeHead(429).end() : working(request, response)
    await expect(registry.head(path, { tag }, never)).rejects.toMatchObject({ oci: 'TOOMANYREQUESTS' })
    expect(asked).toHaveLength(2)
  })
})

describe('credentials', () => {
  const directory = mkdtempSync(join(tmpdir(), 'undernet-auth-'))
  afterAll(() => rmSync(directory, { recursive: true, force: true }))
  const entry = (text: string) => ({ auth: Buffer.from(text).toString('base64') })
  const write = (name: string, content: unknown) => {
    const file = join(directory, name)
    writeFileSync(file, typeof content === 'string' ? content : JSON.stringify(content))
    return file
  }

  it('are those of the longest name that fits, in the first file that has some', async () => {
    const first = write('first', { auths: { 'a.example': entry('a:1'), 'a.example/team': entry('b:2:3') } })
    const second = write('second', {
      auths: { 'https://c.example/v1/': entry('c:4'), 'https://index.docker.io/v1/': entry('d:5') },
    })
    const auth = new RegistryAuth([join(directory, 'absent'), first, second], log)
    expect(await auth.find('a.example', 'team/app')).toEqual({ user: 'b', password: '2:3' })
    expect(await auth.find('a.example', 'teams/app')).toEqual({ user: 'a', password: '1' })
    expect(await auth.find('c.example', 'x')).toEqual({ user: 'c', password: '4' })
    expect(await auth.find('docker.io', 'x')).toEqual({ user: 'd', password: '5' })
    expect(await auth.find('d.example', 'x')).toBeUndefined()
  })

  it('that cannot be read are none, and nothing of them is in the log', async () => {
    for (const content of [
      '{"auths": {"a.example": {"auth": "c2VjcmV0"',
      { auths: { 'a.example': { auth: 7 } } },
      { auths: { 'a.example': entry('nocolon') } },
      [],
    ]) {
      const auth = new RegistryAuth([write('bad', content)], log)
      expect(await auth.find('a.example', 'x')).toBeUndefined()
    }
    expect(JSON.stringify(entries)).not.toContain('c2VjcmV0')
  })

  it('are looked for where podman and docker keep them, unless a file is named', () => {
    const env = { HOME: '/home/me', XDG_RUNTIME_DIR: '/run/user/1' }
    expect(authFiles(undefined, env)).toEqual([
      '/run/user/1/containers/auth.json',
      '/home/me/.config/containers/auth.json',
      '/home/me/.docker/config.json',
    ])
    expect(authFiles('/etc/auth.json', env)).toEqual(['/etc/auth.json'])
  })
})
