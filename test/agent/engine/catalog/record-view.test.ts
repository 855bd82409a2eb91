/** Following the records of one kind, and the view of them in memory. */
import { describe, expect, it, vi } from 'vitest'
import { followRecords, RecordView } from '../../../../agent/engine/catalog/record-view.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { SignedRecord } from '../../../../protocols/records/record.ts'
import { DAY_MS, MINUTE_MS, makeStore, recordBy, type Said, START_MS, type Store, until } from './catalog.ts'

const [alice, bob] = [ephemeralNodeKey(), ephemeralNodeKey()]
const NOTES = { kind: 'note' }
const NEWER = START_MS + 1

const note = (name: string, said: Said = { body: name }, key = alice) =>
  recordBy(key, { ...NOTES, name, leaseMs: DAY_MS, ...said })
const take = ({ records }: Store, ...all: SignedRecord[]) => records.acceptAll(all.map(({ bytes }) => bytes))
const textOf = ({ body }: SignedRecord) => (typeof body === 'string' ? body : undefined)

describe('following records', () => {
  it('passes the stored records of the kind and then its changes, until it is stopped', () => {
    using store = makeStore()
    take(store, note('stored'), note('other', { kind: 'memo' }))
    const seen: string[] = []
    const stop = followRecords(store.records, NOTES, ({ name, cause }) => seen.push(`${name} ${cause}`))
    take(store, note('later', { kind: 'memo' }))
    store.records.put({ ...NOTES, name: 'own', body: 1, leaseMs: DAY_MS })
    stop()
    take(store, note('late'))
    expect(seen).toEqual(['stored accepted', 'own put'])
  })

  it('can keep to one name, and reports each commit that concerns it once, after its changes', () => {
    using store = makeStore()
    take(store, note('a'), note('b'))
    const seen: string[] = []
    const onCommit = () => seen.push('commit')
    followRecords(store.records, { ...NOTES, name: 'a', onCommit }, ({ name }) => seen.push(name))
    take(store, note('c'))
    expect(seen.splice(0)).toEqual(['a'])
    take(store, note('a', { seq: NEWER }), note('a', {}, bob), note('d'))
    expect(seen).toEqual(['a', 'a', 'commit'])
  })

  it('reads a large store in the background if asked to, unless it is stopped', async () => {
    using store = makeStore()
    for (let nth = 0; nth < 200; nth++) store.records.put({ ...NOTES, name: `${nth}`, body: 1, leaseMs: DAY_MS })
    const [stopped, running] = [vi.fn(), vi.fn()]
    followRecords(store.records, { ...NOTES, isGradual: true }, stopped)()
    followRecords(store.records, { ...NOTES, isGradual: true }, running)
    const atOnce = stopped.mock.calls.length
    expect(atOnce).toBeLessThan(200)
    await until(() => running.mock.calls.length === 200)
    expect(stopped).toHaveBeenCalledTimes(atOnce)
  })
})

describe('a view of records', () => {
  it('has the latest value of each name and publisher, until it is disposed', () => {
    using store = makeStore()
    const [first, second] = [note('a', { body: 'old' }), note('a', { body: 'other' }, bob)]
    take(store, first)
    const view = new RecordView(store.records, NOTES, textOf)
    take(store, second, note('a', { body: 'new', seq: NEWER }), note('b'))
    view[Symbol.dispose]()
    take(store, note('c'))
    expect(view.names()).toEqual(['a', 'b'])
    expect(Object.fromEntries(view.named('a'))).toEqual({
      [peerIdOf(first.publisher)]: 'new',
      [peerIdOf(second.publisher)]: 'other',
    })
    expect(view.named('c').size).toBe(0)
  })

  it('forgets a record that is deleted, replaced by an invalid one, or expired', () => {
    using store = makeStore()
    const parse = vi.fn(textOf)
    using view = new RecordView(store.records, NOTES, parse)
    take(store, note('deleted'), note('invalid'), note('expired', { body: 'soon', leaseMs: MINUTE_MS }))
    take(store, note('deleted', { deleted: true, seq: NEWER }), note('invalid', { body: 1, seq: NEWER }))
    expect(view.names()).toEqual(['expired'])
    store.clock.at += 10 * MINUTE_MS
    store.records.sweep()
    expect(view.names()).toEqual([])
    expect(parse.mock.calls.filter(([{ deleted }]) => deleted)).toEqual([])
  })

  it('logs and skips a record that makes the parser throw, whether stored or new', () => {
    using store = makeStore()
    take(store, note('a-bad'), note('b'))
    using view = new RecordView(store.records, NOTES, ({ name }) => {
      if (name.endsWith('bad')) throw new Error('a bug')
      return name
    })
    take(store, note('c-bad'), note('d'))
    expect(view.names().sort()).toEqual(['b', 'd'])
    expect(store.log.entries.filter(({ event }) => event === 'record.unreadable')).toHaveLength(2)
  })
})
