/** Two members that mirror one registry: the names of its repositories, and what they answer when it fails. */
import { once } from 'node:events'
import { createServer, get, type IncomingMessage } from 'node:http'
import type { AddressInfo } from 'node:net'
import { text } from 'node:stream/consumers'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { OCI_INDEX, OCI_MANIFEST } from '../../../agent/features/oci/manifests.ts'
import type { ImageList } from '../../../agent/features/oci/schemas.ts'
import { decodeToken, encodeToken } from '../../../protocols/membership/token.ts'
import { digestOf } from '../../agent/features/oci/registry.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import { BUNDLE_TYPE, signer } from '../../support/images.ts'
import { needs } from '../../support/needs.ts'
import { connectAs, NOBODY } from '../../support/users.ts'
import { invite, joinWith, Lab, SOON_MS_MAX, says } from '../members.ts'

const IMAGE = JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests: [] })
const DIGEST = digestOf(Buffer.from(IMAGE))
const CONFIG = { digest: digestOf(Buffer.from('{}')), size: 2 }
const LAYERED = JSON.stringify({ schemaVersion: 2, mediaType: OCI_MANIFEST, config: CONFIG, layers: [] })
const SIGNED = ['open/mine', 'docker.io/short', 'docker.io/acme/*', 'bare/*', 'home/docker.io/inner/*']
/** The status with which the registry refuses a repository. Outages are 429 here, which leaves other repositories usable. */
const refusals = new Map<string, number>()
const ci = signer()
/** Responses by path. */
const bodies = new Map<string, string>()
/** Otherwise, every repository outside `layered/` has the same unsigned image. */
const upstream = createServer(({ url = '' }, response) => {
  const refusal = refusals.get(url.split('/').slice(2, 4).join('/'))
  if (refusal) return response.writeHead(refusal, { 'retry-after': '60' }).end()
  if (url.includes('/sha256-')) return response.writeHead(404).end()
  const body = bodies.get(url) ?? (url.includes('/blobs/') ? '{}' : url.includes('/layered/') ? LAYERED : IMAGE)
  // As behind a compressing proxy.
  const length = !url.includes('/unsized/blobs/') && { 'content-length': body.length }
  return response.writeHead(200, { ...length, 'docker-content-digest': digestOf(Buffer.from(body)) }).end(body)
})
let lab: Lab
let flags: string[]
let first: RealAgent
/** The URL of each member's registry. */
let a: string
let b: string

beforeAll(async () => {
  lab = await Lab.open()
  await once(upstream.listen(0, '127.0.0.1'), 'listening')
  flags = ['--registries', `http://127.0.0.1:${(upstream.address() as AddressInfo).port}?prefix=docker.io`]
  flags.push('--registry-fresh', '1s', '--image-keys', lab.file('ci.pub', ci.publicPem))
  flags.push(...SIGNED.flatMap((pattern) => ['--signed-images', pattern]))
  first = await lab.start({ name: 'a', flags })
  await says(first, 'network', 'create', 'home')
  const second = await lab.start({ name: 'b', flags, bootstrap: [await first.address()] })
  await joinWith(second, await invite(first))
  a = `${(await first.status()).http}/v2`
  b = `${(await second.status()).http}/v2`
})
afterAll(() => void upstream.close())
afterAll(() => lab?.[Symbol.asyncDispose]())

it('applies signed_images to a repository that is named by its publisher’s key', async () => {
  await fetch(`${a}/open/mine/manifests/1`, { method: 'PUT', body: IMAGE })
  const [image] = (await first.json<ImageList>('image', 'ls', 'mine')).images
  expect(image?.name).toMatch(/^open\/k51/)
  await answers(`${a}/${image?.name.replace(':', '/manifests/')}`, 403)
})

it.each([
  ['library/short', 403],
  ['acme/app', 403],
  ['bare/app', 403],
  ['inner/app', 403],
  ['library/shorter', 200],
  ['acmes/app', 200],
])('answers for an unsigned %s with %i under each of its names', async (path, status) => {
  await answers(`${a}/${path}/manifests/1?ns=docker.io`, status)
  for (const name of [path, `docker.io/${path}`, `home/docker.io/${path}`])
    await answers(`${b}/${name}/manifests/1`, status)
})

it('does not bring back a deleted tag during an outage, whichever member had looked it up', async () => {
  const [own, theirs] = ['old/app/manifests/own', 'old/app/manifests/theirs']
  await answers(`${a}/${own}`, 200)
  await answers(`${b}/${theirs}`, 200)
  await answers(`${b}/home/docker.io/${own}`, 200)
  await answers(`${a}/home/docker.io/${theirs}`, 200)
  refusals.set('old/app', 404)
  for (const path of [own, theirs]) await answers(`${a}/${path}`, 404)
  refusals.set('old/app', 429)
  for (const node of [a, b]) for (const path of [own, theirs]) await answers(`${node}/${path}`, 429)
  refusals.delete('old/app')
  await answers(`${b}/${theirs}`, 200)
})

it('serves a mirrored tag during an outage after a pushed tag of the same name was deleted', async () => {
  const [mirrored, pushed] = ['both/app/manifests/1', 'home/docker.io/both/app/manifests/1']
  await answers(`${b}/${mirrored}`, 200)
  await answers(`${a}/${pushed}`, 200)
  const body = JSON.stringify({ ...JSON.parse(IMAGE), annotations: { pushed: 'yes' } })
  await fetch(`${a}/${pushed}`, { method: 'PUT', body })
  await fetch(`${a}/${pushed}`, { method: 'DELETE' })
  await answers(`${b}/${pushed}`, 404)
  refusals.set('both/app', 429)
  await answers(`${b}/${mirrored}`, 200)
})

it('lists a member’s tags during an outage, and says that signatures may be missing', async () => {
  await answers(`${a}/acme/down/manifests/1`, 403)
  refusals.set('acme/down', 429)
  await answers(`${b}/acme/down/manifests/1`, 503)
  expect(await (await fetch(`${b}/acme/down/tags/list`)).json()).toMatchObject({ tags: ['1'] })
  const referrers = await fetch(`${b}/acme/down/referrers/${DIGEST}`)
  expect(referrers.headers.get('warning')).toContain('HTTP 429')
})

it('serves a member’s public image to an unprivileged user during an outage', needs('root'), async () => {
  for (const path of ['manifests/1', `blobs/${CONFIG.digest}`]) await answers(`${a}/layered/app/${path}`, 200)
  refusals.set('layered/app', 429)
  await answers(`${b}/layered/app/tags/list`, 200)
  expect(await readAsNobody(`${b}/layered/app/manifests/${digestOf(Buffer.from(LAYERED))}`)).toBe(LAYERED)
  expect(await readAsNobody(`${b}/layered/app/blobs/${CONFIG.digest}`)).toBe('{}')
})

it(
  'serves an unprivileged user a layer of unreported size, but only if the registry has it',
  needs('root'),
  async () => {
    const config = { digest: digestOf(Buffer.from('unsized')), size: 7 }
    const body = JSON.stringify({ ...JSON.parse(LAYERED), config })
    const manifest = `layered/unsized/manifests/${digestOf(Buffer.from(body))}`
    const blob = `layered/unsized/blobs/${config.digest}`
    bodies.set(`/v2/${manifest}`, body).set(`/v2/${blob}`, 'unsized')
    await answers(`${a}/${manifest}`, 200)
    refusals.set('layered/unsized', 404)
    expect(await readAsNobody(`${a}/${blob}`)).toContain('BLOB_UNKNOWN')
    refusals.delete('layered/unsized')
    expect(await readAsNobody(`${a}/${blob}`)).toBe('unsized')
  },
)

it('serves a layer during an outage before its manifest was read on that node', async () => {
  for (const path of ['manifests/1', `blobs/${CONFIG.digest}`]) await answers(`${a}/layered/unread/${path}`, 200)
  refusals.set('layered/unread', 429)
  await answers(`${b}/layered/unread/blobs/${CONFIG.digest}`, 200)
})

it('does not tell a pushing client to skip a mirrored manifest until a member has its layers', async () => {
  const config = { digest: digestOf(Buffer.from('unread')), size: 6 }
  const body = JSON.stringify({ ...JSON.parse(LAYERED), config })
  const [manifest, layer] = [`manifests/${digestOf(Buffer.from(body))}`, `blobs/${config.digest}`]
  for (const path of ['manifests/1', manifest]) bodies.set(`/v2/half/read/${path}`, body)
  bodies.set(`/v2/half/read/${layer}`, 'unread')
  await answers(`${a}/half/read/manifests/1`, 200)
  const url = `${b}/home/docker.io/half/read/${manifest}`
  await answers(url, 200)
  expect((await fetch(url, { method: 'HEAD' })).status).toBe(404)
  await answers(`${a}/half/read/${layer}`, 200)
  await until(async () => (await fetch(url, { method: 'HEAD' })).ok, { what: 'the manifest is confirmed' })
})

it('completes a push with layers that only this node’s mirror has', async () => {
  const config = { digest: digestOf(Buffer.from('only here')), size: 9 }
  const body = JSON.stringify({ ...JSON.parse(LAYERED), config })
  for (const path of ['1', digestOf(Buffer.from(body))]) bodies.set(`/v2/only/here/manifests/${path}`, body)
  bodies.set(`/v2/only/here/blobs/${config.digest}`, 'only here')
  for (const path of ['manifests/1', `blobs/${config.digest}`]) await answers(`${a}/only/here/${path}`, 200)
  await answers(`${a}/home/docker.io/only/here/manifests/1`, 200)
  expect((await fetch(`${a}/home/docker.io/only/here/manifests/mine`, { method: 'PUT', body })).status).toBe(201)
})

it('serves a layer whose size another manifest misstates, also during an outage', async () => {
  const digest = digestOf(Buffer.from('disputed'))
  const layer = `two/sizes/blobs/${digest}`
  bodies.set(`/v2/${layer}`, 'disputed')
  for (const size of [8, 99, 5]) {
    const body = JSON.stringify({ schemaVersion: 2, mediaType: OCI_MANIFEST, config: { digest, size }, layers: [] })
    const path = `two/sizes/manifests/${digestOf(Buffer.from(body))}`
    bodies.set(`/v2/${path}`, body)
    for (const node of [a, b]) await answers(`${node}/${path}`, 200)
  }
  for (const node of [a, b]) {
    expect(await (await fetch(`${node}/${layer}`)).text()).toBe('disputed')
    refusals.set('two/sizes', 429)
  }
})

it('accepts a signature that a member fetched during an outage, unless the registry had withdrawn it', async () => {
  const serve = (kind: string, mediaType: string, body: string) => {
    const digest = digestOf(Buffer.from(body))
    bodies.set(`/v2/acme/signed/${kind}/${digest}`, body)
    return { mediaType, digest, size: body.length, artifactType: BUNDLE_TYPE }
  }
  const layers = [serve('blobs', BUNDLE_TYPE, ci.bundle(DIGEST).toString())]
  const subject = { mediaType: OCI_INDEX, digest: DIGEST, size: IMAGE.length }
  const signature = {
    schemaVersion: 2,
    mediaType: OCI_MANIFEST,
    artifactType: BUNDLE_TYPE,
    config: CONFIG,
    layers,
    subject,
  }
  const manifests = [serve('manifests', OCI_MANIFEST, JSON.stringify(signature))]
  const [list, tag] = [`/v2/acme/signed/referrers/${DIGEST}`, 'acme/signed/manifests/1']
  bodies.set(list, JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests }))
  await answers(`${a}/${tag}`, 200)
  refusals.set('acme/signed', 429)
  await answers(`${b}/${tag}`, 200)

  bodies.delete(list)
  refusals.delete('acme/signed')
  await answers(`${a}/${tag}`, 403)
  refusals.set('acme/signed', 429)
  for (const node of [a, b]) await answers(`${node}/${tag}`, 503)
})

it('keeps upstream’s signature of an image that is then pushed, and lists it after the pushed referrers', async () => {
  const serve = (kind: string, mediaType: string, body: string) => {
    const digest = digestOf(Buffer.from(body))
    bodies.set(`/v2/acme/copied/${kind}/${digest}`, body)
    return { mediaType, digest, size: body.length, artifactType: BUNDLE_TYPE }
  }
  const layers = [serve('blobs', BUNDLE_TYPE, ci.bundle(DIGEST).toString())]
  const subject = { mediaType: OCI_INDEX, digest: DIGEST, size: IMAGE.length }
  const signature = { ...JSON.parse(LAYERED), artifactType: BUNDLE_TYPE, layers, subject }
  const mirrored = serve('manifests', OCI_MANIFEST, JSON.stringify(signature))
  bodies.set(`/v2/acme/copied/referrers/${DIGEST}`, JSON.stringify({ ...JSON.parse(IMAGE), manifests: [mirrored] }))
  await answers(`${a}/acme/copied/manifests/1`, 200)
  const copy = `${b}/home/docker.io/acme/copied`
  await fetch(`${copy}/manifests/vetted`, { method: 'PUT', body: IMAGE })
  await answers(`${copy}/manifests/vetted`, 200)

  // The first leaves no room on its page for mirrored ones.
  const pushed: string[] = []
  for (const length of [3_500_000, 1]) {
    const body = Buffer.from(JSON.stringify({ ...JSON.parse(IMAGE), subject, annotations: { a: 'a'.repeat(length) } }))
    pushed.push(digestOf(body))
    await fetch(`${copy}/manifests/${digestOf(body)}`, { method: 'PUT', body })
  }
  const page = async (last = '') => {
    const answer = await fetch(`${copy}/referrers/${DIGEST}?last=${last}`)
    const { manifests } = (await answer.json()) as { manifests: { digest: string }[] }
    return { digests: manifests.map(({ digest }) => digest), hasMore: answer.headers.has('link') }
  }
  expect(await page()).toEqual({ digests: pushed.sort(), hasMore: true })
  expect(await page(pushed.at(-1))).toEqual({ digests: [mirrored.digest], hasMore: false })
  expect(await page(mirrored.digest)).toEqual({ digests: [], hasMore: false })
})

it.each([
  ['keeps', 'confirmed'],
  ['keeps', 'later'],
  ['drops', 'hearsay'],
])('%s a referrer from a member that loses its grant during an outage: %s', async (outcome, name) => {
  const subject = { mediaType: OCI_INDEX, digest: DIGEST, size: IMAGE.length }
  const body = JSON.stringify({ ...JSON.parse(IMAGE), subject, annotations: { name } })
  const referrer = { mediaType: OCI_INDEX, digest: digestOf(Buffer.from(body)), size: body.length }
  const [manifest, list] = [`/other/${name}/manifests/${referrer.digest}`, `/other/${name}/referrers/${DIGEST}`]
  bodies.set(`/v2${manifest}`, body).set(`/v2${list}`, JSON.stringify({ ...JSON.parse(IMAGE), manifests: [referrer] }))
  const listed = async () => ((await (await fetch(`${a}/docker.io${list}`)).json()) as { manifests: [] }).manifests
  await answers(`${b}/docker.io${manifest}`, 200)
  await answers(`${a}/home/docker.io${manifest}`, 200)
  if (name === 'later') await answers(`${a}/docker.io${manifest}`, 200)
  if (outcome === 'keeps') await listed()
  refusals.set(`other/${name}`, 429)
  await answers(`${a}/docker.io${manifest}`, 200)
  expect(await listed()).toHaveLength(1)
  await says(first, 'deny', 'b', `image:push docker.io/other/${name}`, '--yes')
  await expect.poll(listed).toHaveLength(outcome === 'keeps' ? 1 : 0)
})

async function readAsNobody(url: string): Promise<string> {
  const { hostname, port } = new URL(url)
  const socket = await connectAs(NOBODY, { hostname, port: Number(port) })
  const [answer] = await once(get(url, { createConnection: () => socket }), 'response')
  return await text(answer as IncomingMessage)
}

async function answers(url: string, status: number): Promise<void> {
  const hasStatus = async () => {
    const answer = await fetch(url)
    await answer.arrayBuffer()
    return answer.status === status
  }
  await until(hasStatus, { ms: SOON_MS_MAX, everyMs: 50, what: `${url} answers ${status}` })
}

it('applies the rules for a Docker Hub namespace although a further network has its name', async () => {
  for (const name of ['acme', 'bare']) await says(first, 'network', 'create', name)
  await fetch(`${a}/acme/app/manifests/1`, { method: 'PUT', body: IMAGE })
  await answers(`${a}/acme/app/manifests/1`, 403)
  await answers(`${a}/bare/app/manifests/1?ns=docker.io`, 403)
})

it('applies every spelling of a rule while the inviter of a configured network stays silent', async () => {
  const token = await invite(first, '--network', 'home')
  const silent = encodeToken({ ...decodeToken(token), addresses: [] })
  const byHost = `127.0.0.1-${(upstream.address() as AddressInfo).port}/redis`
  const more = ['--signed-images', byHost, '--join-file', lab.file('tokens', silent)]
  const { http } = await (await lab.start({ name: 'c', flags: [...flags, ...more] })).status()
  for (const path of ['bare/app', 'inner/app', 'library/redis'])
    await answers(`${http}/v2/docker.io/${path}/manifests/1`, 403)
  await answers(`${http}/v2/docker.io/free/app/manifests/1`, 200)
})
