/** Leases on open snapshots. */
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { openDatabase } from '../../../../../agent/engine/state/database.ts'
import { Leases } from '../../../../../agent/features/volumes/open/leases.ts'
import { LEASE_MS } from '../../../../../protocols/volume-files/files.ts'

const holds = new Set<{ snapshot: string }>()
const held = () => [...holds].map(({ snapshot }) => snapshot)

function hold(_volume: string, snapshot: string): Disposable {
  const one = { snapshot }
  holds.add(one)
  return { [Symbol.dispose]: () => void holds.delete(one) }
}

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

it('last while they are renewed, and across a restart', () => {
  using db = openDatabase(':memory:')
  {
    using leases = new Leases(db, hold)
    for (const snapshot of ['open', 'closed']) leases.renew({ peer: 'pi', volume: 'db', snapshot })
    vi.advanceTimersByTime(LEASE_MS - 1)
    leases.renew({ peer: 'pi', volume: 'db', snapshot: 'open' })
    vi.advanceTimersByTime(1)
    expect(held()).toEqual(['open'])
  }
  using _restarted = new Leases(db, hold)
  expect(held()).toEqual(['open'])
  vi.advanceTimersByTime(LEASE_MS)
  expect(held()).toEqual([])
})

it('are bounded for each member, at no cost to the others', () => {
  using db = openDatabase(':memory:')
  using leases = new Leases(db, hold)
  leases.renew({ peer: 'pi', volume: 'db', snapshot: 'other' })
  for (let nth = 0; nth < 100; nth++) leases.renew({ peer: 'box', volume: 'db', snapshot: `${nth}` })
  expect(held()).toEqual(['other', ...Array.from({ length: 16 }, (_, nth) => `${84 + nth}`)])
})

it('are bounded for all members together, at the cost of those with the most', () => {
  using db = openDatabase(':memory:')
  using leases = new Leases(db, hold)
  leases.renew({ peer: 'pi', volume: 'db', snapshot: 'other' })
  for (let nth = 0; nth < 100; nth++) leases.renew({ peer: `box${nth % 10}`, volume: 'db', snapshot: `${nth}` })
  expect([held().length, held()[0], held().at(-1)]).toEqual([32, 'other', '99'])
  expect(db.prepare('SELECT * FROM volume_leases').all()).toHaveLength(32)
})
