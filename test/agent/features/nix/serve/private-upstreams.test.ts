/** What was fetched with a login: who gets it, and who can have it fetched. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { formatNarinfo } from '../../../../../agent/features/nix/formats/narinfo.ts'
import { HeldPaths } from '../../../../../agent/features/nix/serve/held-paths.ts'
import { layoutNar } from '../../../../../protocols/nar/write.ts'
import { publisher, Receiver } from '../cache.ts'
import { FakeNix, hashPartOf } from '../nix-database.ts'
import { readAll } from '../peers.ts'
import { UpstreamServer } from '../upstream-server.ts'

/** A path in a private cache, beside an empty public cache. */
async function privatePath(query = '') {
  const stack = new AsyncDisposableStack()
  onTestFinished(() => stack.disposeAsync())
  const nix = stack.use(new FakeNix())
  const root = await nix.add('root', 'secret')
  const locked = stack.use(await UpstreamServer.start())
  const open = stack.use(await UpstreamServer.start(locked.key))
  locked.authorization = 'Basic x'
  const info = await locked.add(nix.store, root)
  const here = stack.use(
    new Receiver(nix.store, {
      urls: [locked.url + query, open.url.replace('127.0.0.1', 'localhost')],
      netrc: { authorization: async (host) => (host === '127.0.0.1' ? 'Basic x' : undefined) },
      networkOf: () => 'home',
      limits: { narinfoMs: 30_000, slowMs: 30_000 },
    }),
  )
  here.trust.add(locked.key.publicKey.text)
  const hashPart = hashPartOf(root)
  const nar = /^URL: (.*)$/m.exec(formatNarinfo(info))?.[1] ?? ''
  /** The distinct statuses of all requests for the path. */
  const statuses = async (mayPush: boolean) => {
    here.mayPush = mayPush
    const seen = new Set<number>()
    for (const file of [`${hashPart}.narinfo`, `${hashPart}.ls`, nar, nar.split('?')[0]])
      for (const method of ['HEAD', 'GET'] as const)
        seen.add((await here.server.inject({ method, url: `/nix/${file}` })).statusCode)
    return [...seen]
  }
  return { nix, root, info, hashPart, nar, locked, open, here, statuses }
}

it('is fetched for and served to only those who may push', async () => {
  const { here, hashPart, locked, statuses } = await privatePath()
  expect([await statuses(false), locked.asked]).toEqual([[404], []])
  await here.upstreams.find(hashPart, new AbortController().signal, true)
  expect([await statuses(false), locked.nars]).toEqual([[404], []])
  expect(await statuses(true)).toEqual([200])
  expect(await statuses(false)).toEqual([404])
  expect(here.substituter.local(hashPart)).toBeUndefined()
})

it('is not unlocked by a peer that repeats its narinfo, until the peer supplies the NAR', async () => {
  const { nix, root, info, nar, here, locked, statuses } = await privatePath()
  const peer = await publisher('stranger', nix.store, root, locked.key)
  here.meet(peer, { lies: (digest) => digest === info.narHash })
  const status = async (mayPush: boolean) => {
    here.mayPush = mayPush
    return (await here.server.inject(`/nix/${nar}`)).statusCode
  }
  expect([await status(false), locked.asked]).toEqual([404, []])
  expect([await status(true), await status(false)]).toEqual([200, 404])
  here.meet(peer)
  expect(await statuses(false)).toEqual([200])
})

it('is not unlocked by an unsigned offer in a network where this node shares it', async () => {
  const { nix, root, info, nar, here, statuses } = await privatePath('?network=home')
  await statuses(true)
  here.blobs.networks.set(info.narHash, ['home'])
  const member = await publisher('member', nix.store, root, undefined, 'home')
  here.meet(member, { lies: (digest) => digest === info.narHash })
  vi.spyOn(here.trust, 'judge').mockReturnValue({ ok: true, by: 'content', ca: '' })
  here.mayPush = false
  expect((await here.server.inject(`/nix/${hashPartOf(root)}.narinfo`)).statusCode).toBe(200)
  expect((await here.server.inject(`/nix/${nar}`)).statusCode).toBe(404)
})

it('must come from a public cache again if nothing says how the copy here was fetched', async () => {
  const { nix, root, open, here, statuses } = await privatePath()
  await statuses(true)
  here.held.forget(root)
  await open.add(nix.store, root)
  expect([await statuses(false), open.nars.length]).toEqual([[200], 1])
})

it('is for everyone once a public cache has supplied it', async () => {
  const { nix, root, open, statuses } = await privatePath()
  await statuses(true)
  await open.add(nix.store, root)
  expect([await statuses(false), open.nars.length]).toEqual([[200], 1])
})

it.each([
  ['', undefined],
  ['?network=home', 'home'],
])('with "%s" in the URL, has its NAR shared in %s and its narinfo nowhere', async (query, network) => {
  const { here, hashPart, statuses } = await privatePath(query)
  const write = vi.spyOn(here.blobs, 'write')
  await statuses(true)
  expect(write.mock.lastCall?.[3]).toEqual({ isLate: true, network, stop: expect.any(Function) })
  expect(here.held.sharedIn('home', hashPart)).toBeUndefined()
  expect(await statuses(false)).toEqual([404])
})

it.each([true, false])('keeps an older agent’s path as private (%s) over restarts', async (isPrivate) => {
  const { nix, here, info, hashPart } = await privatePath()
  here.held.put(info)
  here.db.exec('UPDATE nix_held SET private = NULL')
  for (const verdict of [isPrivate, !isPrivate]) new HeldPaths(here.db, nix.directory).classifyOld(() => verdict)
  expect(here.held.byHashPart(hashPart) === undefined).toBe(isPrivate)
})

it.each([true, false])(
  'gives a cache’s unsigned narinfo no signature and no other copy (may push: %s)',
  async (mayPush) => {
    using nix = new FakeNix()
    const root = await nix.add('bait', 'a private folder')
    await using open = await UpstreamServer.start()
    const info = await open.add(nix.store, root)
    const once = vi.fn(async () => undefined)
    await using here = new Receiver(nix.store, { urls: [open.url], networkOf: () => 'home', shared: { once } })
    here.mayPush = mayPush
    vi.spyOn(here.trust, 'judge').mockReturnValue({ ok: true, by: 'content', ca: '' })
    here.blobs.blobs.set(info.narHash, await readAll(await layoutNar(root)))
    here.blobs.networks.set(info.narHash, ['home'])
    open.misbehaves = 'loses'
    const { body } = await here.server.inject(`/nix/${hashPartOf(root)}.narinfo`)
    expect(body).not.toContain(here.key.publicKey.name)
    const nar = `/nix/${/^URL: (.*)$/m.exec(body)?.[1]}`
    expect((await here.server.inject(nar)).statusCode).toBe(404)
    // Nor does a member stand in for the cache.
    here.blobs.blobs.clear()
    open.misbehaves = undefined
    here.upstreams.configure([open.url.replace('127.0.0.1', 'localhost')])
    expect((await here.server.inject(nar)).statusCode).toBe(200)
    expect(once).not.toHaveBeenCalled()
  },
)
