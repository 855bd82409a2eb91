/** When WireGuard's roaming is suspended, on a simulated clock. The lab has the attack itself. */
import { expect, it } from 'vitest'
import type { Path } from '../../../../agent/features/vpn/link.ts'
import { Roaming } from '../../../../agent/features/vpn/roaming.ts'

const [known, stray, guest] = [1, 2, 3].map((port) => ({ address: '192.0.2.1', port })) as [
  Path['place'],
  Path['place'],
  Path['place'],
]

function watch() {
  const clock = { nowMs: 0 }
  const peer = { link: { paths: [{ kind: 'direct', place: known } as Path], endpoint: stray, isInDoubt: false } }
  const roaming = new Roaming<typeof peer>(() => clock.nowMs)
  const look = (times: number, everyMs: number) => {
    for (let nth = 0; nth < times; nth++) {
      clock.nowMs += everyMs
      roaming.check(peer)
    }
    return roaming.sources([peer], [guest, { ...guest, port: 0 }, { address: '64:ff9b::1.2.3.4', port: 1 }])
  }
  return { link: peer.link, look }
}

it('allows only paths and guests for four minutes after an endpoint has kept straying', () => {
  const { link, look } = watch()
  expect([look(2, 1_000), look(1, 1_000)]).toEqual([undefined, [known, guest]])
  link.endpoint = known
  expect([look(230, 1_000), look(20, 1_000)]).toEqual([[known, guest], undefined])
})

it('lets a peer roam now and then, and whenever its agent does not answer', () => {
  const { link, look } = watch()
  expect(look(10, 20_000)).toBeUndefined()
  link.isInDoubt = true
  expect(look(10, 1_000)).toBeUndefined()
})

it('leaves each peer a place, however many the others have', () => {
  const peerAt = (address: string, count: number) => {
    const paths = Array.from(
      { length: count },
      (_, nth) => ({ kind: 'direct', place: { address, port: nth + 1 } }) as Path,
    )
    return { link: { paths, endpoint: { address, port: 9_999 }, isInDoubt: false } }
  }
  const crowd = Array.from({ length: 1_000 }, (_, nth) => peerAt(`10.0.${nth >> 8}.${nth & 255}`, 15))
  const honest = peerAt(known.address, 1)
  const roaming = new Roaming<typeof honest>()
  for (let nth = 0; nth < 3; nth++) roaming.check(honest)
  expect(roaming.sources([...crowd, honest], [])).toContainEqual(known)
})
