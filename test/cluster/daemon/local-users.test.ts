/** What another user of the machine gets of an agent on loopback: neither rights, nor what the owner's login gives, nor all of the places. */
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import { createServer, type IncomingMessage, request, type Server, type ServerResponse } from 'node:http'
import { text } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { freePort, type RealAgent } from '../../support/agents.ts'
import { MANIFEST_TYPE } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { connectAs, NOBODY } from '../../support/users.ts'
import { Lab } from '../members.ts'

const LOGIN = `Basic ${Buffer.from('alice:s3cret').toString('base64')}`
/** By TCP: its length, a header with one question, `a.internal` for its address. */
const DNS_QUESTION = Buffer.from('001c000101000001000000000000016108696e7465726e616c0000010001', 'hex')
/** By what is wrong: the request, its user, what it names, its method, its type. */
const REFUSED = [400, 403, 404, 405, 415]
const config = Buffer.from('{"architecture":"amd64","os":"linux","config":{"Env":["DB_PASSWORD=hunter2"]}}')
const digest = digestOf(config)
const manifest = Buffer.from(
  JSON.stringify({
    schemaVersion: 2,
    mediaType: MANIFEST_TYPE,
    config: { mediaType: 'application/vnd.oci.image.config.v1+json', digest, size: config.byteLength },
    layers: [],
  }),
)
const layer = Buffer.from('a private layer')
const signature = Buffer.from(
  JSON.stringify({
    ...JSON.parse(manifest.toString()),
    subject: { mediaType: MANIFEST_TYPE, digest: digestOf(manifest), size: manifest.byteLength },
  }),
)

describe('another user of this machine', needs('root'), () => {
  let lab: Lab
  let upstream: Server
  let agent: RealAgent
  let http: URL
  let proxy: string
  let dns: string

  beforeAll(async () => {
    upstream = await registry()
    lab = await Lab.open()
    const { port } = upstream.address() as { port: number }
    const auths = { [`127.0.0.1:${port}`]: { auth: LOGIN.replace('Basic ', '') } }
    const auth = lab.file('auth.json', JSON.stringify({ auths }))
    const registries = `http://127.0.0.1:${port}?prefix=acme.example`
    proxy = `127.0.0.1:${await freePort()}`
    dns = `127.0.0.1:${await freePort()}`
    const flags = ['--no-open', '--registries', registries, '--registry-auth', auth]
    agent = await lab.start({ name: 'a', flags, loopback: { proxy, dns } })
    http = new URL((await agent.status()).http ?? '')
  })
  afterAll(async () => {
    await lab?.[Symbol.asyncDispose]()
    upstream?.close()
  })

  async function askAs(uid: number, path: string, method = 'GET') {
    const socket = await connectAs(uid, placeOf(http.host))
    const asking = request(new URL(path, http), { method, createConnection: () => socket }).end()
    const [answer] = (await once(asking, 'response')) as [IncomingMessage]
    return { status: answer.statusCode, body: await text(answer) }
  }

  async function statusAs(uid: number, path: string, method?: string): Promise<number | undefined> {
    return (await askAs(uid, path, method)).status
  }

  it('gets what the registry gives to anyone, and nothing that it gives for the owner’s login', async () => {
    const paths = [
      'manifests/1',
      `manifests/${digestOf(manifest)}`,
      `blobs/${digest}`,
      'tags/list',
      `referrers/${digestOf(manifest)}`,
    ]
    const all = async (uid: number, repository: string) =>
      await Promise.all(paths.map((path) => statusAs(uid, `/v2/acme.example/${repository}/${path}`)))
    expect((await all(NOBODY, 'team/app')).slice(0, 4)).toEqual([403, 403, 403, 403])
    expect(await all(0, 'team/app')).toEqual([200, 200, 200, 200, 200])
    // It is on this machine now.
    expect(await all(NOBODY, 'team/app')).toEqual([403, 403, 403, 403, 403])
    expect(await statusAs(NOBODY, '/v2/acme.example/team/app/manifests/1', 'HEAD')).toBe(403)
    expect(await all(NOBODY, 'public/app')).toEqual([200, 200, 200, 200, 200])
    // A private image's blob, by the name of a repository that does not have it.
    expect(await statusAs(NOBODY, `/v2/acme.example/public/other/blobs/${digest}`)).toBe(404)
  })

  it('gets no referrer that the owner fetched while its own request was waiting for the registry', async () => {
    const repository = '/v2/acme.example/team/signed'
    const stalled = once(upstream, 'stalled')
    const listing = askAs(NOBODY, `${repository}/referrers/${digestOf(manifest)}`)
    const [waiting] = (await stalled) as [ServerResponse]
    expect(await statusAs(0, `${repository}/manifests/${digestOf(signature)}`)).toBe(200)
    waiting.writeHead(401).end()
    expect((await listing).body).not.toContain(digestOf(signature))
  })

  it('gets no blob that the owner fetched while the registry was telling it the size', async () => {
    const path = `/v2/acme.example/team/raced/blobs/${digestOf(layer)}`
    const stalled = once(upstream, 'stalled')
    const pulling = askAs(NOBODY, path)
    const [waiting] = (await stalled) as [ServerResponse]
    expect(await askAs(0, path)).toEqual({ status: 200, body: layer.toString() })
    waiting.writeHead(200, { 'content-length': layer.byteLength }).end()
    expect(await pulling).toEqual({ status: 403, body: expect.stringContaining('is a private image') })
  })

  it('is told what is wrong with a request that has no body, or one of another type', async () => {
    const hash = `sha256:${'0'.repeat(64)}`
    const paths = [
      `/nix/${'0'.repeat(32)}.narinfo`,
      '/nix/nar/x.nar',
      `/nix/realisations/${hash}!out.doi`,
      '/v2/home/app/manifests/1',
      '/v2/home/app/blobs/uploads/',
      `/v2/home/app/blobs/uploads/?digest=${hash}`,
      '/v3/discovery:clusters',
    ]
    for (const path of paths)
      for (const method of ['POST', 'PUT', 'PATCH'])
        for (const body of [undefined, '<p>']) {
          const answer = await fetch(new URL(path, http), { method, ...(body && { body }) })
          const said = await answer.text()
          expect([method, path, answer.status, said]).toEqual([method, path, expect.toBeOneOf(REFUSED), said])
          expect(said).not.toBe('')
        }
  })

  it.each([300, 1_000])('keeps nobody else out with %i silent connections to each port', async (count) => {
    for (const address of [http.host, proxy, dns]) {
      const place = placeOf(address)
      const held = await Promise.all(Array.from({ length: count }, () => connectAs(NOBODY, place)))
      for (const socket of held) socket.on('error', () => undefined)
      // Whoever has no place is cut off, and answered otherwise: the proxy refuses what is no URL, DNS a question of no type.
      const asking = await connectAs(0, place)
      asking.write(address === dns ? DNS_QUESTION : 'GET /nix/nix-cache-info HTTP/1.1\r\nHost: localhost\r\n\r\n')
      const [answer] = (await once(asking, 'data')) as [Buffer]
      expect(answer.byteLength).toBeGreaterThan(0)
      for (const socket of [asking, ...held]) socket.destroy()
    }
  })
})

function placeOf(address: string): { hostname: string; port: number } {
  const { hostname, port } = new URL(`http://${address}`)
  return { hostname, port: Number(port) }
}

/** Has one image, below `public/` for anyone, elsewhere for who logs in. */
async function registry(): Promise<Server> {
  const server = createServer(({ url = '', method, headers }, answer) => {
    if (/\/(signed\/referrers|raced\/blobs)\//.test(url) && server.emit('stalled', answer)) return
    if (!url.startsWith('/v2/public/') && headers.authorization !== LOGIN)
      return answer.writeHead(401, { 'www-authenticate': 'Basic realm="acme"' }).end()
    if (url.includes('/other/')) return answer.writeHead(404).end()
    const isManifest = url.includes('/manifests/')
    const wanted = url.endsWith(digestOf(signature)) ? signature : manifest
    const blob = url.endsWith(digestOf(layer)) ? layer : config
    const body = isManifest ? wanted : url.includes('/blobs/') ? blob : Buffer.from('{"tags":["1"],"manifests":[]}')
    answer.writeHead(200, {
      'content-type': isManifest ? MANIFEST_TYPE : 'application/octet-stream',
      'content-length': body.byteLength,
      ...(isManifest && { 'docker-content-digest': digestOf(wanted) }),
    })
    answer.end(method === 'HEAD' ? undefined : body)
  })
  server.listen(0, '127.0.0.1')
  await once(server, 'listening')
  return server
}

function digestOf(bytes: Uint8Array): string {
  return `sha256:${createHash('sha256').update(bytes).digest('hex')}`
}
