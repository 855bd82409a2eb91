/** A manifest that misses the deadline of a lookup: when Nix waits for it, and when it does not. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { untilAborted } from '../../../../agent/base/abort.ts'
import { OPEN_NETWORK_ID } from '../../../../agent/engine/content/publication-key.ts'
import { SOON_MS_MAX, stopwatch } from '../../../support/waiting.ts'
import { publisher, Receiver } from './cache.ts'
import { FakeNix, hashPartOf } from './nix-database.ts'
import { UpstreamServer } from './upstream-server.ts'

/** A publisher whose blobs wait for `link`. */
async function slowPublisher(network = 'home') {
  const stack = new AsyncDisposableStack()
  onTestFinished(() => stack.disposeAsync())
  const nix = stack.use(new FakeNix())
  const root = await nix.add('root', 'x')
  const upstream = stack.use(await UpstreamServer.start())
  const here = stack.use(new Receiver(nix.store, { answerMs: 5, urls: [upstream.url], limits: { narinfoMs: 30_000 } }))
  here.trust.add(upstream.key.publicKey.text)
  here.meet(await publisher('slow', nix.store, root, upstream.key, network))
  const link = Promise.withResolvers<void>()
  const fetch = here.peers.fetch.bind(here.peers)
  here.peers.fetch = (digest, options) => untilAborted(link.promise, options.signal).then(() => fetch(digest, options))
  const load = vi.spyOn(here.closures, 'load')
  return {
    here,
    link,
    load,
    addUpstream: () => upstream.add(nix.store, root),
    overdue: () => vi.waitFor(() => expect(load.mock.calls.length).toBeGreaterThan(2), SOON_MS_MAX),
    status: async (hashPart = hashPartOf(root)) => (await here.server.inject(`/nix/${hashPart}.narinfo`)).statusCode,
  }
}
type Slow = Awaited<ReturnType<typeof slowPublisher>>

it('waits for a connected member, but only for the paths that its record lists', async () => {
  const { link, overdue, status } = await slowPublisher()
  const first = status()
  await Promise.race([first, overdue()])
  const second = status()
  expect(await status('a'.repeat(32))).toBe(404)
  link.resolve()
  expect([await first, await second]).toEqual([200, 200])
})

it.each<[string, (slow: Slow) => unknown]>([
  ['the member disconnects', ({ here }) => here.offline.add('slow')],
  ['the load fails', ({ link }) => link.reject(new Error('gone'))],
  ['the time is up', ({ here }) => Object.assign(here, { aheadMs: 30_000 })],
])('stops waiting when %s', async (_when, happen) => {
  const slow = await slowPublisher()
  const answer = slow.status()
  await slow.overdue()
  const elapsedMs = stopwatch()
  happen(slow)
  expect(await answer).toBe(404)
  expect(elapsedMs()).toBeLessThan(2_000)
})

it.each<[string, string, (slow: Slow) => unknown, number]>([
  ['a stranger', OPEN_NETWORK_ID, () => undefined, 404],
  ['an offline member', 'home', ({ here }) => here.offline.add('slow'), 404],
  ['a path that an upstream cache has', 'home', ({ addUpstream }) => addUpstream(), 200],
])('does not wait longer for %s', async (_what, network, prepare, status) => {
  const slow = await slowPublisher(network)
  await prepare(slow)
  expect(await slow.status()).toBe(status)
  expect(slow.load).toHaveBeenCalledTimes(1)
})
