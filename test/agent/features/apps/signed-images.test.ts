/** Under `signed_images`, an app that names only a tag gets a signed image, even if the tag moves after the check. */
import { expect, it } from 'vitest'
import { AppImages } from '../../../../agent/features/apps/images.ts'
import { OCI_MANIFEST } from '../../../../agent/features/oci/manifests.ts'
import { requireSignedTags, SignedImages } from '../../../../agent/features/oci/trust/signed-tags.ts'
import { never } from '../../engine/content/peers.ts'

const digestOf = (digit: string) => `sha256:${digit.repeat(64)}`
const [SIGNED, UNSIGNED] = [digestOf('a'), digestOf('b')]
const TAGS = ['1', `sha256-${'c'.repeat(64)}`, `sha256-${'c'.repeat(64)}.sig`]

/** Checks an app while its tag means SIGNED, and pulls its image once the tag means `later`. */
async function pullAfterCheck(tag: string, later: string, pulled: string[]): Promise<void> {
  let digest = SIGNED
  const config = { digest: digestOf('0'), size: 2 }
  const heldOf = (value: object) => {
    const bytes = Buffer.from(JSON.stringify(value))
    return { sizeBytes: bytes.byteLength, open: () => ({ sizeBytes: bytes.byteLength, read: () => [bytes] }) }
  }
  const repositories = {
    resolve: async () => ({ ...heldOf({ schemaVersion: 2, config, layers: [] }), digest, mediaType: OCI_MANIFEST }),
    blob: async () => heldOf({}),
    referrers: async () => ({}),
  } as never
  const signatures = { of: async (_: unknown, one: string) => (one === SIGNED ? [{ verified: true }] : []) }
  const signed = new SignedImages(repositories, signatures as never, ['home/*'], {} as never)
  const podman = {
    engine: async () => ({ architecture: 'amd64' }),
    find: async () => (pulled.length > 0 ? { Id: 'id' } : undefined),
    call: async () => undefined,
    lines(_method: string, _path: string, { query }: { query: { reference: string } }) {
      pulled.push(query.reference.split('@')[1] ?? '')
      return [{ id: 'id' }]
    },
  }
  const images = new AppImages({
    network: { id: 'home', name: 'home' },
    registry: { places: { isPrivate: () => false } },
    repositories: requireSignedTags(repositories, signed),
    loopback: { url: 'http://127.0.0.1:7478' },
    passes: { issue: () => ({ path: 'pass', sentBytes: () => 0, [Symbol.dispose]() {} }) },
    unused: { used: () => undefined },
    signed,
    podman,
  } as never)
  const image = { repository: 'app', tag }
  await images.check({ name: 'web', app: { image }, asker: { expect: () => undefined } } as never, never)
  digest = later
  await images.pull(image, () => undefined, never)
}

it.each(TAGS)('pulls the signed image of the tag %s by its digest', async (tag) => {
  const pulled: string[] = []
  await pullAfterCheck(tag, SIGNED, pulled)
  expect(pulled).toEqual([SIGNED])
})

it.each(TAGS)('pulls nothing if the tag %s moves to an unsigned image after the check', async (tag) => {
  const pulled: string[] = []
  await expect(pullAfterCheck(tag, UNSIGNED, pulled)).rejects.toThrow('is not signed by a key in image_keys')
  expect(pulled).toEqual([])
})
