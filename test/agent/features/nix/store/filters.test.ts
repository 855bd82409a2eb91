/** Whose store may have a path, by records that come, change and go, and by what nobody should have said. */
import { createHash } from 'node:crypto'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../../agent/engine/credentials/keys/peer-id.ts'
import { CpuBudget } from '../../../../../agent/engine/mesh/limits/cpu-budget.ts'
import { Filters } from '../../../../../agent/features/nix/store/filters.ts'
import {
  CHANGES_NAME,
  encodeChanges,
  encodePart,
  FILTER_KIND,
  filterKey,
  partName,
  partOfKey,
  prefixOfKey,
} from '../../../../../protocols/records/filter.ts'
import { makeStore, recordBy, START_MS, until } from '../../../engine/catalog/catalog.ts'

const DIGITS = '0123456789abcdfghijklmnpqrsvwxyz'
/** One in each 32nd of all that there may be. */
const hashParts = Array.from(DIGITS, (first) => {
  const bytes = createHash('sha256').update(first).digest()
  return first + Array.from(bytes.subarray(1), (byte) => DIGITS[byte & 31]).join('')
})
const [one = '', two = '', three = ''] = hashParts
let store: ReturnType<typeof makeStore>
let filters: Filters
let seq = START_MS
const present = new Set<string>()
const barred = new Set<string>()
const connected = new Set<string>()
const listeners = new Set<(peerId: string) => void>()
const options = () => ({
  records: store.records,
  peers: {
    onPeer(listener: (peerId: string) => void) {
      listeners.add(listener)
      return () => void listeners.delete(listener)
    },
  },
  nodes: { get: (peerId: string) => (present.has(peerId) ? ({} as never) : undefined) },
  mayPublish: (publisher: Uint8Array) => !barred.has(peerIdOf(publisher)),
})
beforeEach(() => {
  store = makeStore({ groupOf: (publisher) => (connected.has(peerIdOf(publisher)) ? 'range' : undefined) })
  connected.clear()
  present.clear()
  barred.clear()
  filters = new Filters(options())
})
afterEach(() => {
  filters[Symbol.dispose]()
  store[Symbol.dispose]()
})

function node(): { key: NodeKey; peerId: string } {
  const key = ephemeralNodeKey()
  present.add(key.peerId)
  return { key, peerId: key.peerId }
}
function connect(peerId: string): void {
  connected.add(peerId)
  for (const listener of listeners) listener(peerId)
}
function says(key: NodeKey, name: string, body: unknown): void {
  const what = body === undefined ? { deleted: true as const } : { body }
  store.records.accept(recordBy(key, { kind: FILTER_KIND, name, seq: ++seq, ...what }).bytes)
}
const part = (at: number, parts: number, some: readonly string[]) =>
  encodePart(
    at,
    parts,
    some.map(filterKey).filter((key) => partOfKey(key, parts) === at),
  )
const prefixes = (...some: string[]) => some.map((each) => prefixOfKey(filterKey(each)))
const holders = (hashPart: string, all = filters) => all.holders(hashPart).map(({ peerId }) => peerId)

it('knows who has a path by parts and changes, until they are taken back', () => {
  const [a, b] = [node(), node()]
  for (const at of [0, 1, 2, 3]) says(a.key, partName(at), part(at, 4, hashParts.slice(1)))
  says(b.key, partName(0), part(0, 1, [two]))
  says(b.key, CHANGES_NAME, encodeChanges('b-1:AA', prefixes(three), prefixes(two)))
  expect([one, two, three].map((each) => holders(each))).toEqual([[], [a.peerId], [a.peerId, b.peerId]])
  expect(filters.holders(three)[1]).toEqual({ peerId: b.peerId, signer: 'b-1:AA', network: filters.network })
  expect(filters.signers().map(({ signers }) => signers)).toEqual([['b-1:AA']])
  expect(filters.pathCountOf(a.peerId)).toBe(31)
  // As it is after a restart.
  using again = new Filters(options())
  expect([one, two, three].map((each) => holders(each, again).toSorted())).toEqual(
    [one, two, three].map((each) => holders(each).toSorted()),
  )
  for (const name of [partName(0), CHANGES_NAME]) says(b.key, name, undefined)
  expect(holders(three)).toEqual([a.peerId])
  expect(filters.pathCountOf(b.peerId)).toBeUndefined()
  for (const at of [0, 1, 2, 3]) says(a.key, partName(at), undefined)
  expect(filters.memoryBytes).toBe(0)
})

it('counts any part that is there while a publisher says them anew', () => {
  const { key, peerId } = node()
  says(key, partName(0), part(0, 1, [one]))
  says(key, partName(1), part(1, 2, hashParts))
  expect([holders(one), holders(hashParts.at(-1) ?? ''), holders(two)]).toEqual([[peerId], [peerId], []])
})

it('leaves out who is away, not welcome, or this node', () => {
  const [a, b] = [node(), node()]
  for (const { key } of [a, b]) says(key, partName(0), part(0, 1, [one]))
  store.records.put({ kind: FILTER_KIND, name: partName(0), body: part(0, 1, [one]), leaseMs: 60_000 })
  present.add(store.key.peerId)
  expect(holders(one)).toEqual([a.peerId, b.peerId])
  present.delete(a.peerId)
  barred.add(b.peerId)
  expect(holders(one)).toEqual([])
})

it('makes nothing of what it cannot read, and drops what that replaced', () => {
  const { key, peerId } = node()
  says(key, partName(0), part(0, 1, [one]))
  // Under another number than its own there could be any number of it.
  says(key, 'part-00', part(0, 1, [two]))
  says(key, partName(1), part(0, 1, [two]))
  says(key, 'something', { v: 1 })
  says(key, CHANGES_NAME, { v: 1, signer: 7 })
  expect([holders(one), holders(two)]).toEqual([[peerId], []])
  says(key, partName(0), { ...part(0, 1, [one]), paths: 2 })
  expect(holders(one)).toEqual([])
  expect(filters.memoryBytes).toBe(0)
})

it.each(['is connected', 'has been of use'])('makes room for a publisher that %s, whoever came first', (why) => {
  using small = new Filters({ ...options(), memoryBytesMax: 60_000 })
  const flood = () => {
    for (let nth = 0; nth < 20; nth++) says(node().key, partName(0), part(0, 1, [two]))
  }
  flood()
  const { key, peerId } = node()
  if (why === 'is connected') connect(peerId)
  else store.records.noteUse(peerId)
  says(key, partName(0), part(0, 1, [one]))
  flood()
  expect(holders(one, small)).toEqual([peerId])
  expect(holders(two, small)).toHaveLength(3)
  expect(small.memoryBytes).toBeLessThanOrEqual(60_000)
})

it('loads a filter again when its publisher connects, and forgets it with its records', async () => {
  using small = new Filters({ ...options(), memoryBytesMax: 20_000 })
  const [a, b] = [node(), node()]
  for (const at of [0, 1]) says(a.key, partName(at), part(at, 2, hashParts.slice(1)))
  says(a.key, CHANGES_NAME, encodeChanges('a-1:AA', prefixes(one), []))
  connect(b.peerId)
  says(b.key, partName(0), part(0, 1, hashParts))
  expect(holders(one, small)).toEqual([b.peerId])
  connected.delete(b.peerId)
  connect(a.peerId)
  await until(() => hashParts.every((each) => holders(each, small).join() === a.peerId))
  says(b.key, partName(0), undefined)
  expect(small.pathCountOf(b.peerId)).toBeUndefined()
})

it('unloads the largest filter when all publishers are connected', () => {
  using small = new Filters({ ...options(), memoryBytesMax: 35_000 })
  const [large, a, b] = [node(), node(), node()]
  for (const { peerId } of [large, a, b]) connect(peerId)
  for (const at of [0, 1, 2, 3]) says(large.key, partName(at), part(at, 4, hashParts))
  for (const { key } of [a, b]) says(key, partName(0), part(0, 1, [one]))
  expect(holders(one, small)).toEqual([a.peerId, b.peerId])
})

it('unloads connected strangers before the larger filter of a publisher that was of use', () => {
  using small = new Filters({ ...options(), memoryBytesMax: 35_000 })
  const [large, a, b] = [node(), node(), node()]
  store.records.noteUse(large.peerId)
  for (const { peerId } of [a, b]) connect(peerId)
  for (const at of [0, 1, 2, 3]) says(large.key, partName(at), part(at, 4, hashParts))
  for (const { key } of [a, b]) says(key, partName(0), part(0, 1, [one]))
  expect(holders(one, small)).toContain(large.peerId)
  expect(holders(one, small).length).toBeLessThan(3)
})

it('keeps changes within the limit too, and still knows their signers', () => {
  using small = new Filters({ ...options(), memoryBytesMax: 200 })
  const [a, b] = [node(), node()]
  store.records.noteUse(a.peerId)
  for (const { key } of [a, b]) says(key, CHANGES_NAME, encodeChanges('x-1:AA', prefixes(...hashParts), []))
  expect(small.memoryBytes).toBeLessThanOrEqual(200)
  expect(holders(one, small)).toEqual([a.peerId])
  expect(small.signers()).toHaveLength(2)
})

it('searches only the stores of connected peers once a crowd of strangers has used up its time', () => {
  const [early, late, gone] = [node(), node(), node()]
  for (const { peerId } of [early, gone]) connect(peerId)
  for (const { key } of [early, late, gone, ...Array.from({ length: 300 }, node)])
    says(key, partName(0), part(0, 1, [one]))
  connect(late.peerId)
  connected.delete(gone.peerId)
  expect(holders(one)).toHaveLength(128)
  using _spent = vi.spyOn(CpuBudget.prototype, 'waitMs', 'get').mockReturnValue(1)
  expect(holders(one)).toEqual([early.peerId, late.peerId])
})
