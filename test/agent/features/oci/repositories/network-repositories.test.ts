/** Anybody can publish an image that names any digest. What that names is given through the image's repository only if somebody who has the image gives it. */
import { createHash } from 'node:crypto'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { PassThrough } from '../../../../../agent/engine/content/fetch/pass-through.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { CpuBudget } from '../../../../../agent/engine/mesh/limits/cpu-budget.ts'
import { OCI_INDEX, OCI_MANIFEST } from '../../../../../agent/features/oci/manifests.ts'
import type { OciDigest, RepositoryPath, Tag } from '../../../../../agent/features/oci/names.ts'
import { FetchedManifests } from '../../../../../agent/features/oci/repositories/fetched-manifests.ts'
import { LocalRepositories } from '../../../../../agent/features/oci/repositories/local-repositories.ts'
import { ImageSearch } from '../../../../../agent/features/oci/repositories/manifest-walk.ts'
import { NetworkRepositories } from '../../../../../agent/features/oci/repositories/network-repositories.ts'
import { Parts } from '../../../../../agent/features/oci/repositories/parts.ts'
import type { Held, RepositoryName } from '../../../../../agent/features/oci/repositories/repositories.ts'
import type { ImageTag, ImageTags } from '../../../../../agent/features/oci/tags/image-tags.ts'
import { SOON_MS_MAX } from '../../../../support/waiting.ts'
import { ContentNode, never } from '../../../engine/content/peers.ts'

const [HOME, OTHER] = ['a', 'b'].map((digit) => digit.repeat(64)) as [string, string]
const FOREIGN = 'application/vnd.oci.image.layer.nondistributable.v1.tar'
const TAG = 'v1' as Tag

const known = new Map()
let here: ContentNode
let stranger: ContentNode
let local: LocalRepositories
let parts: Parts
let repositories: NetworkRepositories
/** Digests that tags of the network lead to, by repository. */
const said = new Map<string, string>()
/** Repositories that the other node says are private. */
const withheld = new Set<string>()
const used = new Set<string>()

beforeAll(async () => {
  ;[here, stranger] = await Promise.all([
    ContentNode.start(known),
    ContentNode.start(known, {
      mayFetch: (_peerId, _network, _digest, use) => use?.private === true || !withheld.has(use?.repository ?? ''),
    }),
  ])
  const { store, fetcher, peer } = here
  const { db, blobs, log } = store
  local = new LocalRepositories({ db, blobs })
  parts = new Parts(db)
  const recordOf = (repository: string, digest: string) => {
    const body = { digest, blob: Buffer.from(digest.slice(7), 'hex'), mediaType: OCI_MANIFEST }
    return { repository, peerId: stranger.peerId, body }
  }
  const tags = {
    noteUse: ({ repository }: { repository: string }) => used.add(repository),
    callOf: (repository: string) => repository,
    get: (repository: string) => recordOf(repository, said.get(repository) ?? ''),
    announcement: (repository: string, digest: string) =>
      said.get(repository) === digest ? recordOf(repository, digest) : undefined,
    isElsewhere: () => false,
    wasTagged: () => false,
    isDeletedByPusher: () => false,
    isPrivate: () => false,
    holders: () => [stranger.peerId],
    publishers: () => [stranger.peerId],
  }
  const network = {
    id: HOME,
    tags: tags as unknown as ImageTags,
    sources: async function* () {
      yield stranger.peerId
    },
    isHeld: async () => true,
    mayPush: (_peerId: string, repository: string) => repository !== 'slandered',
    pushers: () => [],
    pullRefusal: () => undefined,
    mayBorrow: (...both: string[]) => both.every((one) => one.startsWith('team/')),
    sharesPrivate: () => false,
  }
  const fetched = new FetchedManifests({ local, parts, blobs, fetcher })
  const passThrough = new PassThrough({ streams: peer.streams, log })
  repositories = new NetworkRepositories({
    local,
    parts,
    fetched,
    blobs,
    fetcher,
    passThrough,
    networkOf: () => network,
  })
})
afterAll(async () => {
  local[Symbol.dispose]()
  for (const node of [here, stranger]) await node[Symbol.asyncDispose]()
})

it('does not take back a layer whose image was deleted while it was being read', async () => {
  const layer = Buffer.from('read slowly')
  await stranger.store.publish(layer, HOME)
  const name = await publish('deleted', layer)
  const held = await repositories.blob(anyone(name), digestOf(layer), never)
  parts.drop(name, [digestOf(layer)])
  await read(Promise.resolve(held))
  expect(await local.blob(name, digestOf(layer))).toBeUndefined()
})

it('gives any user of the machine what was pushed to the repository', async () => {
  const { digest } = await here.store.blobs.write(undefined, [Buffer.from('pushed')], never)
  const name = { space: HOME, path: 'app' as RepositoryPath, text: 'home/app' }
  local.addBlob(name, digest, true)
  const held = repositories.blob(anyone(name), `sha256:${digest}` as OciDigest, never)
  expect((await read(held)).toString()).toBe('pushed')
})

it.each([
  ['team/base', true],
  ['team/private', false],
  ['restricted', false],
])('a layer that is here for %s joins another repository that names it: %s', async (path, isJoined) => {
  const layer = Buffer.from(`layer of ${path}`)
  const { digest } = await here.store.blobs.write(undefined, [layer], never)
  const holder = { space: HOME, path: path as RepositoryPath, text: path }
  local.addBlob(holder, digest, true)
  if (path.endsWith('private')) parts.markPrivate(holder)
  const name = { space: HOME, path: 'team/app' as RepositoryPath, text: 'team/app' }
  const part = { digest: digestOf(layer), blob: digest, sizeBytes: layer.byteLength }
  parts.note(name, digestOf(Buffer.from(path)), [part])
  await repositories.blob(name, part.digest, never)
  expect((await local.blob(name, part.digest)) !== undefined).toBe(isJoined)
})

it.each([
  ['latest', true, {}],
  ['sha256-00.sig', false, {}],
  ['for-anyone', false, { isForAnyone: true as const }],
  ['for-an-app', false, { isForApp: true as const }],
])('counts fetching the tag %s as use of its publisher: %s', async (tag, isUse, caller) => {
  const manifest = manifestOf(Buffer.from(tag))
  await stranger.store.publish(manifest, HOME)
  said.set(tag, digestOf(manifest))
  const name = { space: HOME, path: tag as RepositoryPath, text: tag, ...caller }
  expect(await repositories.resolve(name, { tag: tag as Tag }, never)).toBeDefined()
  expect(used.has(tag)).toBe(isUse)
})

it('gives an app no layer that is on disk for another repository', async () => {
  const layer = Buffer.from('not for apps')
  const digest = await keepPrivate(layer)
  const name = await publish('baited', layer)
  await expect(read(repositories.blob({ ...name, isForApp: true }, digest, never))).rejects.toThrow('no peer')
})

it('stops serving a deleted manifest that another network keeps on disk', async () => {
  const layer = Buffer.from('deleted')
  const name = await publish('deleted', layer)
  const digest = await keepPrivate(manifestOf(layer))
  expect([...here.store.blobs.networksOf(digest.slice(7))]).toEqual([HOME])
  await local.deleteManifest(name, digest)
  expect([...here.store.blobs.networksOf(digest.slice(7))]).toEqual([])
})

it.each([1, 99_999])('serves a layer although another manifest gives its size as %i', async (sizeBytes) => {
  const layer = Buffer.from(`not ${sizeBytes} bytes`)
  const digest = digestOf(layer)
  await stranger.store.publish(layer, HOME)
  const name = await publish('disputed', layer)
  parts.note(name, digestOf(Buffer.from('liar')), [{ digest, blob: digest.slice(7), sizeBytes }])
  expect(await read(repositories.blob(anyone(name), digest, never))).toEqual(layer)
})

it('closes a blob when its client hangs up while its SHA-512 is checked', async () => {
  const layer = Buffer.from('long digest')
  const digest = `sha512:${createHash('sha512').update(layer).digest('hex')}` as OciDigest
  await stranger.store.publish(layer, HOME)
  const name = await publish('long', layer)
  parts.note(name, digestOf(manifestOf(layer)), [{ digest, blob: digestOf(layer).slice(7), sizeBytes: layer.length }])
  const held = await repositories.blob(name, digest, never)
  const client = new AbortController()
  const { blobs } = here.store
  const open = blobs.open.bind(blobs)
  const close = vi.fn()
  using _open = vi.spyOn(blobs, 'open').mockImplementation(async (...asked) => {
    const source = await open(...asked)
    client.abort(new Error('hung up'))
    return (
      source && {
        sizeBytes: source.sizeBytes,
        read: source.read.bind(source),
        close: close.mockImplementation(() => source.close?.()),
      }
    )
  })
  await expect(held?.open(client.signal)).rejects.toThrow('hung up')
  await vi.waitFor(() => expect(close).toHaveBeenCalledOnce(), SOON_MS_MAX)
})

it('hashes a blob once, however often it is asked for under a false SHA-512', async () => {
  const layer = Buffer.from('false digest')
  const digest = `sha512:${'0'.repeat(128)}` as OciDigest
  await stranger.store.publish(layer, HOME)
  const name = await publish('false', layer)
  parts.note(name, undefined, [{ digest, blob: digestOf(layer).slice(7), sizeBytes: layer.length }])
  using open = vi.spyOn(here.store.blobs, 'open')
  for (let tries = 0; tries < 3; tries++)
    await expect(read(repositories.blob(name, digest, never))).rejects.toMatchObject({ code: 'corrupt' })
  expect(open).toHaveBeenCalledOnce()
})

it('keeps the parts of a manifest when another network has many, and restores dropped ones', async () => {
  const layer = Buffer.from('flushed')
  const digest = digestOf(layer)
  const name = await publish('flushed', layer)
  here.store.db.exec(`UPDATE sqlite_sequence SET seq = seq + 1000000 WHERE name = 'oci_parts'`)
  parts.note({ ...name, space: OTHER }, digest, [{ digest, blob: undefined, sizeBytes: 1 }])
  expect(parts.find(name, digest)).toBeDefined()
  parts.drop(name, [digest])
  await repositories.resolve(name, { tag: TAG }, never)
  expect(parts.find(name, digest)).toBeDefined()
})

describe('a manifest with many entries', () => {
  const name = { space: HOME, path: 'wide' as RepositoryPath, text: 'wide' }
  const entryOf = (nth: number) => ({ mediaType: OCI_MANIFEST, size: 1, digest: digestOf(Buffer.from(`${nth}`)) })
  const put = (to: RepositoryName, length: number, signal = never) => {
    const manifests = Array.from({ length }, (_, nth) => entryOf(nth))
    const bytes = Buffer.from(JSON.stringify({ schemaVersion: 2, mediaType: OCI_INDEX, manifests }))
    const fetched = new FetchedManifests({ local, parts, blobs: here.store.blobs, fetcher: here.fetcher })
    return fetched.put(to, { bytes, digest: digestOf(bytes) }, undefined, signal)
  }

  it('is recorded for a stranger only once a client names it', async () => {
    const open = { ...name, space: OPEN_NETWORK_ID }
    const { digest } = await put({ ...open, isUnasked: true }, 500)
    const recorded = async () =>
      [parts.find(open, entryOf(499).digest), await local.resolve(open, { digest })].map(Boolean)
    expect(await recorded()).toEqual([false, false])
    await put(open, 500)
    expect(await recorded()).toEqual([true, true])
  })

  it('waits for the budget of CPU time only if it is a stranger’s', async () => {
    const hangUp = new AbortController()
    const wait = vi.spyOn(CpuBudget.prototype, 'waitMs', 'get').mockReturnValue(60_000)
    onTestFinished(() => wait.mockRestore())
    const waiting = put({ ...name, space: OPEN_NETWORK_ID }, 501, hangUp.signal)
    await vi.waitUntil(() => wait.mock.calls.length > 0, SOON_MS_MAX)
    await put(name, 502)
    hangUp.abort(new Error('gone'))
    await expect(waiting).rejects.toThrow('gone')
  })
})

it('does not fetch more manifests for a search than its budget allows', async () => {
  const sizeBytes = 1_000_000
  const images = Array.from(
    { length: 32 },
    (_, nth) => ({ body: { digest: digestOf(Buffer.of(nth)), sizeBytes } }) as unknown as ImageTag,
  )
  const resolve = vi.fn().mockResolvedValue({ sizeBytes, mediaType: OCI_MANIFEST })
  const from = { repositories: { resolve }, fetched: { read: vi.fn() } }
  await new ImageSearch(from).until({} as RepositoryName, images, () => undefined, never)
  expect(resolve).toHaveBeenCalledTimes(2)
})

it('runs one search at a time in each network for users without rights', async () => {
  const images = [{ body: { digest: digestOf(Buffer.of(1)), sizeBytes: 1 } } as unknown as ImageTag]
  const answer = Promise.withResolvers<undefined>()
  const resolve = vi.fn((_name: RepositoryName) => answer.promise)
  const search = new ImageSearch({ repositories: { resolve }, fetched: { read: vi.fn() } })
  const searches = ['home', 'home', 'club'].map((space) =>
    search.until({ isForAnyone: true, space } as RepositoryName, images, () => undefined, never),
  )
  await expect.poll(() => resolve.mock.calls.map(([{ space }]) => space)).toEqual(['home', 'club'])
  answer.resolve(undefined)
  await Promise.all(searches)
})

it('reads no index for a search while the strangers’ budget of CPU time is used up', async () => {
  const name = { space: OPEN_NETWORK_ID, path: 'searched' as RepositoryPath, text: 'searched' }
  const images = [{ body: { digest: digestOf(Buffer.of(1)), sizeBytes: 1 } } as unknown as ImageTag]
  const open = vi.fn()
  const resolve = vi.fn().mockResolvedValue({ sizeBytes: 1, mediaType: OCI_INDEX, open })
  const fetched = new FetchedManifests({ local, parts, blobs: here.store.blobs, fetcher: here.fetcher })
  using waitMs = vi.spyOn(CpuBudget.prototype, 'waitMs', 'get').mockReturnValue(60_000)
  const hangUp = new AbortController()
  const searching = new ImageSearch({ repositories: { resolve }, fetched }).until(
    name,
    images,
    () => undefined,
    hangUp.signal,
  )
  await vi.waitUntil(() => waitMs.mock.calls.length > 0, SOON_MS_MAX)
  hangUp.abort(new Error('gone'))
  await expect(searching).rejects.toThrow('gone')
  expect(open).not.toHaveBeenCalled()
})

describe('an image that names the blob of a private one', () => {
  it('does not open it to any user of the machine, however often they ask', async () => {
    const secret = Buffer.from('{"Env":["PASSWORD=1"]}')
    const digest = await keepPrivate(secret)
    const name = await publish('open/secret', secret)
    expect((await repositories.blob(name, digest, never))?.sizeBytes).toBe(secret.byteLength)
    for (let tries = 0; tries < 2; tries++)
      await expect(read(repositories.blob(anyone(name), digest, never))).rejects.toMatchObject({ code: 'not-found' })
    expect(await local.blob(name, digest)).toBeUndefined()
    expect(await local.mount(name, digest, name)).toBe(false)
    // Its pusher's code would get to read it.
    await expect(read(repositories.blob(name, digest, never))).rejects.toMatchObject({ code: 'not-found' })
    expect(await local.blob(name, digest)).toBeUndefined()
  })

  it('does not open it when it was asked for before it came', async () => {
    const secret = Buffer.from('{"Env":["PASSWORD=2"]}')
    const name = await publish('open/early', secret)
    await expect(read(repositories.blob(anyone(name), digestOf(secret), never))).rejects.toThrow()
    const digest = await keepPrivate(secret)
    await expect(read(repositories.blob(anyone(name), digest, never))).rejects.toMatchObject({ code: 'not-found' })
  })

  it('does not open a private manifest that its tag leads to', async () => {
    const manifest = manifestOf(Buffer.from('layer'))
    const digest = await keepPrivate(manifest)
    const name = { space: HOME, path: 'open/tagged' as RepositoryPath, text: 'home/open/tagged' }
    said.set(name.path, digest)
    for (const reference of [{ tag: TAG }, { digest }])
      for (const asked of [name, anyone(name)])
        await expect(repositories.resolve(asked, reference, never)).rejects.toMatchObject({ code: 'not-found' })
    expect(await local.resolve(name, { digest })).toBeUndefined()
  })

  it('does not acquire it through a push, as a layer or as an entry of an index', async () => {
    const secret = manifestOf(Buffer.from('private layer'))
    const digest = await keepPrivate(secret)
    const name = await publish('open/retagged', secret)
    const named = { mediaType: OCI_MANIFEST, digest, size: secret.byteLength }
    for (const fields of [
      { mediaType: OCI_MANIFEST, config: named, layers: [] },
      { mediaType: OCI_INDEX, manifests: [named] },
    ]) {
      const bytes = Buffer.from(JSON.stringify({ schemaVersion: 2, ...fields }))
      const pushing = repositories.putManifest(name, { bytes, mediaType: undefined, tags: [TAG] }, never)
      await expect(pushing).rejects.toMatchObject({ oci: 'MANIFEST_BLOB_UNKNOWN' })
    }
    expect([...here.store.blobs.networksOf(digest.slice(7))]).toEqual([])
  })

  it('does not let its network have it, when it is signed or kept here', async () => {
    const secret = Buffer.from('{"Env":["PASSWORD=3"]}')
    const digest = await keepPrivate(secret)
    const name = { space: HOME, path: 'kept' as RepositoryPath, text: 'home/kept' }
    const bytes = manifestOf(secret)
    await local.putManifest(name, { bytes, mediaType: OCI_MANIFEST, tags: [TAG] }, never)
    expect([...here.store.blobs.networksOf(digestOf(bytes).slice(7))]).toEqual([HOME])
    expect([...here.store.blobs.networksOf(digest.slice(7))]).toEqual([])
  })
})

describe('a layer that its holder calls private', () => {
  it.each([20, 700_000])('is refused to other users, and given to those with rights: %i bytes', async (size) => {
    const layer = Buffer.alloc(size, 'withheld')
    await stranger.store.publish(layer, HOME)
    const name = await publish(`withheld/${size}`, layer)
    withheld.add(name.path)
    await expect(read(repositories.blob(anyone(name), digestOf(layer), never))).rejects.toMatchObject({ oci: 'DENIED' })
    expect(parts.isPrivate(name)).toBe(true)
    expect(here.store.blobs.has(digestOf(layer).slice(7))).toBe(false)
    expect(layer.equals(await read(repositories.blob(name, digestOf(layer), never)))).toBe(true)
  })

  it('leaves the repository public if the holder may not push there', async () => {
    const layer = Buffer.from('slandered')
    await stranger.store.publish(layer, HOME)
    const name = await publish('slandered', layer)
    withheld.add(name.path)
    await expect(read(repositories.blob(name, digestOf(layer), never))).rejects.toThrow('its copy is private')
    expect(parts.isPrivate(name)).toBe(false)
  })
})

describe('an image that shares a layer with a private one', () => {
  it('is given to other users when its publisher gives the layer, and from the disk from then on', async () => {
    const layer = Buffer.alloc(700_001, 'base')
    const digest = await keepPrivate(layer)
    await stranger.store.publish(layer, HOME)
    const name = await publish('open/shared', layer)
    const before = here.fetcher.fetchedBytes
    expect(layer.equals(await read(repositories.blob(anyone(name), digest, never)))).toBe(true)
    const after = here.fetcher.fetchedBytes
    expect(after - before).toBe(layer.byteLength)
    expect(layer.equals(await read(repositories.blob(anyone(name), digest, never)))).toBe(true)
    expect(here.fetcher.fetchedBytes).toBe(after)
    expect(parts.placesOf(digest.slice(7)).filter(({ isExpected }) => isExpected)).toEqual([])
  })
})

/** As a pull with credentials leaves it: in a repository that this network has no part in. */
async function keepPrivate(bytes: Buffer): Promise<OciDigest> {
  const { digest } = await here.store.blobs.write(undefined, [bytes], never)
  const name = { space: OTHER, path: 'team/app' as RepositoryPath, text: 'other/team/app' }
  parts.markPrivate(name)
  local.addBlob(name, digest, false)
  return `sha256:${digest}` as OciDigest
}

/** The stranger's image, which names the bytes as a layer that need not be pushed; its manifest was pulled already. */
async function publish(repository: string, layer: Buffer): Promise<RepositoryName> {
  const name = { space: HOME, path: repository as RepositoryPath, text: `home/${repository}` }
  const bytes = manifestOf(layer)
  await stranger.store.publish(bytes, HOME)
  said.set(repository, digestOf(bytes))
  const found = await repositories.resolve(anyone(name), { tag: TAG }, never)
  expect(await read(Promise.resolve(found))).toEqual(bytes)
  return name
}

function manifestOf(layer: Buffer): Buffer {
  const named = { mediaType: FOREIGN, digest: digestOf(layer), size: layer.byteLength }
  return Buffer.from(JSON.stringify({ schemaVersion: 2, mediaType: OCI_MANIFEST, config: named, layers: [named] }))
}

function anyone(name: RepositoryName): RepositoryName {
  return { ...name, isForAnyone: true }
}

async function read(asked: Promise<Held | undefined>): Promise<Buffer> {
  const held = await asked
  if (held === undefined) throw new Error('the repository does not have it')
  const source = await held.open(never)
  try {
    return Buffer.concat(await Array.fromAsync(source.read(0, source.sizeBytes, never)))
  } finally {
    await source.close?.()
  }
}

function digestOf(bytes: Uint8Array): OciDigest {
  return `sha256:${createHash('sha256').update(bytes).digest('hex')}` as OciDigest
}

it.each([
  ['a user without rights', { isForAnyone: true, isUnprivileged: true }, true],
  ['an app that may have only public content', { isForAnyone: true }, false],
] as const)('a fetch for %s is ranked as such', async (what, caller, givesWay) => {
  const [path, manifest] = [`gives-way-${givesWay}` as RepositoryPath, manifestOf(Buffer.from(what))]
  await stranger.store.publish(manifest, HOME)
  said.set(path, digestOf(manifest))
  using fetch = vi.spyOn(here.fetcher, 'fetch')
  await repositories.resolve({ space: HOME, path, text: path, ...caller }, { digest: digestOf(manifest) }, never)
  expect(fetch.mock.calls.map(([, { isUnprivileged }]) => isUnprivileged)).toEqual([givesWay])
})
