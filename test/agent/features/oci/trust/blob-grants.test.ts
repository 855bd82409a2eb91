/** Which verbs entitle a peer to a blob: never `content:fetch` for an image's, and never an image's for a file. */
import { afterEach, beforeEach, expect, it } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import type { OciDigest } from '../../../../../agent/features/oci/names.ts'
import { CachedRows } from '../../../../../agent/features/oci/repositories/cached-rows.ts'
import { Parts } from '../../../../../agent/features/oci/repositories/parts.ts'
import { BlobGrants, SWEEP_GUARDS } from '../../../../../agent/features/oci/trust/blob-grants.ts'
import { never } from '../../../engine/content/peers.ts'
import { digestOf, HOME, named, Registry } from '../registry.ts'

const bytes = Buffer.from('layer')
const blob = digestOf(bytes).slice(7)
const [app, junk] = [named('home/app'), named('home/junk')]
let registry: Registry
let parts: Parts

beforeEach(async () => {
  registry = await Registry.start()
  parts = new Parts(registry.db)
})
afterEach(() => registry[Symbol.asyncDispose]())

it('serves a fetched blob only while a repository has it, also after a restart', async () => {
  await fetchAsImage(HOME)
  expect(start().verbsFor(blob, HOME)).toEqual([])
  registry.repositories.addBlob(app, blob, false)
  expect(start().verbsFor(blob, HOME)).toEqual(['image:pull app'])
  parts.markPrivate(app)
  expect(start().verbsFor(blob, HOME)).toEqual(['image:private app'])
})

it('gives a private blob only to a peer that will keep it private, whether or not it names the repository', async () => {
  await fetchAsImage(HOME)
  registry.repositories.addBlob(app, blob, false)
  expect(start().verbsFor(blob, HOME, { repository: 'app', private: true })).toEqual(['image:pull app'])
  parts.markPrivate(app)
  expect(start().verbsFor(blob, HOME, { repository: 'app', private: true })).toEqual(['image:private app'])
  for (const use of [{}, { repository: 'app' }, { repository: 'junk', private: true as const }])
    expect(start().verbsFor(blob, HOME, use)).toEqual([])
})

it('serves a deleted blob to nobody, although a tag still pins it', async () => {
  const { layer } = await registry.pushImage('home/app', '1')
  await registry.repositories.deleteBlob(app, layer.digest as OciDigest)
  expect(start().verbsFor(layer.digest.slice(7), HOME)).toEqual([])
})

it('passes a stranger’s image on only once a user with rights has pulled from its repository', async () => {
  const name = { ...app, space: OPEN_NETWORK_ID }
  await fetchAsImage(OPEN_NETWORK_ID)
  registry.repositories.addBlob(name, blob, false)
  const rows = new CachedRows(registry.db, () => false)
  rows.notePull({ ...name, isForAnyone: true })
  expect(start().verbsFor(blob, OPEN_NETWORK_ID)).toEqual([])
  rows.notePull(name)
  expect(start().verbsFor(blob, OPEN_NETWORK_ID)).toEqual(['image:pull app'])
})

it('guards what an earlier version fetched', async () => {
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  registry.repositories.addBlob(named('other/app'), blob, false)
  expect(start().verbsFor(blob, HOME)).toEqual([])
})

it('does not widen access to a private blob for a repository that merely names it', async () => {
  await fetchAsImage(HOME)
  for (const name of [app, junk]) registry.repositories.expectBlob(name, blob)
  parts.markPrivate(app)
  expect(start().verbsFor(blob, HOME)).toEqual(['image:private app'])
})

it('gives no access through a repository that names a blob which was fetched for another, and kept in none', async () => {
  registry.repositories.expectBlob(junk, blob)
  await fetchAsImage(HOME)
  const grants = start()
  using _later = grants.guard(blob, HOME, 'junk')
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
})

it('gives no access through a network’s repository that names a blob which came from an upstream registry', async () => {
  registry.repositories.expectBlob(junk, blob)
  const grants = start()
  using _guard = grants.guard(blob, HOME)
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
})

it('leaves a file alone that an image merely names', async () => {
  const grants = start()
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  registry.repositories.expectBlob(junk, blob)
  grants.guard(blob, HOME)
  expect(grants.verbsFor(blob, HOME)).toBeUndefined()
  expect(grants.verbsFor(blob, HOME, { repository: '' })).toBeUndefined()
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
  parts.markPrivate(junk)
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
})

it('leaves a file alone that arrives after an image failed to fetch it', async () => {
  const grants = start()
  registry.repositories.expectBlob(junk, blob)
  const [first, second] = [grants.guard(blob, HOME, 'junk'), grants.guard(blob, HOME, 'junk')]
  first[Symbol.dispose]()
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual(['image:pull junk'])
  second[Symbol.dispose]()
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
  expect(grants.verbsFor(blob, HOME, { repository: '' })).toBeUndefined()
})

it.each(['before', 'after'])('gives a stalled image nothing of a file that is requested %s it', async (when) => {
  const grants = start()
  registry.repositories.expectBlob(junk, blob)
  const begin = [() => grants.guardFile(blob, HOME), () => grants.guard(blob, HOME, 'junk')]
  const guards = (when === 'before' ? begin : begin.toReversed()).map((one) => one())
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  for (const guard of guards) guard[Symbol.dispose]()
  expect(grants.verbsFor(blob, HOME, { repository: 'junk' })).toEqual([])
})

it('serves a file as one after an image has pulled the same bytes', async () => {
  const grants = start()
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  await fetchAsImage(HOME)
  registry.repositories.addBlob(app, blob, false)
  expect(grants.verbsFor(blob, HOME, { repository: '' })).toEqual(['content:fetch'])
  expect(grants.verbsFor(blob, HOME, { repository: 'app' })).toEqual(['image:pull app'])
})

it('serves a file as one after an image’s copy is gone', async () => {
  await fetchAsImage(HOME)
  const grants = start()
  registry.blobs.index.dropFetched(blob, HOME)
  using _file = grants.guardFile(blob, HOME)
  await registry.blobs.write(blob, [bytes], never, { network: HOME })
  expect(grants.verbsFor(blob, HOME)).toBeUndefined()
})

it('serves a store path and an earlier version as files, even if an image has the same bytes', async () => {
  await fetchAsImage(HOME)
  expect(start([HOME]).verbsFor(blob, HOME)).toEqual(['content:fetch'])
  registry.blobs.index.addEarlier(blob, HOME)
  expect(start().verbsFor(blob, HOME)).toEqual(['content:fetch'])
})

it('serves nothing private in the open network', async () => {
  const name = { ...app, space: OPEN_NETWORK_ID }
  await fetchAsImage(OPEN_NETWORK_ID)
  registry.repositories.addBlob(name, blob, false)
  parts.markPrivate(name)
  expect(start().verbsFor(blob, OPEN_NETWORK_ID)).toEqual([])
})

it('serves an arriving blob under no repository while two fetch it', () => {
  const grants = start()
  for (const name of [app, junk]) registry.repositories.expectBlob(name, blob)
  using _first = grants.guard(blob, HOME, 'app')
  expect(grants.verbsFor(blob, HOME)).toEqual(['image:pull app'])
  using _second = grants.guard(blob, HOME, 'junk')
  expect(grants.verbsFor(blob, HOME)).toEqual([])
})

it('distrusts what an earlier version added to a mirror, if it is absent or private elsewhere', async () => {
  const mirror = (path: string) => ({ ...named(`home/${path}`), space: 'upstream:hub' })
  const [absent, free] = ['0'.repeat(64), digestOf(Buffer.from('free')).slice(7)]
  await registry.blobs.write(blob, [bytes], never)
  await registry.blobs.write(free, [Buffer.from('free')], never)
  for (const one of [blob, absent, free]) registry.repositories.addBlob(mirror('evil'), one, false)
  registry.repositories.addBlob(mirror('secret'), blob, false)
  parts.markPrivate(mirror('secret'))
  registry.db.exec("UPDATE schema_versions SET version = 2 WHERE part = 'oci-parts'")
  parts = new Parts(registry.db)
  const holders = (one: string) => parts.placesOf(one).flatMap(({ path, isExpected }) => (isExpected ? [] : path))
  expect([blob, absent, free].map(holders)).toEqual([['secret'], [], ['evil']])
})

it('forgets blobs that are gone, but not one that is stored or still arriving', async () => {
  await fetchAsImage(HOME)
  const grants = start()
  const [arriving, evicted] = ['a'.repeat(64), 'e'.repeat(64)]
  using _arriving = grants.guard(arriving, HOME, 'app')
  registry.db.prepare("INSERT INTO oci_fetched VALUES (?, ?, 'app')").run(evicted, HOME)
  for (let nth = 0; nth < SWEEP_GUARDS; nth++) grants.guard(blob, HOME, 'app')[Symbol.dispose]()
  const rows = registry.db.prepare('SELECT blob FROM oci_fetched').all()
  expect(new Set(rows.map((row) => row.blob))).toEqual(new Set([blob, arriving]))
})

function start(inPlace: string[] = []): BlobGrants {
  const { db, blobs } = registry
  return new BlobGrants({
    db,
    index: blobs.index,
    inPlace: { networksOf: () => inPlace },
    parts,
    mirrorsIn: () => [],
    isPrivate: (place) => parts.isPrivate(place),
  })
}

async function fetchAsImage(network: string): Promise<void> {
  using _guard = start().guard(blob, network, 'app')
  await registry.blobs.write(blob, [bytes], never, { network })
}
