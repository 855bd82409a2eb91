/** Which new publishers the open network's store takes after a flood. */
import { randomBytes } from 'node:crypto'
import { expect, it } from 'vitest'
import { ACTIVE_MAX, Bounds, PUBLISHERS_MAX } from '../../../../agent/engine/catalog/bounds.ts'
import type { RecordTables } from '../../../../agent/engine/catalog/record-tables.ts'
import { hexOf } from '../../../../protocols/hex.ts'

const standings = { isMember: () => false, wasOfUse: () => false, rangeOf: () => undefined, connected: () => [] }

it('takes evicted publishers again once expiry has freed a fifth of its room', () => {
  const keys = Array.from({ length: PUBLISHERS_MAX + 1 }, () => randomBytes(32))
  const tables = {
    publisherCount: keys.length,
    publishers: () => keys,
    holds: () => false,
    totalCost: () => 0,
    total: () => ({ count: 0, bytes: 0, cost: 0 }),
  }
  const bounds = new Bounds(tables as unknown as RecordTables, randomBytes(32), { isClosed: false, standings })
  const evicted = bounds.stored({ kind: 'note', name: 'a', seq: 1, publisher: randomBytes(32), issued: 0 }, 0)
  for (const key of evicted) bounds.removed(key)
  tables.publisherCount -= evicted.length
  expect(evicted.some((key) => bounds.takes(key))).toBe(false)
  tables.publisherCount = 0.8 * PUBLISHERS_MAX
  expect(evicted.every((key) => bounds.takes(key))).toBe(true)
})

it('keeps every newcomer after a flood of 40,000, also through later evictions', () => {
  const held = new Map<string, Uint8Array>()
  const tables = {
    get publisherCount() {
      return held.size
    },
    publishers: () => [...held.values()],
    holds: (key: Uint8Array) => held.has(hexOf(key)),
    totalCost: () => 0,
    total: () => ({ count: 0, bytes: 0, cost: 0 }),
  }
  const bounds = new Bounds(tables as unknown as RecordTables, randomBytes(32), { isClosed: false, standings })
  const arrive = () => {
    const publisher = randomBytes(32)
    if (!bounds.takes(publisher, true)) return publisher
    held.set(hexOf(publisher), publisher)
    for (const key of bounds.stored({ kind: 'note', name: 'a', seq: 1, publisher, issued: 0 }, 0)) {
      held.delete(hexOf(key))
      bounds.removed(key)
    }
    return publisher
  }
  Array.from({ length: 40_000 }, arrive)
  expect(Array.from({ length: ACTIVE_MAX }, arrive).filter((key) => !tables.holds(key))).toEqual([])
  expect(held.size).toBeLessThanOrEqual(PUBLISHERS_MAX)
})
