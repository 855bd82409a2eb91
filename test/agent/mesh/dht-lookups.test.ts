/** The library ends a lookup at twenty providers, so the order of responses matters. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import { expect, test, vi } from 'vitest'
import { type LookupParts, steerLookups } from '../../../agent/mesh/peering/dht-lookups.ts'

test('a slow bootstrap is heard before a stranger with many providers, but does not delay one with few', async () => {
  const table = {
    trusted: () => ['bootstrap'],
    closest: () => ({ fair: ['liar', 'modest'], spare: [] }),
    admit: vi.fn(),
  }
  const slow = Promise.withResolvers<void>()
  async function* query({ peer: { id } }: { peer: { id: string } }) {
    if (id === 'bootstrap') await slow.promise
    yield { name: 'PEER_RESPONSE', from: id, providers: Array(id === 'liar' ? 20 : 1).fill({}) }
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
    order.push('from' in event && event.from)
    await nextTurn()
    slow.resolve()
  }
  expect(order).toEqual(['modest', 'bootstrap', 'liar'])
})
