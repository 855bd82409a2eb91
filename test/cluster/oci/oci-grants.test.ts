/** What a member without `image:private` gets of a mirror that has a login, and what a stranger's images cost a listing. */
import { once } from 'node:events'
import { mkdirSync } from 'node:fs'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { OCI_INDEX, OCI_MANIFEST } from '../../../agent/features/oci/manifests.ts'
import type { ImageList } from '../../../agent/features/oci/schemas.ts'
import { fileCid } from '../../../protocols/artifact/artifact.ts'
import { digestOf } from '../../agent/features/oci/registry.ts'
import { type RealAgent, until } from '../../support/agents.ts'
import { findsNamed, invite, joinWith, Lab, refuses, SOON_MS_MAX, says } from '../members.ts'

const LOGIN = btoa('alice:s3cret')
/** Further blobs, by digest. A public image can claim to have one, but cannot deliver it. */
const layers = new Map<string, string>()
/** The only blob of an image, where that is not its name. */
const configs = new Map<string, string>()
/** Serves `<access>/<image>`, and asks for the login unless the access is `public`. The image `junk` answers with wrong bytes. */
const upstream = createServer(({ url = '', method, headers }, response) => {
  const [, , access, image = '', kind, reference = ''] = url.split('/')
  if (access !== 'public' && headers.authorization !== `Basic ${LOGIN}`)
    return response.writeHead(401, { 'www-authenticate': 'Basic realm="acme"' }).end()
  if (image === 'junk') return response.writeHead(200, { 'content-length': 20 }).end('j'.repeat(20))
  if (access === 'public' && method === 'GET' && layers.has(reference)) return response.writeHead(404).end()
  const config = configs.get(image) ?? image
  const body = kind === 'manifests' ? manifestOf(config) : (layers.get(reference) ?? config)
  return response
    .writeHead(200, { 'content-length': body.length, 'docker-content-digest': descriptorOf(body).digest })
    .end(body)
})
let lab: Lab
/** Has the login, but may push to only two repositories, so its other records do not count. */
let owner: RealAgent
let trusted: RealAgent
let curious: RealAgent

beforeAll(async () => {
  lab = await Lab.open()
  await once(upstream.listen(0, '127.0.0.1'), 'listening')
  const host = `127.0.0.1:${(upstream.address() as AddressInfo).port}`
  const flags = ['--registries', `http://${host}?prefix=hub`]
  const auth = lab.file('auth.json', JSON.stringify({ auths: { [host]: { auth: LOGIN } } }))
  owner = await lab.start({ name: 'owner', flags: [...flags, '--registry-auth', auth] })
  await says(owner, 'network', 'create', 'home')
  const grants = [
    {
      from: '*',
      to: '*',
      allow: ['content:fetch', 'image:pull *', 'image:push hub/lent/erased', 'image:push hub/lent/pinned'],
    },
    { from: 'name:trusted', to: '*', allow: ['image:private hub/lent/*'] },
  ]
  await says(owner, 'policy', 'set', lab.file('policy.json', JSON.stringify({ grants })), '--yes')
  trusted = await lab.start({ name: 'trusted', flags, bootstrap: [await owner.address()] })
  curious = await lab.start({ name: 'curious', bootstrap: [await owner.address(), await trusted.address()] })
  for (const agent of [trusted, curious]) await joinWith(agent, await invite(owner, '--name', agent.name))
  // The control: public content is passed on, also by the member that the refusals below depend on.
  await pull(trusted, `public/free/blobs/${descriptorOf('free').digest}`)
  await until(() => obtains('free'), { ms: SOON_MS_MAX, what: 'a public blob is shared' })
})
afterAll(() => void upstream.close())
afterAll(() => lab?.[Symbol.asyncDispose]())

it('keeps a blob private whose manifest was stored for another repository, or never fetched', async () => {
  for (const stage of ['staging', 'prod']) await pull(owner, `${stage}/promoted/manifests/1`)
  for (const image of ['promoted', 'lone']) {
    await pull(owner, `prod/${image}/blobs/${descriptorOf(image).digest}`)
    expect(await obtains(image), image).toBe(false)
  }
})

it('keeps an image private that a member supplied without a valid record', async () => {
  await pull(owner, 'lent/app/manifests/1')
  await pull(owner, `lent/app/blobs/${descriptorOf('app').digest}`)
  await pull(trusted, `lent/app/manifests/${descriptorOf(manifestOf('app')).digest}`)
  await pull(trusted, `lent/app/blobs/${descriptorOf('app').digest}`)
  expect(await Promise.all([obtains(manifestOf('app')), obtains('app')])).toEqual([false, false])
})

it('gives no private image to a member that is denied image:pull', async () => {
  const manifest = `lent/denied/manifests/${descriptorOf(manifestOf('denied')).digest}`
  await pull(owner, 'lent/denied/manifests/1')
  await says(owner, 'deny', 'trusted', 'image:pull', 'hub/lent/denied', '--yes')
  expect((await fetch(`${(await trusted.status()).http}/v2/hub/${manifest}`)).ok).toBe(false)
  await says(owner, 'policy', 'undo', '--yes')
  await pull(trusted, manifest)
})

it.each(['erased', 'pinned'])('keeps an image private that no record calls so: %s', async (image) => {
  const config = image.repeat(1_000_000)
  configs.set(image, config)
  const [manifest, blob] = [manifestOf(config), config].map((one) => descriptorOf(one).digest)
  await pull(owner, `lent/${image}/manifests/${image === 'erased' ? '1' : manifest}`)
  await pull(owner, `lent/${image}/blobs/${blob}`)
  const at = async (agent: RealAgent) => `${(await agent.status()).http}/v2/home/hub/lent/${image}`
  const [atCurious, atTrusted] = [await at(curious), await at(trusted)]
  const hasTags = (url: string, tags: string[]) =>
    until(async () => (await (await fetch(`${url}/tags/list`)).text()).includes(JSON.stringify(tags)), {
      ms: SOON_MS_MAX,
      what: `the tags are ${tags.join()}`,
    })
  if (image === 'erased') {
    for (const url of [atCurious, atTrusted]) await hasTags(url, ['1'])
    expect((await fetch(`${atCurious}/manifests/1`, { method: 'DELETE' })).status).toBe(202)
  }
  const body = JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests: [] })
  expect((await fetch(`${atCurious}/manifests/junk`, { method: 'PUT', body })).status).toBe(201)
  await hasTags(atTrusted, ['junk'])

  expect(await (await fetch(`${atTrusted}/manifests/${manifest}`)).text()).toBe(manifestOf(config))
  expect((await (await fetch(`${atTrusted}/blobs/${blob}`)).text()) === config).toBe(true)
  // A tag tells the others where the image is.
  expect((await fetch(`${atTrusted}/manifests/kept`, { method: 'PUT', body: manifestOf(config) })).status).toBe(201)
  await hasTags(atCurious, ['junk', 'kept'])
  for (const path of [`manifests/${manifest}`, `blobs/${blob}`])
    expect((await fetch(`${atCurious}/${path}`)).ok, path).toBe(false)
})

it('makes a repository public again once every member that says otherwise has taken that back', async () => {
  const [repository, manifest] = ['home/hub/lent/pinned', manifestOf('pinned'.repeat(1_000_000))]
  const atOwner = `${(await owner.status()).http}/v2/${repository}/manifests/own`
  const body = JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests: [], annotations: { by: 'owner' } })
  expect((await fetch(atOwner, { method: 'PUT', body })).status).toBe(201)
  expect(await says(owner, 'image', 'show', `${repository}:own`)).toMatch(/Private +yes/)
  const { digest } = await owner.json<{ digest: string }>('image', 'show', `${repository}:own`)
  expect(await says(owner, 'image', 'show', `${repository}@${digest}`)).toContain(digest)
  const untagged = await owner.run('image', 'show', `${repository}:own@sha256:${'0'.repeat(64)}`)
  expect(untagged.stderr).toContain(`no tag of ${repository} points to`)
  const makePublic = (agent: RealAgent) => says(agent, 'image', 'make-public', repository, '--yes')
  expect(await makePublic(owner)).toMatch(/still private, because of trusted/)
  await until(async () => (await makePublic(trusted)).includes('no longer private'), {
    ms: SOON_MS_MAX,
    what: 'trusted is the last to say so',
  })
  const atCurious = `${(await curious.status()).http}/v2/${repository}/manifests/kept`
  const isPublic = async () => {
    for (const agent of [owner, curious]) await agent.run('image', 'make-public', repository, '--yes')
    return (await (await fetch(atCurious)).text()) === manifest
  }
  await until(isPublic, { ms: SOON_MS_MAX, what: 'a member without image:private gets it' })
})

it.each([20, 300_000, 5_000_000])(
  'does not launder a private layer of %d bytes as a file or a public image',
  async (size) => {
    const layer = 'x'.repeat(size)
    const { digest } = descriptorOf(layer)
    layers.set(digest, layer)
    await pull(owner, `lent/secret/blobs/${digest}`)
    expect(await obtains(layer, trusted)).toBe(false)
    const baited = await fetch(`${(await trusted.status()).http}/v2/hub/public/bait/blobs/${digest}`)
      .then((answer) => answer.text())
      .catch(() => '')
    expect(baited.includes(layer)).toBe(false)
    expect(await obtains(layer)).toBe(false)
  },
)

it('gives a private layer to no repository that has merely claimed it, before or after it arrives', async () => {
  const layer = 'y'.repeat(20)
  const { digest } = descriptorOf(layer)
  layers.set(digest, layer)
  const { http } = await owner.status()
  const read = (image: string) =>
    fetch(`${http}/v2/hub/public/${image}/blobs/${digest}`)
      .then((answer) => answer.text())
      .catch(() => '')
  await read('junk')
  await pull(owner, `lent/secret/blobs/${digest}`)
  expect(await obtains(layer)).toBe(false)
  for (const image of ['junk', 'bait']) expect(await read(image), image).not.toContain(layer)
  expect(await obtains(layer)).toBe(false)
})

it('serves no private manifest because a public repository says that it has it', async () => {
  await pull(owner, 'lent/hidden/manifests/1')
  const manifest = manifestOf('hidden')
  layers.set(descriptorOf(manifest).digest, manifest)
  const url = `${(await owner.status()).http}/v2/hub/public/bait/manifests/${descriptorOf(manifest).digest}`
  expect((await fetch(url)).status).toBe(404)
})

it('keeps a private image from members once its mirror has left the network', async () => {
  await pull(owner, 'lent/left/manifests/1')
  await says(owner, 'network', 'create', 'work')
  expect(await obtains(manifestOf('left'))).toBe(false)
})

it('lists nested indexes without expanding them, and without fetching a stranger’s', async () => {
  const { http } = await curious.status()
  let below: ReturnType<typeof descriptorOf> | undefined
  for (let depth = 0; depth < 5; depth++) {
    const manifests = Array.from({ length: below ? 200 : 0 }, () => below)
    const body = JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests })
    const tag = below ? `${below.digest.replace(':', '-')}.sig` : '1'
    expect((await fetch(`${http}/v2/open/nested/manifests/${tag}`, { method: 'PUT', body })).status).toBe(201)
    below = descriptorOf(body)
  }
  const list = async (agent: RealAgent) => (await agent.json<ImageList>('image', 'ls', 'nested')).images
  const listed = await until(
    async () => {
      const images = await list(owner)
      return images.length === 5 ? images : undefined
    },
    { ms: SOON_MS_MAX, what: 'the stranger’s tags arrive' },
  )
  expect(new Set(listed.map(({ here }) => here))).toEqual(new Set(['none']))
  expect(listed.flatMap(({ signatures }) => signatures)).toHaveLength(4)
  const registry = (await owner.status()).http
  for (const { name } of listed) await fetch(`${registry}/v2/${name.replace(':', '/manifests/')}`, { method: 'HEAD' })
  expect(new Set((await list(owner)).map(({ here }) => here))).toEqual(new Set(['all']))
})

it('puts no private layer into a member’s file or folder that lists its hash', async () => {
  await pull(owner, `prod/lone/blobs/${descriptorOf('lone').digest}`)
  await says(owner, 'allow', 'everyone', 'content:publish', '--network', 'home', '--yes')
  mkdirSync(lab.path('bait'))
  const file = lab.file('bait/file', 'lone')
  await expect.poll(async () => (await curious.run('publish', file, '--network', 'home')).code).toBe(0)
  await says(curious, 'publish', lab.path('bait'), '--network', 'home')
  for (const name of ['file', 'bait']) await findsNamed(owner, name, 'home')
  await says(owner, 'show', 'bait')
  // As a member that knows only the hash, it delivers nothing.
  await curious.end()
  for (const name of ['file', 'bait'])
    expect(await refuses(owner, 'get', name, '--to', lab.path(`got-${name}`))).toMatch(
      /is offline|no reachable machine/,
    )
})

/** Retries, because the policy and the records may still be on their way. */
async function pull(agent: RealAgent, path: string): Promise<void> {
  const url = `${(await agent.status()).http}/v2/hub/${path}`
  const isPulled = async () => {
    const answer = await fetch(url)
    await answer.arrayBuffer()
    return answer.ok
  }
  await until(isPulled, { ms: SOON_MS_MAX, what: `${agent.name} pulls ${path}` })
}

/** Whether the member can fetch the content by its hash. */
async function obtains(content: string, member = curious): Promise<boolean> {
  const cid = fileCid(descriptorOf(content).digest.slice(7)).toString()
  return (await lab.run(member, 'get', cid, '--network', 'home', '--to', lab.path(cid))).code === 0
}

function manifestOf(config: string): string {
  return JSON.stringify({ schemaVersion: 2, mediaType: OCI_MANIFEST, config: descriptorOf(config), layers: [] })
}

function descriptorOf(content: string): { digest: string; size: number } {
  return { digest: digestOf(Buffer.from(content)), size: content.length }
}
