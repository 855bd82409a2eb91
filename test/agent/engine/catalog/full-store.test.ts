/** The store of records under floods that take long to sign. */
import { describe, expect, it, vi } from 'vitest'
import { PUBLISHERS_MAX } from '../../../../agent/engine/catalog/bounds.ts'
import { RecordTables } from '../../../../agent/engine/catalog/record-tables.ts'
import { LOANS_MAX } from '../../../../agent/engine/catalog/shares.ts'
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

  it('lend room to the latest publishers’ large artifacts, however small the shares of strangers get', async () => {
    using store = makeStore()
    const { records } = store
    const publish = (key = ephemeralNodeKey(), more = {}) =>
      records.accept(recordBy(key, { kind: 'artifact', body: new Uint8Array(60_000), ...more }).bytes)
    const has = ({ publicKey }: typeof alice) => records.get(publicKey, 'artifact', 'a') !== undefined
    const first = recordBy(alice, { kind: 'artifact', body: new Uint8Array(60_000) }).bytes
    records.accept(first)
    const body = Array(1_000).fill(0)
    for (let nth = 0; nth < 4_200; nth++) records.accept(recordBy(ephemeralNodeKey(), { body }).bytes)
    await until(() => records.counts().publishers === 1)
    expect(publish(bob)).toBe('new')
    records.accept(recordBy(bob, { seq: 2, name: 'later' }).bytes)
    // A small record borrows little, however much its publisher has.
    for (let nth = 0; nth < 80; nth++) {
      const key = ephemeralNodeKey()
      for (let seq = 1; seq < 40; seq += 2) {
        records.accept(recordBy(key, { seq, name: `n${seq}`, body: Array(440).fill(0) }).bytes)
        publish(key, { seq: seq + 1, body: 0 })
      }
    }
    records.sweep()
    expect([has(alice), has(bob)]).toEqual([true, true])
    expect(publish(undefined, { issued: START_MS - 3_600_000 })).toBe('refused:bounds')
    for (let nth = 0; nth < 200; nth++) expect(publish()).toBe('new')
    await until(() => !has(alice) && records.counts().bytes < LOANS_MAX.all / 4)
    // Otherwise nodes would evict and fetch the same records for as long as those are fresh.
    expect(records.accept(first)).toBe('refused:bounds')
    expect([publish(alice, { seq: 1 }), publish(alice, { seq: START_MS + 1 })]).toEqual(['refused:bounds', 'new'])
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
    let isConnected = true
    using store = makeStore({
      groupOf: (publisher) => (isConnected && Buffer.compare(publisher, alice.publicKey) === 0 ? 'range' : undefined),
    })
    const { records } = store
    const body = Array(1_000).fill(0)
    for (let nth = 0; nth < 200; nth++) records.accept(recordBy(alice, { name: `n${nth}` }).bytes)
    for (let nth = 0; nth < 4_200; nth++) records.accept(recordBy(ephemeralNodeKey(), { body }).bytes)
    await until(() => records.counts().publishers === 1)
    isConnected = false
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

  it('leave room for the members of the root key and of other delegates, however many a delegate invents', () => {
    using store = makeClosedStore(network)
    const inviter =
      (issuer = makeKey(), delegation = network.delegate(issuer.publicKey)) =>
      (key = ephemeralNodeKey()) =>
        memberRecord(network, key, network.certify(key.publicKey, {}, issuer, delegation))
    const thief = makeKey()
    const invent = inviter(thief)
    const outcomes = take(store, ...Array.from({ length: PUBLISHERS_MAX / 2 + 1 }, () => invent()))
    expect(outcomes.slice(-2)).toEqual(['new', 'refused:stranger'])
    const late = ephemeralNodeKey()
    const renews = [{ issuer: Uint8Array.from(thief.publicKey), issued: START_MS, delegated: START_MS }]
    expect(take(store, memberRecord(network, late, network.certify(late.publicKey, { renews })))).toEqual([
      'refused:stranger',
    ])
    expect(take(store, memberRecord(network, alice), inviter()(bob))).toEqual(['new', 'new'])
  })

  it('leave room for a delegate that another names as an earlier issuer, which gains none by renewals', () => {
    using store = makeClosedStore(network)
    const [gate, thief] = [makeKey(), makeKey()]
    const certifier =
      (issuer: typeof gate, named?: typeof gate, delegation = network.delegate(issuer.publicKey)) =>
      (key = ephemeralNodeKey(), seq = 1) => {
        const renews = named && [{ issuer: Uint8Array.from(named.publicKey), issued: START_MS, delegated: START_MS }]
        const chain = network.certify(key.publicKey, renews ? { renews } : {}, issuer, delegation)
        return memberRecord(network, key, chain, { seq })
      }
    const forge = certifier(thief, gate)
    take(store, ...Array.from({ length: PUBLISHERS_MAX / 2 }, () => forge()))
    expect(take(store, forge(), certifier(gate)(alice), certifier(thief)(bob))).toEqual([
      'refused:stranger',
      'new',
      'new',
    ])
    expect(take(store, certifier(gate, thief)(bob, 2), certifier(gate)(alice, 2))).toEqual(['refused:stranger', 'new'])
  })
})
