/** More devices than the tunnel has places for. The invented ones came first, and hold all of them. */
import { hash } from 'node:crypto'
import { expect, it } from 'vitest'
import { type Candidate, chosenDevices, DEVICES_MAX } from '../../../../agent/features/vpn/chosen-devices.ts'
import { contestedAddresses, type Joined } from '../../../../agent/features/vpn/plan.ts'
import { ipv4Of } from '../../../../protocols/vpn/addresses.ts'

const many = (count: number, use: Candidate['use']): Candidate[] =>
  Array.from({ length: count }, (_, nth) => ({ peerId: `${use} ${nth}`, use }))

it('gives places to the exit and to connected devices, and none to an idle newcomer', () => {
  const late = [...many(1, 'none'), ...many(1, 'connected'), ...many(1, 'exit')]
  const chosen = chosenDevices([...many(5_000, 'placed'), ...late])
  expect(chosen.size).toBe(DEVICES_MAX)
  expect(late.map(({ peerId }) => chosen.has(peerId))).toEqual([false, true, true])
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
