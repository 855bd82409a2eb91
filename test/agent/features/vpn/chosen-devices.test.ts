/** More devices than the tunnel has places for. The invented ones came first, and hold all of them. */
import { hash } from 'node:crypto'
import { expect, it } from 'vitest'
import { type Candidate, chosenDevices, DEVICES_MAX } from '../../../../agent/features/vpn/chosen-devices.ts'
import { contestedAddresses, type Joined } from '../../../../agent/features/vpn/plan.ts'
import { ipv4Of } from '../../../../protocols/vpn/addresses.ts'

const many = (count: number, like: Omit<Candidate, 'peerId'>): Candidate[] =>
  Array.from({ length: count }, (_, nth) => ({ ...like, peerId: `${Object.values(like).join()} ${nth}` }))

it.each<[string, Omit<Candidate, 'peerId'>, number, number]>([
  ['the root key', { network: 'club', delegate: undefined, use: 'none' }, 900, 900],
  ['another delegate', { network: 'club', delegate: 'honest', use: 'none' }, 900, DEVICES_MAX / 2],
  ['another network', { network: 'home', delegate: 'honest', use: 'none' }, 900, DEVICES_MAX / 2],
  ['the same delegate that are connected', { network: 'club', delegate: 'thief', use: 'connected' }, 5, 5],
  ['the same delegate that are idle', { network: 'club', delegate: 'thief', use: 'none' }, 5, 0],
])('shares the places with members of %s', (_whose, like, count, placed) => {
  const honest = many(count, like)
  const chosen = chosenDevices([...many(5_000, { network: 'club', delegate: 'thief', use: 'placed' }), ...honest])
  expect(chosen.size).toBe(DEVICES_MAX)
  expect(honest.filter(({ peerId }) => chosen.has(peerId))).toHaveLength(placed)
})

it('always keeps the exit', () => {
  const exit: Candidate = { peerId: 'exit', network: 'club', delegate: 'honest', use: 'exit' }
  expect(chosenDevices([...many(5_000, { network: 'club', delegate: undefined, use: 'connected' }), exit])).toContain(
    'exit',
  )
})

it('does not hand an IPv4 address to the twin of a device that has lost its place', () => {
  const seen = new Map<string, Uint8Array>()
  const keyOf = (nth: number) => hash('sha256', String(nth), 'buffer')
  let nth = 1
  for (; !seen.has(ipv4Of(keyOf(nth))); nth++) seen.set(ipv4Of(keyOf(nth)), keyOf(nth))
  const address = ipv4Of(keyOf(nth))
  const twins = [keyOf(nth), seen.get(address)].map((key) => ({ member: { key } }))
  const site = { network: { membership: { self: { key: keyOf(0) } } }, devices: () => twins }
  const joined = { site, devices: twins.slice(1), choice: { guests: [] } } as unknown as Joined
  expect([...contestedAddresses([joined])]).toEqual([address])
})
