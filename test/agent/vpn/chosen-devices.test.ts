/** More devices than the tunnel has places for. The invented ones came first, and hold all of them. */
import { expect, it } from 'vitest'
import { type Candidate, chosenDevices, DEVICES_MAX } from '../../../agent/vpn/chosen-devices.ts'

const many = (count: number, like: Omit<Candidate, 'peerId'>): Candidate[] =>
  Array.from({ length: count }, (_, nth) => ({ ...like, peerId: `${Object.values(like)} ${nth}` }))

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
