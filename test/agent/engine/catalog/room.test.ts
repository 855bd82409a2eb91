/** A member's room for listings, with the limit scaled down to 80 and as many deletions. */
import { expect, it, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { roomWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { TestNetwork } from '../../../protocols/membership/people.ts'
import { DAY_MS, MINUTE_MS, recordBy, START_MS } from './catalog.ts'
import { makeClosedStore, memberRecord } from './closed.ts'

vi.mock('../../../../protocols/records/record.ts', async (original) => ({
  ...(await original<object>()),
  LISTINGS_MAX: 160,
}))

const network = new TestNetwork(START_MS)
const tag = (name: number | string, body = 'a manifest') => ({
  kind: 'oci-tag',
  name: String(name),
  body,
  leaseMs: DAY_MS,
})

it('a node is warned before it is full, stays present, and gets room back by deleting', () => {
  using store = makeClosedStore(network)
  const { records } = store
  const warnings = () => roomWarnings([{ name: 'lab', records }]).map(({ message }) => message)
  for (let nth = 0; nth < 63; nth++) records.put(tag(nth))
  expect(warnings()).toEqual([])
  records.put(tag(63))
  expect(warnings()).toEqual([expect.stringContaining('64 of 80 records')])
  for (let nth = 64; nth < 80; nth++) records.put(tag(nth))
  expect(() => records.put(tag('new'))).toThrow(expect.objectContaining({ code: 'limit' }))
  records.put(tag(0, 'a larger manifest'))
  for (const kind of ['presence', 'service']) records.put({ kind, name: 'node', body: 1, leaseMs: MINUTE_MS })
  for (let nth = 0; nth < 20; nth++) records.remove('oci-tag', String(nth))
  records.put(tag('new'))
  expect(warnings()).toEqual([])
})

it('optional records take an eighth of the room at most, stay up to date, and expire', () => {
  using store = makeClosedStore(network)
  const { records } = store
  for (let nth = 0; nth < 100; nth++) records.putOptional(tag(nth))
  expect(records.list('oci-tag').toArray()).toHaveLength(10)
  records.putOptional(tag(0, 'moved'))
  expect(records.get(records.publisher, 'oci-tag', '0')?.body).toBe('moved')
  records.putOptional(tag('owed'), { isOwed: true })
  expect(records.list('oci-tag').toArray()).toHaveLength(11)
  expect(records.own('oci-tag')).toEqual([])
  store.clock.at += DAY_MS
  records.sweep()
  records.putOptional(tag('new'))
  expect(
    records
      .list('oci-tag')
      .toArray()
      .map(({ name }) => name),
  ).toEqual(['new'])
})

it('too many listings displace only older listings, in any order', () => {
  const key = ephemeralNodeKey()
  const all = Array.from({ length: 200 }, (_, seq) => recordBy(key, { ...tag(seq), seq: seq + 1, network: network.id }))
  for (const order of [all, all.toReversed()]) {
    using store = makeClosedStore(network)
    const first = [memberRecord(network, key), recordBy(key, { seq: 0, network: network.id })]
    store.records.acceptAll([...first, ...order].map(({ bytes }) => bytes))
    const kept = store.records
      .list('oci-tag')
      .toArray()
      .map(({ seq }) => seq)
    expect([kept.length, Math.min(...kept)]).toEqual([160, 41])
    expect(store.records.list('note').toArray()).toHaveLength(1)
  }
})

it('deletions of optional records stay within their share', () => {
  using store = makeClosedStore(network)
  const deletions = Array.from({ length: 100 }, (_, nth) => {
    store.records.putOptional(tag(nth))
    return store.records.remove('oci-tag', String(nth))
  })
  expect(deletions.filter(Boolean)).toHaveLength(10)
})
