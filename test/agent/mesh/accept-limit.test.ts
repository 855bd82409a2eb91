/** How many TCP connections an address range may open. */
import { expect, it, vi } from 'vitest'
import { ACCEPTS, acceptLimit } from '../../../agent/mesh/transports/accept-limit.ts'

it('refuses a site beyond its burst until it has waited, but no other and no range that a member has used', () => {
  using clock = vi.spyOn(performance, 'now').mockReturnValue(1_000)
  const mayAccept = acceptLimit((range) => range === '2001:db8:1:ff00')
  const flood = Array.from({ length: 2 * ACCEPTS.burst }, (_, nth) => mayAccept(`2001:db8:1:${nth % 9}00`))
  expect(flood.filter(Boolean)).toHaveLength(ACCEPTS.burst)
  expect(['192.0.2', '2001:db8:1:ff00', '2001:db8:1:100'].map(mayAccept)).toEqual([true, true, false])
  clock.mockReturnValue(1_000 + ACCEPTS.everyMs)
  expect(['2001:db8:1:100', '2001:db8:1:100'].map(mayAccept)).toEqual([true, false])
})
