/** Whose records about a volume count, and how far. */
import { describe, expect, it, vi } from 'vitest'
import type { ClosedNetwork } from '../../../agent/networks/closed-network.ts'
import { openDatabase } from '../../../agent/state/database.ts'
import { VolumeCatalog } from '../../../agent/volumes/catalog.ts'
import { Inventory } from '../../../agent/volumes/inventory.ts'
import { bodyOf, type Entry, emptyEntry } from '../../../protocols/volume/volume.ts'

const SELF = '12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA'
const OTHER = '12D3KooWQYhTNQdmr3ArTeUHRYzFg94BKyTkoWBDWez9kSCVe2Xo'
const KEY = 'db.0123456789abcdef'
const [REAL, FORGED] = ['a'.repeat(16), 'f'.repeat(16)]
const EMPTY: Entry = { ...emptyEntry({ sizeBytes: 2 ** 30, copies: 1 }), store: 'image' }
const LIES: Entry = {
  ...EMPTY,
  writing: FORGED,
  writers: [{ id: FORGED, epoch: 9, node: OTHER, from: `${REAL}-1000000` }],
  holds: [`${FORGED}-1`, `${REAL}-999999999999999`, `${REAL}-1`].map((name) => ({ name, takenMs: 1, label: 'x' })),
  dropped: [{ writer: REAL, first: 2, last: 2 }],
  removed: true,
}

/** This node is the writer, and has heard LIES from a member with one grant. */
function catalogWith(grant: string, put = () => ({ seq: 1 })): VolumeCatalog {
  const onChange = () => () => undefined
  const network = {
    id: 'home',
    self: SELF,
    records: { own: () => [], list: () => [], put, onChange },
    membership: { allows: (_: unknown, verb: string) => verb === grant, onChange },
    members: { onChange },
    memberOf: () => ({}),
    renew: () => new DisposableStack(),
  }
  const catalog = new VolumeCatalog(network as unknown as ClosedNetwork, new Inventory(openDatabase(':memory:')))
  const writers = [{ id: REAL, epoch: 1, node: SELF, from: undefined }]
  catalog.put(KEY, { ...EMPTY, writing: REAL, writers, holds: [{ name: `${REAL}-2`, takenMs: 2 }] })
  catalog.hear(OTHER, KEY, { seq: 1, body: bodyOf(LIES) })
  return catalog
}

describe('a member', () => {
  it('with a grant for another volume is ignored', () => {
    expect(catalogWith('volume:use other').expect(KEY).entries).toHaveLength(1)
  })

  it('with volume:hold can neither displace the writer, nor use up its counts, nor delete anything', () => {
    const { writer, history, entries } = catalogWith('volume:hold db').expect(KEY)
    expect(writer?.peerId).toBe(SELF)
    expect(history.held(entries)).toEqual([
      { name: `${REAL}-2`, takenMs: 2 },
      { name: `${REAL}-1`, takenMs: 1 },
    ])
    expect(history.nextSnapshot(REAL)).toBe(`${REAL}-3`)
  })

  it('with volume:hold is believed during a takeover, and only then', () => {
    const catalog = catalogWith('volume:hold db')
    const head = () => catalog.expect(KEY).history.heads(catalog.expect(KEY).entries)[0]?.name
    const believing = catalog.believeHolders(KEY)
    expect(head()).toBe(`${FORGED}-1`)
    believing[Symbol.dispose]()
    expect(head()).toBe(`${REAL}-2`)
  })

  it('with volume:use can delete the volume', () => {
    expect(catalogWith('volume:use db').get(KEY)?.isRemoved).toBe(true)
  })
})

it('reports a change once, however often a full disk refuses the record', () => {
  const [put, listener] = [vi.fn(() => ({ seq: 1 })), vi.fn()]
  const catalog = catalogWith('', put)
  catalog.onChange(listener)
  put.mockImplementation(() => {
    throw new Error('full')
  })
  for (let times = 0; times < 3; times++) expect(() => catalog.put(KEY, EMPTY)).toThrow('full')
  put.mockReturnValue({ seq: 2 })
  catalog.put(KEY, EMPTY)
  expect([listener.mock.calls.length, catalog.news(KEY).news?.seq]).toEqual([1, 2])
})
