/** Pulls cannot grow the state database without limit. */
import { expect, it, onTestFinished } from 'vitest'
import { OCI_INDEX, OCI_MANIFEST } from '../../../../../agent/features/oci/manifests.ts'
import type { OciDigest } from '../../../../../agent/features/oci/names.ts'
import { CACHED_ROWS } from '../../../../../agent/features/oci/repositories/cached-rows.ts'
import { digestOf, type Json, named, Registry } from '../registry.ts'

const { signal } = new AbortController()
const absent = (nth: number) => ({ mediaType: OCI_MANIFEST, size: 1, digest: digestOf(Buffer.from(`${nth}`)) })
const hexOf = ({ digest }: { digest: string }) => digest.slice('sha256:'.length)

async function adopt(
  { repositories }: Registry,
  name: string,
  fields: Json,
  rights: { isForAnyone?: true } = { isForAnyone: true },
): Promise<OciDigest> {
  const bytes = Buffer.from(JSON.stringify({ schemaVersion: 2, manifests: [], ...fields }))
  const fetched = { tags: [], bytes, mediaType: OCI_INDEX }
  return (await repositories.adoptManifest({ ...named(name), ...rights }, fetched, signal)).digest
}

const floods: Record<string, (registry: Registry, nth: number) => unknown> = {
  'large annotations': (registry, nth) => adopt(registry, 'home/app', { annotations: { [nth]: 'a'.repeat(100_000) } }),
  'large referrers': (registry, nth) =>
    adopt(registry, 'home/app', { subject: absent(nth), annotations: { a: 'a'.repeat(nth % 2 ? 100_000 : 10_000) } }),
  'one index in many repositories': (registry, nth) =>
    adopt(registry, `home/r${nth}`, { manifests: Array.from({ length: 50 }, (_, at) => absent(at)) }),
  'blobs that never arrive': ({ repositories }, nth) => {
    for (let at = 0; at < 20; at++) repositories.expectBlob(named(`home/r${nth}-${at}`), hexOf(absent(nth)))
  },
}

it.each(Object.keys(floods))('keeps the rows of %s within the limit, and what is tagged or private', async (kind) => {
  const usual = { ...CACHED_ROWS }
  onTestFinished(() => void Object.assign(CACHED_ROWS, usual))
  CACHED_ROWS.bytesMax = 100_000
  await using registry = await Registry.start()
  const tagged = await registry.pushImage('home/app', 'v1')
  const secret = await adopt(registry, 'home/private', { annotations: { a: 'secret' } })
  const elsewhere = await adopt(registry, 'other/app', {})
  for (let nth = 0; nth < 150; nth++) {
    registry.now += 1_000
    await floods[kind]?.(registry, nth)
  }

  const { bytes } = registry.db
    .prepare("SELECT sum(payload) AS bytes FROM dbstat WHERE name LIKE '%oci\\_%' ESCAPE '\\'")
    .get() as { bytes: number }
  expect(bytes).toBeLessThan(1.25 * CACHED_ROWS.bytesMax)
  for (const path of [
    'home/app/manifests/v1',
    `home/app/blobs/${tagged.layer.digest}`,
    `other/app/manifests/${elsewhere}`,
  ])
    expect((await registry.ask('GET', path)).status, path).toBe(200)
  expect(await registry.repositories.resolve(named('home/private'), { digest: secret })).toBeDefined()
})

it.each(['first', 'second'])(
  'keeps what a user with rights has pulled %s, whatever others pull later',
  async (when) => {
    const usual = { ...CACHED_ROWS }
    onTestFinished(() => void Object.assign(CACHED_ROWS, usual))
    CACHED_ROWS.bytesMax = 10_000
    await using registry = await Registry.start()
    const digest = await adopt(registry, 'home/app', {}, when === 'first' ? {} : undefined)
    const pull = () => registry.repositories.resolve(named('home/app'), { digest })
    if (when === 'second') await pull()
    for (let nth = 0; nth < 50; nth++) {
      registry.now += 1_000
      const other = await adopt(registry, `home/r${nth}`, { annotations: { nth: String(nth) } })
      for (const caller of [{ isForAnyone: true }, { isForApp: true }] as const)
        await registry.repositories.resolve({ ...named(`home/r${nth}`), ...caller }, { digest: other })
    }
    expect(await pull()).toBeDefined()
  },
)

it('does not let one repository push out the rows of another', async () => {
  const usual = { ...CACHED_ROWS }
  onTestFinished(() => void Object.assign(CACHED_ROWS, usual))
  CACHED_ROWS.bytesMax = 10_000
  await using registry = await Registry.start()
  const digest = await adopt(registry, 'home/app', {}, {})
  for (let nth = 0; nth < 50; nth++) {
    registry.now += 1_000
    await adopt(registry, 'home/flood', { manifests: [absent(nth)] }, {})
  }
  expect(await registry.repositories.resolve(named('home/app'), { digest })).toBeDefined()
})
