/** Which grants an app's image needs, however its registry is spelt and whatever has become of its mirror. */
import { expect, it } from 'vitest'
import { ImagePlaces } from '../../../agent/oci/image-places.ts'
import { SignedImages } from '../../../agent/oci/signed-tags.ts'
import { type Asked, Grants } from '../../../agent/run/host/grants.ts'
import { AppImages } from '../../../agent/run/images.ts'
import { never } from '../content/peers.ts'

const places = new ImagePlaces({
  networkNamed: () => undefined,
  upstreamNamed: (name) => (name === 'corp.example' ? { prefix: 'corp' } : undefined),
  pushFault: () => undefined,
  isPrivate: () => false,
})
const images = new AppImages({
  network: { id: 'home' },
  registry: { places, networkOfUpstream: () => 'work', hasLogin: async () => false, isPublic: async () => false },
  signed: new SignedImages({} as never, {} as never, ['index.docker.io/library/*', 'corp/*'], {} as never),
} as never)
const grants = new Grants({ network: {} as never, images })
const appOf = (registry: string) => ({ image: { registry, repository: 'app', tag: '1' } }) as Asked['app']
const check = async (registry: string, asker: object) =>
  await images.check({ name: 'web', app: appOf(registry), asker: asker as never }, never)

it('takes an image that an older agent pulled for private, except for the member that deployed it', () => {
  const asked = { name: 'web', app: appOf('index.docker.io:443'), askedBy: 'nas' }
  expect(grants.verbsFor(asked, 'nas')).toEqual([])
  expect(grants.verbsFor(asked, 'mal')).toEqual(['image:private docker.io/library/app'])
  expect(grants.verbsFor({ ...asked, imageVerbs: [] }, 'mal')).toEqual([])
})

it.each(['docker.io', 'registry-1.docker.io', 'corp.example:443'])('applies signed_images to %s', async (registry) => {
  await expect(check(registry, { may: () => true })).rejects.toThrow('requires a signature')
})

it('requires image:private of an author unless the registry shows the image to anyone', async () => {
  const verbs: string[] = []
  const asker = { may: () => false, expect: (verb: string) => verbs.push(verb) }
  await check('other.example', asker)
  expect(verbs).toEqual([])
  await check('other.example', { ...asker, isAuthor: true })
  expect(verbs).toEqual(['image:private other.example/app'])
})
