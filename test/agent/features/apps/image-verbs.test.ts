/** Which grants an app's image needs, however its registry is spelt and whatever has become of its mirror. */
import { expect, it } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { Guard } from '../../../../agent/features/apps/failover/guard.ts'
import { type Asked, Grants } from '../../../../agent/features/apps/host/grants.ts'
import { Instance } from '../../../../agent/features/apps/host/instance.ts'
import type { Preparation } from '../../../../agent/features/apps/host/supply.ts'
import { AppImages } from '../../../../agent/features/apps/images.ts'
import { ImagePlaces } from '../../../../agent/features/oci/serve/image-places.ts'
import { SignedImages } from '../../../../agent/features/oci/trust/signed-tags.ts'
import { encodeApp } from '../../../../protocols/run/app.ts'
import { groupIdOf } from '../../../../protocols/run/failover.ts'
import { never } from '../../engine/content/peers.ts'

const places = new ImagePlaces({
  isJoining: () => false,
  networkNamed: () => undefined,
  upstreamNamed: (name) => (name === 'corp.example' ? { prefix: 'corp' } : undefined),
  pushFault: () => undefined,
  isPrivate: () => false,
})
const images = new AppImages({
  network: { id: 'home' },
  registry: { places, networkOfUpstream: () => 'work' },
  signed: new SignedImages(
    {} as never,
    {} as never,
    ['index.docker.io/library/*', 'corp/*', 'nas-5000/*'],
    {} as never,
  ),
} as never)
const grants = new Grants({ network: {} as never, images })
const appOf = (registry: string) => ({ image: { registry, repository: 'app', tag: '1' } }) as Asked['app']

it('does not take the image of another network of this machine for Docker Hub’s', async () => {
  const networks = { joined: () => [{ name: 'home' }, { name: 'acme' }] }
  const registry = { places, network: () => undefined }
  const inHome = new AppImages({ network: { id: 'home', name: 'home' }, networks, registry } as never)
  const pin = (text: string) => inHome.pin(text, () => undefined, never)
  await expect(pin('acme/app:1')).rejects.toThrow('acme/app:1 names an image of acme, but this command is for home')
  for (const text of ['docker.io/acme/app:1', 'acme', 'other/app'])
    expect(await pin(text)).toMatchObject({ registry: 'docker.io' })
})

it('takes an image that an older agent pulled for private, except for the member that deployed it', () => {
  const asked = { name: 'web', app: appOf('index.docker.io:443'), askedBy: 'nas' }
  expect(grants.verbsFor(asked, 'nas')).toEqual([])
  expect(grants.verbsFor(asked, 'mal')).toEqual(['image:private docker.io/library/app'])
  expect(grants.verbsFor({ ...asked, imageVerbs: [] }, 'mal')).toEqual([])
})

it.each(['docker.io', 'registry-1.docker.io', 'corp.example:443', 'nas:5000'])(
  'applies signed_images to %s',
  async (registry) => {
    const wanted = { name: 'web', app: appOf(registry), asker: { may: () => true } as never }
    await expect(images.check(wanted, never)).rejects.toThrow('requires a signature')
  },
)

it.each([
  ['acme/*', 'docker.io/acme/app', true],
  ['nginx', 'docker.io/library/nginx', true],
  ['docker.io/nginx', 'docker.io/library/nginx', true],
  ['work/docker.io/nginx', 'docker.io/library/nginx', true],
  ['work/ghcr.io/acme/*', 'ghcr.io/acme/app', true],
  ['docker.io/*', 'docker.io/acme/app', true],
  ['home/*', 'docker.io/acme/app', false],
  ['home/acme/*', 'docker.io/acme/app', false],
  ['acme/*', 'ghcr.io/acme/app', false],
])('reads the rule %s without a network or mirror, for %s: %s', (rule, repository, isCovered) => {
  expect(new SignedImages({} as never, {} as never, [rule], {} as never).covers(repository)).toBe(isCovered)
})

it('refuses a registry that Podman would take for part of a short name', async () => {
  const app = appOf('team')
  await expect(images.check({ name: 'web', app, asker: {} as never }, never)).rejects.toThrow(
    'not the name of an image',
  )
  await expect(images.pull(app.image as never, () => undefined, never)).rejects.toThrow('not the name of an image')
})

it('lends a login only if the app’s authors may have it too', async () => {
  const manifest = encodeApp(appOf('other.example'))
  const prepare = (preparation: Preparation) => preparation.expect('image:private other.example/app')
  const network = { self: 'nas', name: 'home', nameOf: String, memberOf: () => undefined, members: new Map() }
  const grants = new Grants({ network: network as never, images })
  const deps = { owner: 'un', supplies: [{ prepare }], grants, podman: { engine: async () => ({}) } }
  const assignment = { name: 'web', slot: 0, container: 'web', manifest, askedBy: 'nas', imageVerbs: [] }
  const created = new Instance(assignment as never, deps as never).create({} as never, never, ['mal'])
  await expect(created).rejects.toThrow('may be private, and the app’s author mal is not a member')
})

it.each([
  ['dial tcp: lookup other.example: no such host', /^cannot pull other.example\/app:1: dial tcp/, false],
  ['requested access to the resource is denied', /^the image may be private, and without a login: cannot pull/, true],
])('advises a grant only if the registry answered: %s', async (error, message, isAdvised) => {
  const podman = { find: async () => undefined, lines: () => [{ error }] }
  const deps = { network: { id: 'home' }, registry: { places }, podman, unused: { used: () => undefined } }
  const onLogin = () => {
    throw new AgentError('not-allowed', 'the image may be private', { next: 'Run `agent allow`.' })
  }
  const pulled = new AppImages(deps as never).pull(
    appOf('other.example').image as never,
    () => undefined,
    never,
    onLogin,
  )
  const refusal = (await pulled.catch((cause: unknown) => cause)) as AgentError
  expect(refusal).toMatchObject({ code: 'not-allowed', message: expect.stringMatching(message) })
  expect(refusal.next?.includes('agent allow')).toBe(isAdvised)
})

it.each([
  ['image:private other.example/app', 'is not a member'],
  ['image:pull other.example/app', 'accepted'],
])('checks %s for the authors when it stands by', async (verb, outcome) => {
  const network = { self: 'nas', memberOf: () => undefined, members: new Map() }
  const guard = new Guard({
    network,
    host: { fit: async () => undefined },
    grants: new Grants({ network: network as never, images }),
    fetchers: [{ prepare: ({ imageVerbs }: Preparation) => imageVerbs.push(verb) }],
    replicated: { copy: () => Promise.reject(new Error('accepted')) },
  } as never)
  const app = encodeApp({ ...appOf('other.example'), restart: 'always' })
  const [key, members] = [new Uint8Array(32), { voters: ['mal', 'nas'], hosts: ['mal', 'nas'] }]
  const group = { ...members, id: groupIdOf({ ...members, name: 'web', slot: 0, asker: peerIdOf(key) }) }
  const work = { asker: { member: { key }, expect: () => undefined } } as never
  const request = {
    op: 'standby' as const,
    name: 'web',
    slot: 0,
    epoch: 1,
    group,
    app,
    authors: ['mal'],
    foreign: true as const,
  }
  await expect(guard.standBy(request, work)).rejects.toThrow(outcome)
})

it('forgets no author that says it has left, and none but a foreign publisher', () => {
  const network = { self: 'nas', memberOf: () => undefined, members: new Map([['pi', { hasLeft: true }]]) }
  const here = new Grants({ network: network as never, images })
  expect(here.membersAmong({ authors: ['pi'] })).toEqual(['pi'])
  expect(() => here.membersAmong({ authors: ['pi', 'mal'] })).toThrow('mal, which is no longer a member')
  expect(here.membersAmong({ authors: ['mal'], foreign: true })).toEqual([])
})

it('does not keep the container of a moved app whose author has lost one of its services', () => {
  const [nas, pi] = ['nas', 'pi'].map((name) => ({ name, key: Buffer.from(name) }))
  let isDenied = false
  const network = {
    self: 'nas',
    memberOf: () => pi,
    members: { list: () => [nas] },
    known: { restored: (member: unknown) => member },
    membership: { self: nas, allows: () => true, decide: () => ({ allowed: !isDenied }) },
  }
  const here = new Grants({ network: network as never, images })
  const moved = { name: 'web', app: { uses: ['db'] } as Asked['app'], askedBy: 'nas', authors: ['pi'] }
  expect(here.mayPassTo('nas', moved)).toBe(true)
  isDenied = true
  expect(here.mayPassTo('nas', moved)).toBe(false)
})
