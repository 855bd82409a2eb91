/** What strangers' records can make a node write to its disk. */
import { mkdtempSync, rmSync, statSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { Nodes } from '../../../../agent/engine/catalog/nodes.ts'
import { WRITTEN_MAX } from '../../../../agent/engine/catalog/strangers-writes.ts'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import { Artifacts } from '../../../../agent/features/artifacts/artifacts.ts'
import { fileCid } from '../../../../protocols/artifact/artifact.ts'
import { DAY_MS, MINUTE_MS, makeStore, recordBy, type Said, type Store } from './catalog.ts'

const BUDGET_BYTES = 4 * 1024 * 1024
// Spending the real budget takes minutes. Other test files share the module, so they get it back.
beforeAll(() => {
  const real = { ...WRITTEN_MAX }
  Object.assign(WRITTEN_MAX, { bytesPerDay: BUDGET_BYTES })
  return () => Object.assign(WRITTEN_MAX, real)
})

const directory = mkdtempSync(join(tmpdir(), 'undernet-writes-'))
afterAll(() => rmSync(directory, { recursive: true }))

const [alice, bob, mallory] = [ephemeralNodeKey(), ephemeralNodeKey(), ephemeralNodeKey()]
/** The address ranges of connected publishers, by peer id. */
const ranges = new Map([[bob.peerId, '192.0.2']])
const groupOf = (publisher: Uint8Array) => ranges.get(peerIdOf(publisher))
const isMember = (publisher: Uint8Array) => peerIdOf(publisher) === alice.peerId
let seq = 0

const storeAt = (name: string) => makeStore({ path: join(directory, name), groupOf, isMember })
const signed = ({ clock }: Store, key: NodeKey, said: Said = {}) =>
  recordBy(key, { seq: ++seq, issued: clock.at, ...said }).bytes
const offer = (store: Store, key: NodeKey, said?: Said) => store.records.accept(signed(store, key, said))

/** Renews a record until it is refused. Returns how many renewals passed. */
function flood(store: Store, key: NodeKey): number {
  for (let count = 0; count < 1_000; count++) if (offer(store, key) === 'refused:disk') return count
  throw new Error('the flood was never refused')
}

/** Returns a function that tells by how much the write-ahead log has grown. */
function watchLog({ db }: Store): () => number {
  db.exec('PRAGMA wal_autocheckpoint = 0; PRAGMA wal_checkpoint(TRUNCATE)')
  return () => statSync(`${db.location()}-wal`).size
}

it('refuses a flood once it has written its budget, under any key, and takes records again later', () => {
  using store = storeAt('flood')
  const logged = watchLog(store)
  const count = flood(store, mallory)
  const bytes = logged()
  expect(bytes / BUDGET_BYTES).toBeCloseTo(1, 1)
  expect(offer(store, ephemeralNodeKey())).toBe('refused:disk')
  expect(offer(store, ephemeralNodeKey(), { kind: 'artifact', leaseMs: MINUTE_MS })).toBe('refused:disk')
  expect(offer(store, ephemeralNodeKey(), { deleted: true })).toBe('refused:disk')
  expect(offer(store, ephemeralNodeKey(), { leaseMs: MINUTE_MS })).toBe('new')
  expect(logged()).toBe(bytes)
  expect(store.log.entries).toEqual([{ event: 'records.write_budget_spent', fields: {} }])
  store.clock.at += DAY_MS / 2
  expect(flood(store, mallory) / count).toBeCloseTo(0.5, 1)
})

it('still takes the records of this node, and of members', () => {
  using store = storeAt('favoured')
  flood(store, mallory)
  expect(offer(store, bob)).toBe('refused:disk')
  expect([offer(store, alice), offer(store, store.key)]).toEqual(['new', 'new'])
  expect(store.records.put({ kind: 'note', name: 'b', body: 1, leaseMs: DAY_MS }).body).toBe(1)
})

it('charges for records that are stored together, and deleted or expire one by one', () => {
  for (const end of ['deleted', 'expired']) {
    using store = storeAt(end)
    const names = Array.from({ length: 200 }, (_, nth) => `n${nth}`)
    store.records.acceptAll(names.map((name, nth) => signed(store, mallory, { name, leaseMs: 61 * MINUTE_MS + nth })))
    expect(offer(store, mallory)).toBe('new')
    if (end === 'deleted') for (const name of names) offer(store, mallory, { name, deleted: true })
    else for (store.clock.at += 61 * MINUTE_MS; names.pop(); store.clock.at++) store.records.sweep()
    expect(offer(store, mallory), end).toBe('refused:disk')
  }
})

it('keeps presence off the disk when a flood has filled the memory', () => {
  using store = storeAt('memory')
  flood(store, mallory)
  for (const size of [50_000, 1]) {
    const brief = () => ({ body: 'x'.repeat(size), leaseMs: MINUTE_MS })
    while (offer(store, ephemeralNodeKey(), brief()) === 'new');
  }
  const logged = watchLog(store)
  const presence = { kind: 'presence', name: 'node', leaseMs: MINUTE_MS, body: { name: 'n', version: '1' } }
  expect([offer(store, bob, presence), offer(store, alice, presence), logged()]).toEqual(['new', 'new', 0])
})

it('charges strangers nothing for what an index writes for this node', () => {
  using store = storeAt('own')
  const write = () => store.db.exec(`CREATE TABLE large AS SELECT randomblob(${2 * BUDGET_BYTES})`)
  store.records.writeFor(store.key.publicKey, write)
  expect(offer(store, mallory)).toBe('new')
})

it('writes next to nothing for a publisher that keeps changing its name', () => {
  using store = storeAt('renamed')
  using nodes = new Nodes(store.records)
  using artifacts = new Artifacts({ db: store.db, records: store.records, nodes })
  const body = { type: 'file', cid: fileCid('00'.repeat(32)), sizeBytes: 1, description: '' }
  offer(store, mallory, { kind: 'artifact', body })
  const logged = watchLog(store)
  for (let nth = 0; nth < 300; nth++) {
    offer(store, mallory, {
      kind: 'presence',
      name: 'node',
      leaseMs: MINUTE_MS,
      body: { name: `n${nth}`, version: '1', addresses: [] },
    })
    artifacts.search('a', 1)
  }
  expect(logged() / BUDGET_BYTES).toBeLessThan(0.02)
})

it('refuses a brief record that would delete one from the disk', () => {
  using store = storeAt('replaced')
  flood(store, mallory)
  expect(offer(store, mallory, { leaseMs: MINUTE_MS })).toBe('refused:disk')
})
