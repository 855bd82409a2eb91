/** The library ends a lookup at twenty providers, so the order of responses matters. */
import { expect, test, vi } from 'vitest'
import { type LookupParts, steerLookups } from '../../../../../agent/engine/mesh/peering/dht-lookups.ts'

/** The providers that the library would take. */
async function find(bootstrap: 'slow' | 'silent'): Promise<unknown[]> {
  const table = {
    trusted: () => ['bootstrap', 'flooded'],
    closest: () => ({ fair: ['liar', 'modest'], spare: [] }),
    admit: vi.fn(),
  }
  const slow = Promise.withResolvers<void>()
  async function* query({ peer: { id } }: { peer: { id: string } }) {
    if (id === 'bootstrap') await slow.promise
    yield {
      name: 'PEER_RESPONSE',
      from: id,
      providers: Array.from({ length: id === 'modest' ? 1 : 20 }, (_, nth) => ({ id: `${id} ${nth}` })),
    }
  }
  async function* run(this: { routingTable: { closestPeers(): string[] } }, _key: unknown, ask: typeof query) {
    yield await Promise.all(this.routingTable.closestPeers().map((id) => Array.fromAsync(ask({ peer: { id } }))))
  }
  const parts = {
    routingTable: {},
    queryManager: { run },
    peerRouting: { getClosestPeers: vi.fn() },
  } as unknown as LookupParts
  steerLookups(parts, table as never, 'self' as never)
  const order: unknown[] = []
  for await (const event of parts.queryManager.run(new Uint8Array(1), query as never)) {
    if (event.name === 'PEER_RESPONSE') order.push(...event.providers.map(({ id }) => id))
    if (bootstrap === 'slow' && order.includes('modest 0')) slow.resolve()
    if (order.length >= 20) break
  }
  return order
}

test('a silent bootstrap only delays the providers that others list', async () => {
  expect(await find('silent')).toContain('flooded 19')
})

test('the providers of a slow bootstrap come before most that a stranger or a flooded member lists', async () => {
  const order = await find('slow')
  expect(order.slice(0, 20)).toEqual(expect.arrayContaining(['modest 0', 'bootstrap 4']))
  expect(order).toContain('bootstrap 19')
})
