/** Which new publishers the open network's store takes after a flood. */
import { randomBytes } from 'node:crypto'
import { expect, it } from 'vitest'
import { Bounds, PUBLISHERS_MAX } from '../../../agent/catalog/bounds.ts'
import type { RecordTables } from '../../../agent/catalog/record-tables.ts'

it('takes evicted publishers again once expiry has freed a fifth of its room', () => {
  const keys = Array.from({ length: PUBLISHERS_MAX + 1 }, () => randomBytes(32))
  const tables = {
    publisherCount: keys.length,
    publishers: () => keys,
    holds: () => false,
    totalCost: () => 0,
    total: () => ({ count: 0, bytes: 0, cost: 0 }),
  }
  const standings = { isMember: () => false, wasOfUse: () => false, rangeOf: () => undefined, connected: () => [] }
  const bounds = new Bounds(tables as unknown as RecordTables, randomBytes(32), { isClosed: false, standings })
  const evicted = bounds.stored(randomBytes(32))
  for (const key of evicted) bounds.removed(key)
  tables.publisherCount -= evicted.length
  expect(evicted.some((key) => bounds.takes(key))).toBe(false)
  tables.publisherCount = 0.8 * PUBLISHERS_MAX
  expect(evicted.every((key) => bounds.takes(key))).toBe(true)
})
