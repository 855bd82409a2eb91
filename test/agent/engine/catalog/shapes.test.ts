/** Records whose shape makes them cost far more than their size. */
import { randomBytes } from 'node:crypto'
import { expect, it } from 'vitest'
import { Nodes } from '../../../../agent/engine/catalog/nodes.ts'
import { Records } from '../../../../agent/engine/catalog/records.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { Artifacts } from '../../../../agent/features/artifacts/artifacts.ts'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { OPEN_NETWORK } from '../../../../protocols/records/record.ts'
import { MINUTE_MS, makeStore, recordBy, type Store, until } from './catalog.ts'

const MiB = 2 ** 20
const stranger = ephemeralNodeKey()
const chargedBytes = ({ records }: Store) => records.fullness().store.share * 256 * MiB
const usedBytes = ({ db }: Store, schema: string) =>
  Number(db.prepare(`PRAGMA ${schema}.page_count`).get()?.page_count) * 4_096

it('a list reads each record when it is reached, and selects by name', () => {
  using store = makeStore()
  const { records } = store
  for (const name of ['a', 'b', 'c']) records.accept(recordBy(stranger, { name }).bytes)
  expect(records.list('note', 'b').toArray()).toMatchObject([{ name: 'b' }])
  const list = records.list('note')
  expect(list.next().value).toMatchObject({ name: 'a' })
  records.accept(recordBy(stranger, { name: 'b', seq: Date.now(), deleted: true }).bytes)
  expect(list.toArray()).toMatchObject([{ name: 'c' }])
})

it('a start does not wait for a view of many records', async () => {
  using store = makeStore()
  const presence = { kind: 'presence', name: 'node', body: { version: '1' } }
  for (let nth = 0; nth < 200; nth++) store.records.accept(recordBy(ephemeralNodeKey(), presence).bytes)
  using nodes = new Nodes(store.records)
  expect(nodes.count).toBeLessThan(200)
  await until(() => nodes.count === 200)
})

it('rows and indexed words are charged with about what they take', () => {
  const words = () => Array.from({ length: 6_000 }, () => randomBytes(4).readUInt32BE().toString(36).slice(-4))
  const folder = { type: 'folder', cid: manifestCid(Buffer.from('x')), sizeBytes: 1, description: '' }
  const shapes = [
    Array.from({ length: 500 }, () => ({ body: 1 })),
    Array.from({ length: 10 }, () => ({ kind: 'artifact', body: { ...folder, fileWords: words().join(' ') } })),
  ]
  for (const all of shapes) {
    using store = makeStore()
    using _index = new Artifacts({ db: store.db, records: store.records, nodes: new Nodes(store.records) })
    const before = usedBytes(store, 'main')
    store.records.acceptAll(all.map((said, seq) => recordBy(stranger, { ...said, seq, name: `n${seq}` }).bytes))
    expect(usedBytes(store, 'main') - before).toBeLessThan(1.5 * chargedBytes(store))
  }
})

it('values are charged, also in a store from before the upgrade', () => {
  using store = makeStore()
  store.records.accept(recordBy(stranger, { body: Array(990).fill({}) }).bytes)
  const charged = chargedBytes(store)
  expect(charged).toBeGreaterThan(60_000)
  store.records[Symbol.dispose]()
  store.db.exec(`DROP INDEX records_by_name; DROP INDEX records_by_rank; ALTER TABLE records DROP COLUMN cost;
    CREATE INDEX records_by_rank ON records (publisher); UPDATE schema_versions SET version = 2 WHERE part = 'catalog'`)
  const records = new Records(store.db, {
    network: OPEN_NETWORK,
    signer: store.key,
    now: store.clock.now,
    log: store.log,
  })
  expect(chargedBytes({ ...store, records })).toBe(charged)
  records[Symbol.dispose]()
  // For the store's own disposal.
  store.db.exec("ATTACH ':memory:' AS live")
})

it('short leases go to disk once the table in memory is full, and to memory again later', async () => {
  using store = makeStore()
  const { records, db } = store
  const said = { body: new Uint8Array(65_000), leaseMs: MINUTE_MS }
  for (const key of Array.from({ length: 10 }, ephemeralNodeKey))
    for (let seq = 0; seq < 60; seq++) records.accept(recordBy(key, { ...said, seq, name: `n${seq}` }).bytes)
  expect(records.counts().records).toBe(600)
  expect(usedBytes(store, 'live')).toBeLessThan(34 * MiB)
  store.clock.at += MINUTE_MS
  records.sweep()
  await until(() => records.counts().records === 0)
  expect(records.accept(recordBy(stranger, { ...said, issued: store.clock.at }).bytes)).toBe('new')
  expect(db.prepare('SELECT 1 FROM main.records').all()).toEqual([])
})
