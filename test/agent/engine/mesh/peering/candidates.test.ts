/** Whom to dial next: back-off, order, politeness and bounds, with the clock and the dice in the test's hand. */
import { BlockList } from 'node:net'
import { multiaddr } from '@multiformats/multiaddr'
import * as fc from 'fast-check'
import { describe, expect, test, vi } from 'vitest'
import { Candidates, redialMs, spread } from '../../../../../agent/engine/mesh/peering/candidates.ts'

const at = [multiaddr('/ip4/192.0.2.1/tcp/7477')]
const nobody = () => false
const half = () => 0.5
const ids = (found: { peerId: string }[]) => found.map(({ peerId }) => peerId)

describe('Candidates', () => {
  test('do not keep the message that an address came in', () => {
    const message = new Uint8Array(65_536)
    message.set([4, 192, 0, 2, 1, 6, 1, 1])
    const candidates = new Candidates('a', half)
    candidates.hear('b', [multiaddr(message.subarray(0, 8))], 'dht', 0)
    const [kept] = candidates.due(0, nobody, nobody).flatMap(({ addresses }) => addresses)
    expect(String(kept)).toBe('/ip4/192.0.2.1/tcp/257')
    expect(kept?.getComponents().some(({ bytes }) => bytes?.buffer === message.buffer)).toBe(false)
  })

  test('of two peers that hear of each other, the smaller id dials at once and the larger later', () => {
    const smaller = new Candidates('a', half)
    const larger = new Candidates('b', half)
    smaller.hear('b', at, 'lan', 0)
    larger.hear('a', at, 'lan', 0)
    expect(ids(smaller.due(0, nobody, nobody))).toEqual(['b'])
    expect(ids(larger.due(0, nobody, nobody))).toEqual([])
    expect(ids(larger.due(2_000, nobody, nobody))).toEqual(['a'])
  })

  test.each(['dht', 'lan'] as const)('claims from the %s do not displace remembered addresses', (source) => {
    const candidates = new Candidates('a', half)
    const claimed = Array.from({ length: 32 }, (_, nth) => multiaddr(`/ip4/192.0.2.9/tcp/${nth + 1}`))
    candidates.hear('b', at, 'book', 0)
    candidates.hear('b', claimed, source, 0)
    expect(String(candidates.due(0, nobody, nobody)[0]?.addresses[0])).toBe(String(at[0]))
  })

  test.each(['lan', 'dht', 'network'] as const)(
    "addressClaims from the %s never counts as a member's own word",
    (source) => {
      const candidates = new Candidates('a', half)
      const claimed = Array.from({ length: 32 }, (_, nth) => multiaddr(`/ip4/192.0.2.9/tcp/${nth + 1}`))
      candidates.hear('b', at, 'network', 0)
      for (const peerId of ['b', 'c']) candidates.hear(peerId, claimed, source, 0, false)
      expect([candidates.announced('b'), candidates.announced('c')]).toEqual([at, undefined])
    },
  )

  test.each(['lan', 'network'] as const)('claims from the %s about absent members starve no other member', (source) => {
    const candidates = new Candidates('a', half, () => true)
    const absent = Array.from({ length: 8 }, (_, nth) => `off-${nth}`)
    for (const peerId of [...absent, 'vps']) candidates.hear(peerId, at, 'network', 0)
    for (let nth = 0; nth < 50; nth++) candidates.failed('vps', 0)
    const triedMs: number[] = []
    // Four dials at a time, which silent addresses stretch to ten seconds.
    for (let nowMs = 10_000; nowMs <= 600_000; nowMs += 10_000) {
      for (const peerId of absent)
        candidates.hear(peerId, [multiaddr(`/ip4/192.0.2.9/tcp/${nowMs / 10_000}`)], source, nowMs, false)
      const dialled = ids(candidates.due(nowMs, () => true, nobody)).slice(0, 4)
      for (const peerId of dialled) candidates.failed(peerId, nowMs + 9_999)
      if (dialled.includes('vps')) triedMs.push(nowMs)
    }
    const gapsMs = [...triedMs, 600_000].map((ms, nth) => ms - (triedMs[nth - 1] ?? 0))
    expect(Math.max(...gapsMs)).toBeLessThanOrEqual(70_000)
  })

  test('a member that the LAN announces is dialled at once, and once', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('b', at, 'network', 0)
    for (let nth = 0; nth < 9; nth++) candidates.failed('b', 0)
    candidates.hear('b', at, 'lan', 1)
    expect(ids(candidates.due(1, nobody, nobody))).toEqual(['b'])
    candidates.failed('b', 2)
    expect(candidates.due(60_000, nobody, nobody)).toEqual([])
  })

  test('a claim on the LAN does not turn a possible member into a stranger', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('b', at, 'network', 0, false)
    candidates.hear('b', at, 'lan', 0)
    expect(candidates.due(0, nobody, nobody)).toMatchObject([{ source: 'network' }])
  })

  test('made-up peers do not evict a member that is down', () => {
    const candidates = new Candidates('a', half, (peerId) => peerId === 'member')
    candidates.hear('member', at, 'network', 0)
    candidates.failed('member', 0)
    for (let nth = 0; nth < 1_001; nth++) candidates.hear(`fake-${nth}`, at, 'lan', 1)
    expect(ids(candidates.due(60_000, nobody, nobody))).toContain('member')
  })

  test('the LAN goes before remembered peers, and those before the DHT; who failed less goes first', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('dht', at, 'dht', 0)
    candidates.hear('book', at, 'book', 0)
    candidates.hear('lan', at, 'lan', 0)
    candidates.hear('lan2', at, 'lan', 0)
    candidates.failed('lan', 0)
    expect(ids(candidates.due(60_000, nobody, nobody))).toEqual(['lan2', 'lan', 'book', 'dht'])
    expect(ids(candidates.due(60_000, nobody, ({ peerId }) => peerId === 'lan2'))).toEqual(['lan', 'book', 'dht'])
  })

  test('failures are waited out, longer each time; being seen on the LAN ends the wait', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('b', at, 'dht', 0)
    for (let failures = 0; failures < 6; failures++) candidates.failed('b', 0)
    expect(candidates.due(10_000, nobody, nobody)).toEqual([])
    candidates.hear('b', at, 'dht', 10_000)
    expect(candidates.due(10_000, nobody, nobody)).toEqual([])
    candidates.hear('b', at, 'lan', 10_000)
    expect(ids(candidates.due(10_000, nobody, nobody))).toEqual(['b'])
  })

  test('a member that says a new address has moved, which ends the wait; one that says the old ones again has not', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('b', at, 'network', 0)
    for (let failures = 0; failures < 6; failures++) candidates.failed('b', 0)
    candidates.hear('b', at, 'network', 10_000)
    expect(candidates.due(10_000, nobody, nobody)).toEqual([])
    candidates.hear('b', [multiaddr('/ip4/192.0.2.2/tcp/7477'), ...at], 'network', 10_000)
    expect(ids(candidates.due(10_000, nobody, nobody))).toEqual(['b'])
  })

  test('a node with no peer tries everybody again within 15 s', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('b', at, 'book', 0)
    for (let failures = 0; failures < 12; failures++) candidates.failed('b', 0)
    expect(candidates.due(16_000, nobody, nobody)).toEqual([])
    expect(ids(candidates.due(16_000, () => true, nobody))).toEqual(['b'])
  })

  test('a connection that lasted is dialled again at once; one that did not counts as a failure', () => {
    const candidates = new Candidates('a', half)
    for (const peerId of ['lasted', 'short']) {
      candidates.hear(peerId, at, 'book', 0)
      candidates.failed(peerId, 0)
      candidates.failed(peerId, 0)
    }
    candidates.lost('lasted', 120_000, 200_000)
    candidates.lost('short', 5_000, 200_000)
    expect(ids(candidates.due(201_000, nobody, nobody))).toEqual(['lasted'])
    expect(ids(candidates.due(205_000, nobody, nobody))).toEqual(['lasted', 'short'])
  })

  test('made-up peers push out those that failed, and never make it grow', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('good', at, 'book', 0)
    for (let number = 0; number < 3_000; number++) {
      candidates.hear(`x${number}`, at, 'dht', number + 1)
      candidates.failed(`x${number}`, number + 1)
    }
    expect(candidates.size).toBe(1_000)
    expect(ids(candidates.due(10_000_000, nobody, nobody))).toContain('good')
  })

  test('made-up peers evict only those that the same source named', () => {
    const candidates = new Candidates('a', half, nobody, {
      sourceOf: (peerId) => (peerId === 'good' ? 'honest' : 'liar'),
      senderOf: () => '',
    })
    candidates.hear('good', at, 'dht', 0)
    candidates.failed('good', 0)
    for (let nth = 0; nth < 1_010; nth++) candidates.hear(`fake-${nth}`, at, 'dht', 1)
    expect(candidates.size).toBe(1_000)
    expect(ids(candidates.due(60_000, nobody, nobody))).toContain('good')
  })

  test('a round of dialling classifies no address, yet knows the ranges that were heard later', () => {
    const candidates = new Candidates('a', half)
    for (const peerId of ['b', 'c']) candidates.hear(peerId, [multiaddr('/ip4/10.0.0.1/tcp/1')], 'dht', 0)
    candidates.hear('b', at, 'dht', 0)
    using check = vi.spyOn(BlockList.prototype, 'check')
    expect(ids(spread(candidates.due(0, nobody, nobody), ['192.0.2']))).toEqual(['c', 'b'])
    expect(check).not.toHaveBeenCalled()
  })

  test('never holds itself, nor a peer without an address', () => {
    const candidates = new Candidates('a', half)
    candidates.hear('a', at, 'lan', 0)
    candidates.hear('b', [], 'lan', 0)
    expect(candidates.size).toBe(0)
  })

  test('the back-off doubles up to its limit, with jitter below it', async () => {
    await fc.assert(
      fc.property(
        fc.integer({ min: 1, max: 1_000 }),
        fc.double({ min: 0, max: 0.999, noNaN: true }),
        (failures, random) => {
          const ms = redialMs(failures, 300_000, () => random)
          const full = Math.min(300_000, 1_000 * 2 ** (failures - 1))
          expect(ms).toBeGreaterThanOrEqual(full / 2)
          expect(ms).toBeLessThanOrEqual(full)
        },
      ),
    )
  })
})
