/** The registries of two members give the same answers, to the requests that crane, oras, buildx and cosign send. */
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { createServer, type RequestListener } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { OCI_INDEX, OCI_MANIFEST } from '../../../agent/features/oci/manifests.ts'
import { digestOf } from '../../agent/features/oci/registry.ts'
import { until } from '../../support/agents.ts'
import { BUNDLE_TYPE, signer } from '../../support/images.ts'
import { invite, joinWith, Lab, refuses, SOON_MS_MAX, says } from '../members.ts'

type Content = ReturnType<typeof contentOf>

const ci = signer()
let lab: Lab
let first: Awaited<ReturnType<Lab['start']>>
/** The URL of the network's repositories on each member. */
let a: string
let b: string
/** The URL of the upstream's repositories on the first member. */
let mirror: string
let answerUpstream: RequestListener
const upstream = createServer((request, response) => answerUpstream(request, response))

beforeAll(async () => {
  lab = await Lab.open()
  const flags = ['--no-open', '--image-keys', lab.file('ci.pub', ci.publicPem), '--signed-images', 'home/release/*']
  await once(upstream.listen(0, '127.0.0.1'), 'listening')
  flags.push('--registries', `http://127.0.0.1:${(upstream.address() as AddressInfo).port}?prefix=hub`)
  first = await lab.start({ name: 'a', flags })
  await says(first, 'network', 'create', 'home')
  const second = await lab.start({ name: 'b', flags, bootstrap: [await first.address()] })
  await joinWith(second, await invite(first))
  a = `${(await first.status()).http}/v2/home`
  b = `${(await second.status()).http}/v2/home`
  mirror = new URL('hub', a).href
})
afterAll(() => void upstream.close())
afterAll(() => lab?.[Symbol.asyncDispose]())

describe('what HEAD confirms', () => {
  it('need not be uploaded to tag an image on another node', async () => {
    const image = await pushImage(`${a}/retag`, '1')
    const index = indexOf(await pushImage(`${a}/retag`))
    await put(`${a}/retag`, index, 'all')
    for (const tag of ['1', 'all']) await answers(`${b}/retag/manifests/${tag}`, 200)
    await answers(`${b}/retag/blobs/${image.layer.digest}`, 200)
    await put(`${b}/retag`, image, '2')
    await put(`${b}/retag`, index, 'latest')
  })

  it('includes the layers of an image whose manifest nobody has read on that node', async () => {
    const image = await pushImage(`${a}/unread`)
    const other = await pushImage(`${a}/unrelated`, '1')
    await put(`${a}/unread`, indexOf(image), 'all')
    await answers(`${b}/unread/blobs/${image.layer.digest}`, 200)
    expect(await ask('GET', `${b}/unread/blobs/${other.layer.digest}`)).toBe(404)
  })

  it('excludes a layer that no peer has', async () => {
    const layer = contentOf(randomBytes(10), 'application/vnd.oci.image.layer.nondistributable.v1.tar')
    await pushImage(`${a}/foreign`, '1', { layers: [layer.descriptor] })
    await answers(`${b}/foreign/manifests/1`, 200)
    for (const node of [a, b]) expect(await ask('HEAD', `${node}/foreign/blobs/${layer.digest}`)).toBe(404)
  })

  it('excludes the manifests of other repositories, until they are copied', async () => {
    const image = await pushImage(`${a}/staging`, '1')
    await answers(`${b}/staging/manifests/1`, 200)
    for (const node of [a, b]) {
      expect(await ask('HEAD', `${node}/prod/manifests/${image.digest}`)).toBe(404)
      expect(await ask('HEAD', `${node}/prod/blobs/${image.layer.digest}`)).toBe(404)
      expect(await ask('PUT', `${node}/prod/manifests/all`, indexOf(image))).toBe(404)
    }
    await upload(`${a}/prod`, image.layer)
    await put(`${a}/prod`, image)
    await put(`${a}/prod`, indexOf(image), 'all')
    await answers(`${b}/prod/manifests/${image.digest}`, 200)
  })
})

describe('manifests that Docker’s registry accepts', () => {
  it('may leave out empty values, or write them as null', async () => {
    const { layer } = await pushImage(`${a}/lenient`, '1')
    const untyped = { ...layer.descriptor, mediaType: undefined }
    const odd = [
      { layers: null },
      { layers: undefined },
      { annotations: { a: null } },
      { config: untyped, layers: [untyped] },
    ]
    for (const [nth, fields] of odd.entries()) {
      await pushImage(`${a}/lenient`, `odd${nth}`, fields)
      await answers(`${b}/lenient/manifests/odd${nth}`, 200)
    }
    await put(`${a}/lenient`, manifestOf(OCI_INDEX, { manifests: null }), 'empty')
  })

  it('include BuildKit’s cache, an index of layers', async () => {
    const layer = contentOf(randomBytes(10), 'application/vnd.oci.image.layer.v1.tar+gzip')
    expect(await ask('PUT', `${a}/cache/manifests/1`, indexOf(layer))).toBe(404)
    await upload(`${a}/cache`, layer)
    await put(`${a}/cache`, indexOf(layer), '1')
    await answers(`${b}/cache/manifests/1`, 200)
    expect(await ask('GET', `${b}/cache/blobs/${layer.digest}`)).toBe(200)
  })
})

describe('images pushed by digest', () => {
  it('on different nodes are joined in one index', async () => {
    const [amd64, arm64] = [await pushImage(`${a}/multi`), await pushImage(`${b}/multi`)]
    await answers(`${b}/multi/manifests/${amd64.digest}`, 200)
    await put(`${b}/multi`, indexOf(amd64, arm64), 'latest')
    // Only a blob that is stored on the node can be mounted, so the index no longer depends on the other builder.
    expect(await ask('POST', `${b}/mounted/blobs/uploads/?mount=${amd64.layer.digest}&from=home/multi`)).toBe(201)
    expect(await ask('GET', `${b}/multi/blobs/${amd64.layer.digest}`)).toBe(200)
  })

  it('are found in the repositories that they were pushed to, and in no other', async () => {
    const image = await pushImage(`${a}/one`)
    await upload(`${a}/two`, image.layer)
    await put(`${a}/two`, image)
    for (const name of ['one', 'two']) await answers(`${b}/${name}/tags/list`, 200)
    expect(await ask('GET', `${b}/never/manifests/${image.digest}`)).toBe(404)
    for (const name of ['one', 'two']) expect(await ask('GET', `${b}/${name}/manifests/${image.digest}`)).toBe(200)
  })

  it('are found by SHA-512, and when another repository has tagged them', async () => {
    const image = await pushImage(`${a}/original`, '1')
    await answers(`${b}/original/manifests/1`, 200)
    for (const algorithm of ['sha256', 'sha512'] as const) {
      const digest = digestOf(image.bytes, algorithm)
      await upload(`${a}/${algorithm}`, image.layer)
      await put(`${a}/${algorithm}`, image, digest)
      await answers(`${b}/${algorithm}/manifests/${digest}`, 200)
    }
  })
})

describe('an image that has lost its tag', () => {
  it('can be pulled by digest on other nodes', async () => {
    const images = [await pushImage(`${a}/former`, '1'), await pushImage(`${a}/former`, '1')]
    for (const command of ['show', 'history', 'rm', 'forget', 'make-public --yes'])
      expect(await refuses(first, 'image', ...command.split(' '), 'former:1')).toContain('Did you mean home/former:1?')
    await says(first, 'image', 'rm', 'home/former:1')
    for (const { digest, layer } of images) {
      await answers(`${b}/former/manifests/${digest}`, 200)
      expect(await ask('GET', `${b}/former/blobs/${layer.digest}`)).toBe(200)
    }
  })

  it('no longer offers its layers once it is deleted', async () => {
    const { digest, layer } = await pushImage(`${a}/leaked`, '1')
    await pushImage(`${a}/leaked`, '1')
    expect(await ask('DELETE', `${a}/leaked/manifests/${digest}`)).toBe(202)
    const foreign = { ...layer.descriptor, mediaType: 'application/vnd.oci.image.layer.nondistributable.v1.tar' }
    await pushImage(`${a}/probe`, '1', { layers: [foreign] })
    await answers(`${b}/probe/manifests/1`, 200)
    expect(await ask('HEAD', `${b}/probe/blobs/${layer.digest}`)).toBe(404)
  })
})

describe('a deleted manifest', () => {
  it('is gone from nodes that pulled it, until it is pushed again', async () => {
    const image = await pushImage(`${a}/deleted`, '1')
    const path = `deleted/manifests/${image.digest}`
    await answers(`${b}/deleted/manifests/1`, 200)
    expect(await ask('DELETE', `${a}/${path}`)).toBe(202)
    expect(await ask('GET', `${a}/${path}`)).toBe(404)
    await answers(`${b}/${path}`, 404)
    expect(await ask('DELETE', `${b}/${path}`)).toBe(404)
    await upload(`${b}/deleted`, image.layer)
    await put(`${b}/deleted`, image, '2')
    await answers(`${a}/${path}`, 200)
    await pushImage(`${b}/deleted`, '2')
    expect(await ask('GET', `${b}/${path}`)).toBe(200)
  })

  it('lets its layers be deleted everywhere, except those that another image uses', async () => {
    const base = await pushImage(`${a}/layers`, 'base')
    const image = await pushImage(`${a}/layers`, '1', { layers: [base.layer.descriptor] })
    const [shared, own] = [base, image].map(({ layer }) => `layers/blobs/${layer.digest}`)
    for (const tag of ['base', '1']) await answers(`${b}/layers/manifests/${tag}`, 200)
    for (const path of [shared, own]) expect(await ask('GET', `${b}/${path}`)).toBe(200)
    for (const node of [a, b]) expect(await ask('DELETE', `${node}/${own}`)).toBe(405)
    expect(await ask('DELETE', `${a}/layers/manifests/${image.digest}`)).toBe(202)
    expect(await ask('DELETE', `${a}/${own}`)).toBe(202)
    for (const node of [a, b]) {
      await answers(`${node}/${own}`, 404)
      expect(await ask('GET', `${node}/${own}`)).toBe(404)
      expect(await ask('GET', `${node}/${shared}`)).toBe(200)
    }
  })

  it('leaves the earlier version of a file that it had as a layer', async () => {
    for (const text of ['draft', 'final']) await says(first, 'publish', lab.file('thesis', text))
    const draft = contentOf(Buffer.from('draft'), 'application/octet-stream')
    await upload(`${b}/eraser`, draft)
    const { digest } = await pushImage(`${b}/eraser`, '1', { layers: [draft.descriptor] })
    await answers(`${a}/eraser/manifests/1`, 200)
    expect(await ask('GET', `${a}/eraser/blobs/${draft.digest}`)).toBe(200)
    expect(await ask('DELETE', `${b}/eraser/manifests/${digest}`)).toBe(202)
    await answers(`${a}/eraser/manifests/${digest}`, 404)
    await says(first, 'gc')
    await says(first, 'get', 'thesis@1', '--to', lab.path('restored'))
  })

  it('is no longer listed as a referrer, whichever node deleted it', async () => {
    const image = await pushImage(`${a}/attached`, '1')
    for (const deleting of [a, b]) {
      const { digest } = await pushImage(`${a}/attached`, undefined, { subject: image.descriptor })
      await answers(`${b}/attached/manifests/${digest}`, 200)
      expect(await ask('DELETE', `${deleting}/attached/manifests/${digest}`)).toBe(202)
      for (const node of [a, b]) {
        await answers(`${node}/attached/manifests/${digest}`, 404)
        const listed = await fetch(`${node}/attached/referrers/${image.digest}`)
        expect(await listed.json()).toMatchObject({ manifests: [] })
      }
    }
  })
})

it('keeps the signature of an image that only another node still tags', async () => {
  const image = await pushImage(`${a}/promoted`, 'next')
  const signature = await pushImage(`${a}/promoted`, undefined, { subject: image.descriptor })
  await answers(`${b}/promoted/manifests/next`, 200)
  await put(`${b}/promoted`, image, 'stable')
  await answers(`${a}/promoted/manifests/stable`, 200)
  await pushImage(`${a}/promoted`, 'next')
  await says(first, 'gc', '--all')
  await answers(`${b}/promoted/manifests/${signature.digest}`, 200)
  expect(await ask('GET', `${b}/promoted/blobs/${signature.layer.digest}`)).toBe(200)
})

it('lists another node’s referrer with annotations that do not fit in its record', async () => {
  const image = await pushImage(`${a}/annotated`, '1')
  const annotations = { long: 'x'.repeat(600) }
  await pushImage(`${a}/annotated`, undefined, { subject: image.descriptor, annotations })
  const listed = async () => await (await fetch(`${b}/annotated/referrers/${image.digest}`)).json()
  await expect.poll(listed, { timeout: SOON_MS_MAX }).toMatchObject({ manifests: [{ annotations }] })
})

describe('the mirror', () => {
  it('does not confirm a foreign layer that the upstream lacks', async () => {
    const { descriptor } = contentOf(randomBytes(10), 'application/vnd.oci.image.layer.nondistributable.v1.tar')
    const { bytes } = manifestOf(OCI_MANIFEST, { config: descriptor, layers: [descriptor] })
    answerUpstream = ({ url }, response) =>
      url?.includes('/manifests/') ? response.end(bytes) : response.writeHead(404).end()
    expect(await ask('GET', `${mirror}/foreign/manifests/1`)).toBe(200)
    expect(await ask('HEAD', `${mirror}/foreign/blobs/${descriptor.digest}`)).toBe(404)
  })

  it.each([
    [429, 429, 'TOOMANYREQUESTS'],
    [503, 503, 'UNAVAILABLE'],
    [500, 502, 'UNAVAILABLE'],
  ])('reports an upstream’s %i as %i, with its Retry-After', async (sent, status, code) => {
    answerUpstream = ({ method }, response) =>
      method === 'HEAD'
        ? response.writeHead(200, { 'content-length': 5_000_000 }).end()
        : response.writeHead(sent, { 'retry-after': '7' }).end()
    const blobs = sent === status ? [`blobs/${digestOf(randomBytes(8))}`] : []
    for (const path of ['manifests/1', 'tags/list', ...blobs]) {
      const answer = await fetch(`${mirror}/busy/${path}`)
      expect([answer.status, answer.headers.get('retry-after')], path).toEqual([status, '7'])
      expect(await answer.json()).toMatchObject({ errors: [{ code }] })
    }
  })
})

it('serves a tag of signed_images only while a configured key has signed its image', async () => {
  const repository = `${a}/release/app`
  const image = await pushImage(repository, '1')
  const sign = async (key: typeof ci) => {
    const bundle = contentOf(key.bundle(image.digest), BUNDLE_TYPE)
    await upload(repository, bundle)
    const fields = { artifactType: BUNDLE_TYPE, subject: image.descriptor, layers: [bundle.descriptor] }
    return await pushImage(repository, undefined, fields)
  }
  const allAnswer = (status: number) =>
    Promise.all([a, b].map((node) => answers(`${node}/release/app/manifests/1`, status)))
  await allAnswer(404)
  expect(await ask('GET', `${repository}/manifests/1`)).toBe(403)
  const { headers } = await fetch(`${repository}/manifests/1`, { method: 'HEAD' })
  expect([headers.get('docker-content-digest'), headers.get('warning')]).toEqual([
    null,
    expect.stringContaining('not signed'),
  ])
  await sign(signer())
  expect(await (await fetch(`${repository}/manifests/1`)).text()).toMatch(/DENIED.*not signed by a key in image_keys/)
  expect(await ask('GET', `${repository}/manifests/${image.digest}`)).toBe(200)
  const signature = await sign(ci)
  await allAnswer(200)
  expect(await ask('DELETE', `${repository}/manifests/${signature.digest}`)).toBe(202)
  await allAnswer(404)
})

// These come last, because they narrow the policy.
it('stops listing a referrer that it has fetched once its pusher may no longer push', async () => {
  const image = await pushImage(`${a}/attested`, '1')
  await answers(`${b}/attested/manifests/1`, 200)
  const { digest } = await pushImage(`${b}/attested`, undefined, { subject: image.descriptor })
  const listed = async () => await (await fetch(`${a}/attested/referrers/${image.digest}`)).json()
  await expect.poll(listed).toMatchObject({ manifests: [{ digest }] })
  expect(await ask('GET', `${a}/attested/manifests/${digest}`)).toBe(200)
  await says(first, 'deny', 'b', 'image:push attested', '--yes')
  await expect.poll(listed).toMatchObject({ manifests: [] })
})

it('lists other members’ repositories only if this node may pull them', async () => {
  const lists = (wanted: string) =>
    until(
      async () => {
        const { repositories } = (await (await fetch(new URL('_catalog', b))).json()) as { repositories: string[] }
        return repositories.filter((name) => name.startsWith('home/listed/')).join(' ') === wanted
      },
      { ms: SOON_MS_MAX, everyMs: 20, what: `the catalog lists ${wanted}` },
    )
  for (const name of ['secret', 'public']) await pushImage(`${a}/listed/${name}`, '1')
  await lists('home/listed/public home/listed/secret')
  const policy = '[[grants]]\nfrom = "*"\nto = "*"\nallow = ["image:push *", "image:pull listed/public"]\n'
  await says(first, 'policy', 'set', lab.file('policy.toml', policy), '--yes')
  await lists('home/listed/public')
})

function ask(method: string, url: string, content?: Content): Promise<number> {
  const body = content && { body: content.bytes, headers: { 'content-type': content.descriptor.mediaType } }
  return fetch(url, { method, ...body }).then(async (answer) => {
    await answer.arrayBuffer()
    return answer.status
  })
}

async function answers(url: string, status: number): Promise<void> {
  const what = `${url} answers ${status}`
  await until(async () => (await ask('HEAD', url)) === status, { ms: SOON_MS_MAX, everyMs: 20, what })
}

async function upload(repository: string, blob: Content): Promise<void> {
  expect(await ask('POST', `${repository}/blobs/uploads/?digest=${blob.digest}`, blob)).toBe(201)
}

async function put(repository: string, manifest: Content, reference = manifest.digest): Promise<void> {
  expect(await ask('PUT', `${repository}/manifests/${reference}`, manifest)).toBe(201)
}

/** Pushes an image whose only blob serves as both config and layer. */
async function pushImage(repository: string, tag?: string, fields: object = {}) {
  const layer = contentOf(randomBytes(100), 'application/octet-stream')
  await upload(repository, layer)
  const image = manifestOf(OCI_MANIFEST, { config: layer.descriptor, layers: [layer.descriptor], ...fields })
  await put(repository, image, tag)
  return { ...image, layer }
}

function indexOf(...images: Content[]): Content {
  return manifestOf(OCI_INDEX, { manifests: images.map(({ descriptor }) => descriptor) })
}

function manifestOf(mediaType: string, fields: object): Content {
  return contentOf(Buffer.from(JSON.stringify({ schemaVersion: 2, mediaType, ...fields })), mediaType)
}

function contentOf(bytes: Uint8Array, mediaType: string) {
  const digest = digestOf(bytes)
  return { bytes: Uint8Array.from(bytes), digest, descriptor: { mediaType, digest, size: bytes.byteLength } }
}
