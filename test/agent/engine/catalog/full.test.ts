/** A closed network whose members have filled the store. Records cost so much here that a few dozen do it. */
import { describe, expect, it, vi } from 'vitest'
import type * as Cost from '../../../../agent/engine/catalog/cost.ts'
import { SharedRoom } from '../../../../agent/engine/catalog/shared-room.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { roomWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { TestNetwork } from '../../../protocols/membership/people.ts'
import { DAY_MS, recordBy, START_MS, stateOf } from './catalog.ts'
import { type ClosedStore, makeClosedStore, memberRecord } from './closed.ts'

vi.mock('../../../../agent/engine/catalog/cost.ts', async (original) => {
  const real = await original<typeof Cost>()
  // Either shelf holds 64 of these.
  const costs: Record<string, number> = { note: 2 ** 22 - 2 ** 10, artifact: 2 ** 26 }
  return { ...real, costOf: (record: Parameters<typeof real.costOf>[0]) => costs[record.kind] ?? real.costOf(record) }
})

const network = new TestNetwork(START_MS)

describe.each(['note', 'artifact'])('a store full of %s records', (kind) => {
  function publish({ records }: ClosedStore, count: number) {
    const key = ephemeralNodeKey()
    const all = Array.from({ length: count }, (_, seq) =>
      recordBy(key, { kind, name: `n${seq}`, seq, network: network.id }),
    )
    expect(records.accept(memberRecord(network, key).bytes)).toBe('new')
    const offer = () => records.acceptAll(all.map(({ bytes }) => bytes))
    offer()
    return {
      peerId: peerIdOf(key.publicKey),
      offer,
      held: () => all.filter(({ id }) => records.has(id)).map(({ seq }) => seq),
    }
  }

  it('gives way to the node’s other networks only for what they keep in memory', () => {
    const room = new SharedRoom()
    using one = makeClosedStore(network, { room })
    using other = makeClosedStore(network, { room })
    const first = publish(one, 60)
    expect(first.held()).toHaveLength(60)
    const second = publish(other, 60)
    for (let nth = 0; nth < 100; nth++) one.records.sweep()
    expect([first, second].map(({ held }) => held().length)).toEqual(kind === 'note' ? [32, 32] : [60, 60])
    expect(one.records.fullness().store.text.includes('other networks')).toBe(kind === 'note')
  })

  it('makes room for a newcomer with the oldest records of the largest member, and then stays as it is', () => {
    using store = makeClosedStore(network)
    const [large, small] = [publish(store, 54), publish(store, 10)]
    expect(large.held()).toHaveLength(54)
    expect(roomWarnings([{ name: 'lab', records: store.records }])).toMatchObject([
      { code: 'network.nearly-full', message: expect.stringContaining(large.peerId) },
    ])
    const newcomer = publish(store, 12)
    expect([large, small, newcomer].map(({ held }) => held().length)).toEqual([42, 10, 12])
    expect(large.held()[0]).toBe(12)
    const before = stateOf(store)
    expect(new Set(large.offer())).toEqual(new Set(['refused:full', 'known']))
    expect(stateOf(store)).toBe(before)
  })

  it('takes nothing from this node, nor from a member within an equal share', () => {
    using store = makeClosedStore(network)
    for (let nth = 0; nth < 60; nth++) store.records.put({ kind, name: `n${nth}`, body: 1, leaseMs: DAY_MS })
    const member = publish(store, 40)
    store.records.sweep()
    expect(member.held()).toHaveLength(32)
    expect(store.records.ownNames(kind)).toHaveLength(60)
  })
})
