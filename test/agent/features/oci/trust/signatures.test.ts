/** Which Sigstore bundles count as an image's signature. */
import { createPublicKey } from 'node:crypto'
import { pino } from 'pino'
import { expect, it, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { CpuBudget } from '../../../../../agent/engine/mesh/limits/cpu-budget.ts'
import type { OciDigest } from '../../../../../agent/features/oci/names.ts'
import { Signatures } from '../../../../../agent/features/oci/trust/signatures.ts'
import { BUNDLE_TYPE, signer } from '../../../../support/images.ts'
import { named, Registry } from '../registry.ts'

const APP = 'home/app'
const ci = signer()

it.each<[string, (digest: string) => Uint8Array, boolean]>([
  ['accepts a bundle signed by a configured key', (digest) => ci.bundle(digest), true],
  ['rejects another key', (digest) => signer().bundle(digest), false],
  ['rejects the signature of another image', () => ci.bundle(`sha256:${'0'.repeat(64)}`), false],
  ['rejects an attestation', (digest) => ci.bundle(digest, 'https://spdx.dev/Document'), false],
  ['rejects a malformed bundle', () => Buffer.from('{'), false],
])('%s', async (_what, bundleOf, verified) => {
  await using registry = await Registry.start()
  const { digest, descriptor } = await registry.pushImage(APP, '1')
  const layers = [await registry.push(APP, bundleOf(digest), 'sha256', BUNDLE_TYPE)]
  await registry.pushImage(APP, undefined, { artifactType: BUNDLE_TYPE, subject: descriptor, layers })
  const keys = [{ name: 'ci.pub', key: createPublicKey(ci.publicPem) }]
  const signatures = new Signatures(keys, registry.repositories, pino({ level: 'silent' }))
  expect(await signatures.of(named(APP), digest as OciDigest, new AbortController().signal)).toMatchObject([
    { verified },
  ])
})

it('does not remember a verdict that rests on a false payload size', async () => {
  await using registry = await Registry.start()
  const { digest, descriptor } = await registry.pushImage(APP, '1')
  const layer = await registry.push(APP, ci.bundle(digest), 'sha256', BUNDLE_TYPE)
  await registry.pushImage(APP, undefined, { artifactType: BUNDLE_TYPE, subject: descriptor, layers: [layer] })
  const keys = [{ name: 'ci.pub', key: createPublicKey(ci.publicPem) }]
  const signatures = new Signatures(keys, registry.repositories, pino({ level: 'silent' }))
  vi.spyOn(registry.repositories, 'blob').mockResolvedValueOnce({
    digest: layer.digest as OciDigest,
    sizeBytes: 99_999,
    open: vi.fn(),
  })
  for (const verified of [undefined, true])
    expect(await signatures.of(named(APP), digest as OciDigest, new AbortController().signal)).toMatchObject([
      { verified },
    ])
})

it('finds a valid signature behind many others, but not for a stranger', async () => {
  await using registry = await Registry.start()
  const { repositories } = registry
  const { digest } = await registry.pushImage(APP, '1')
  const layers = [await registry.push(APP, ci.bundle(digest), 'sha256', BUNDLE_TYPE)]
  const valid = await registry.pushImage(APP, undefined, { layers })
  const junk = Array.from({ length: 100 }, (_, nth) => `sha256:${String(nth).padStart(64, '0')}`)
  const descriptors = [...junk, valid.digest].map((one) => ({
    ...valid.descriptor,
    digest: one as OciDigest,
    artifactType: BUNDLE_TYPE,
  }))
  repositories.referrers = async () => ({ descriptors, hasMore: false })
  const keys = [{ name: 'ci.pub', key: createPublicKey(ci.publicPem) }]
  const signatures = new Signatures(keys, repositories, pino({ level: 'silent' }))
  const found = await signatures.of(named(APP), digest as OciDigest, new AbortController().signal)
  expect(found.filter(({ verified }) => verified)).toMatchObject([{ digest: valid.digest }])
  const resolve = vi.spyOn(repositories, 'resolve')
  await signatures.of({ ...named(APP), space: OPEN_NETWORK_ID }, digest as OciDigest, new AbortController().signal)
  expect(resolve.mock.calls.length).toBeLessThan(junk.length)
  // A stranger's manifest and payload each count towards the budget.
  using charge = vi.spyOn(CpuBudget.prototype, 'spend')
  const strangers: ConstructorParameters<typeof Signatures>[1] = {
    referrers: async () => ({ descriptors: descriptors.slice(-1), hasMore: false }),
    resolve: (_name, ...rest) => repositories.resolve(named(APP), ...rest),
    blob: (_name, ...rest) => repositories.blob(named(APP), ...rest),
  }
  const fresh = new Signatures(keys, strangers, pino({ level: 'silent' }))
  await fresh.of({ ...named(APP), space: OPEN_NETWORK_ID }, digest as OciDigest, new AbortController().signal)
  expect(charge).toHaveBeenCalledTimes(2)
})

it('finds a bundle that is listed without its type, and takes no other such referrer for a signature', async () => {
  await using registry = await Registry.start()
  const { digest, descriptor } = await registry.pushImage(APP, '1')
  for (const bytes of [ci.bundle(digest), Buffer.from('{}')]) {
    const layers = [await registry.push(APP, bytes, 'sha256', BUNDLE_TYPE)]
    await registry.pushImage(APP, undefined, {
      artifactType: 'application/vnd.oci.empty.v1+json',
      subject: descriptor,
      layers,
    })
  }
  const keys = [{ name: 'ci.pub', key: createPublicKey(ci.publicPem) }]
  const signatures = new Signatures(keys, registry.repositories, pino({ level: 'silent' }))
  expect(await signatures.of(named(APP), digest as OciDigest, new AbortController().signal)).toMatchObject([
    { verified: true },
  ])
})

it('reads no mirrored referrer if a pushed signature is valid', async () => {
  await using registry = await Registry.start()
  const { repositories } = registry
  const { digest } = await registry.pushImage(APP, '1')
  const layers = [await registry.push(APP, ci.bundle(digest), 'sha256', BUNDLE_TYPE)]
  const valid = await registry.pushImage(APP, undefined, { layers })
  const descriptors = [valid.digest, `sha256:${'0'.repeat(64)}`].map((one) => ({
    ...valid.descriptor,
    digest: one as OciDigest,
    artifactType: BUNDLE_TYPE,
  }))
  repositories.referrers = async () => ({ descriptors, hasMore: false, pushedCount: 1 })
  const keys = [{ name: 'ci.pub', key: createPublicKey(ci.publicPem) }]
  const signatures = new Signatures(keys, repositories, pino({ level: 'silent' }))
  expect(await signatures.of(named(APP), digest as OciDigest, new AbortController().signal)).toMatchObject([
    { digest: valid.digest, verified: true },
  ])
})
