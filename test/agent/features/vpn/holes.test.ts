/** Who gets an attempt to punch a hole when all are taken. Real holes are in the lab. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { expect, it, vi } from 'vitest'
import { Holes, type HolesDeps, newTags } from '../../../../agent/features/vpn/holes.ts'
import type { Peer } from '../../../../agent/features/vpn/peer.ts'

const memberOf = (id: string, start = vi.fn()) =>
  ({
    site: { network: { id } },
    device: { outside: { address: '45.10.0.1', port: 7480 } },
    punches: { start },
  }) as unknown as Peer

it('gives a network one attempt in each role while another holds all of them', async () => {
  // A socket on loopback cannot send to a public address, so no probe leaves the machine.
  await using ipv4 = createSocket('udp4')
  await once(ipv4.bind(0, '127.0.0.1'), 'listening')
  const stopping = new AbortController()
  const holes = new Holes({ port: { ipv4 }, signal: stopping.signal } as HolesDeps)
  const answer = (network: string) =>
    holes.answer(memberOf(network), newTags(), stopping.signal).then(
      ({ error }) => error,
      (reason: unknown) => reason,
    )
  const club = Array.from({ length: 5 }, () => answer('club'))
  const home = [answer('home'), answer('home')]
  const startPunch = vi.fn()
  holes.punch(memberOf('home', startPunch))
  stopping.abort('probing')
  expect(await Promise.all(club)).toEqual(['probing', 'probing', 'probing', 'probing', 'busy'])
  expect(await Promise.all(home)).toEqual(['probing', 'busy'])
  expect(startPunch).toHaveBeenCalledOnce()
})
