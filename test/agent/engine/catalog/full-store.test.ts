/** The store of records under floods that take long to sign. */
import { describe, expect, it, vi } from 'vitest'
import { PUBLISHERS_MAX } from '../../../../agent/engine/catalog/bounds.ts'
import { DELEGATED_MEMBERS_MAX } from '../../../../agent/engine/catalog/members.ts'
import { RecordTables } from '../../../../agent/engine/catalog/record-tables.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { PUBLISHER_RECORDS_MAX, type SignedRecord } from '../../../../protocols/records/record.ts'
import { makeKey, TestNetwork } from '../../../protocols/membership/people.ts'
import { makeStore, recordBy, START_MS, shuffled, stateOf, until } from './catalog.ts'
import { type ClosedStore, makeClosedStore, memberRecord } from './closed.ts'

const [alice, bob] = [ephemeralNodeKey(), ephemeralNodeKey()]

describe('a publisher', () => {
  it('keeps the newest of 10,000 records, in any order, and the store stays small', () => {
    const all = Array.from({ length: 10_000 }, (_, nth) => recordBy(alice, { seq: nth, name: `n${nth}` }))
    const states = [all, all.toReversed(), shuffled(all)].map((order) => {
      using store = makeStore()
      for (const { bytes } of order) store.records.accept(bytes)
      expect(store.records.counts()).toMatchObject({ records: PUBLISHER_RECORDS_MAX, publishers: 1 })
      expect(store.records.get(alice.publicKey, 'note', 'n9999')).toBeDefined()
      expect(store.records.get(alice.publicKey, 'note', `n${9_999 - PUBLISHER_RECORDS_MAX}`)).toBeUndefined()
      expect(store.records.accept(all[0]?.bytes ?? new Uint8Array())).toBe('refused:bounds')
      return stateOf(store)
    })
    expect(new Set(states).size).toBe(1)
  })
})

describe('the bounds of the whole store', () => {
  it('give each publisher a smaller share of the bytes when few say too much', async () => {
    using store = makeStore()
    const { records } = store
    records.accept(recordBy(alice, { body: new Uint8Array(20_000) }).bytes)
    const body = new Uint8Array(65_000)
    for (let nth = 0; nth < 66; nth++) {
      const loud = ephemeralNodeKey()
      for (let name = 0; name < 64; name++) records.accept(recordBy(loud, { name: `n${name}`, body }).bytes)
    }
    expect(records.counts().bytes).toBeLessThanOrEqual(256 * 2 ** 20)
    expect(records.get(alice.publicKey, 'note', 'a')).toBeDefined()
    expect(records.accept(recordBy(bob, { body }).bytes)).toBe('new')
    // No single record had to wait for all that the smaller shares evict.
    expect(records.counts().bytes).toBeGreaterThan(250 * 2 ** 20)
    await until(() => records.counts().bytes < 240 * 2 ** 20)
  })

  it('let a fresh record of an evicted publisher in only once', async () => {
    using store = makeStore()
    const { records } = store
    const flood = Array.from({ length: PUBLISHERS_MAX + 1 }, () => recordBy(ephemeralNodeKey()))
    for (const { bytes } of flood) records.accept(bytes)
    await until(() => records.counts().publishers <= PUBLISHERS_MAX - 600)
    const evicted = flood.filter(({ id }) => !records.has(id))
    const back = evicted.filter(({ bytes }) => records.accept(bytes) === 'new')
    // A few keys replace each other, and the eviction may not have ended.
    expect(back.length).toBeLessThan(evicted.length / 20)
    expect(records.accept(recordBy(alice).bytes)).toBe('new')
  })

  it('read few rows to judge a record of a publisher that has lost its larger share', async () => {
    let isMember = true
    using store = makeStore({ isMember: (publisher) => isMember && Buffer.compare(publisher, alice.publicKey) === 0 })
    const { records } = store
    const body = Array(1_000).fill(0)
    for (let nth = 0; nth < 200; nth++) records.accept(recordBy(alice, { name: `n${nth}` }).bytes)
    for (let nth = 0; nth < 4_200; nth++) records.accept(recordBy(ephemeralNodeKey(), { body }).bytes)
    await until(() => records.counts().publishers === 1)
    isMember = false
    using lowest = vi.spyOn(RecordTables.prototype, 'lowest')
    expect(records.accept(recordBy(alice, { seq: 0 }).bytes)).toBe('refused:bounds')
    expect(lowest.mock.results.flatMap(({ value }) => value).length).toBeLessThan(5)
  })

  it('leave a used publisher its records, however small the shares of strangers get', async () => {
    using store = makeStore()
    const { records } = store
    const body = Array(1_000).fill(0)
    const publish = (prefix: string) =>
      Array.from({ length: 10 }, (_, nth) => records.accept(recordBy(alice, { name: `${prefix}${nth}`, body }).bytes))
    publish('before')
    records.noteUse(alice.peerId)
    for (let nth = 0; nth < 4_200; nth++) records.accept(recordBy(ephemeralNodeKey(), { body }).bytes)
    await until(() => records.counts().publishers === 1)
    publish('after')
    expect(records.counts().records).toBe(20)
  })
})

describe('records in a closed network', () => {
  const network = new TestNetwork(START_MS)
  const take = ({ records }: ClosedStore, ...list: SignedRecord[]) => records.acceptAll(list.map(({ bytes }) => bytes))

  it('leave room for the members of the root key, however many a delegate invents', () => {
    using store = makeClosedStore(network)
    const thief = makeKey()
    const delegation = network.delegate(thief.publicKey)
    const invent = (key = ephemeralNodeKey(), seq = 1) =>
      memberRecord(network, key, network.certify(key.publicKey, {}, thief, delegation), { seq })
    const outcomes = take(store, invent(bob), ...Array.from({ length: DELEGATED_MEMBERS_MAX }, () => invent()))
    expect([outcomes[0], outcomes.at(-1)]).toEqual(['new', 'refused:stranger'])
    expect(take(store, memberRecord(network, alice), invent(bob, 2))).toEqual(['new', 'new'])
  })
})
