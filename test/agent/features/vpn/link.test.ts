/** How a link picks its path, on a simulated clock, and how relays are chosen. */
import * as fc from 'fast-check'
import { describe, expect, it } from 'vitest'
import { Link, type Path } from '../../../../agent/features/vpn/link.ts'
import { findRoute } from '../../../../agent/features/vpn/search.ts'
import { RELAYS_MAX } from '../../../../protocols/vpn/exchange.ts'
import { encodeProbe, newNonce } from '../../../../protocols/vpn/probe.ts'

const keyOf = (byte: number) => ({ id: new Uint8Array(8).fill(byte), secret: new Uint8Array(32).fill(byte) })
const placeOf = (port: number) => ({ address: '192.0.2.1', port })

/** Two links with a direct path on port 1 and a carried one on port 2. */
function pair() {
  const world = { nowMs: 0, cut: new Set<number>(), sent: 0, forward: new Map<number, number>() }
  const links: Link[] = [0, 1].map((side) => {
    const send = (bytes: Uint8Array, { place }: Path) => {
      world.sent++
      if (!world.cut.has(place.port)) links[1 - side]?.receive(bytes, place)
      const from = world.forward.get(place.port)
      if (from !== undefined) links[1 - side]?.receive(bytes, placeOf(from))
    }
    const keys = { sending: keyOf(side), receiving: keyOf(1 - side) }
    const link = new Link({ keys, send, onChange: () => undefined, now: () => world.nowMs })
    link.add(placeOf(1), { kind: 'direct', origin: 'record' })
    link.add(placeOf(2), { kind: 'carried', origin: 'circuit' })
    return link
  })
  const [near, far] = links as [Link, Link]
  const pass = (ms: number, { isBusy = false } = {}) => {
    for (const endMs = world.nowMs + ms; world.nowMs < endMs; world.nowMs += 250) {
      if (isBusy) near.sawTraffic()
      for (const link of links) link.tick()
    }
  }
  return { world, near, far, pass }
}

describe('a link', () => {
  it('sends nothing until there is traffic, wakes its peer, and sleeps again', () => {
    const { world, near, far, pass } = pair()
    pass(60_000)
    expect(world.sent).toBe(0)
    pass(500, { isBusy: true })
    expect([near.best?.kind, far.best?.kind]).toEqual(['direct', 'direct'])
    pass(300_000)
    const { sent } = world
    pass(60_000)
    expect([world.sent, near.best, far.awakeMs]).toEqual([sent, undefined, undefined])
  })

  it('leaves a dead path within 3.5 s, and returns to it within 3.5 s', () => {
    const { world, near, pass } = pair()
    pass(5_000, { isBusy: true })
    world.cut.add(1)
    pass(3_500, { isBusy: true })
    expect(near.best?.kind).toBe('carried')
    pass(60_000, { isBusy: true })
    world.cut.clear()
    pass(3_500, { isBusy: true })
    expect(near.best?.kind).toBe('direct')
  })

  it('keeps its path through a pause of the process', () => {
    const { world, near, pass } = pair()
    pass(5_000, { isBusy: true })
    world.cut.add(1)
    pass(500, { isBusy: true })
    world.nowMs += 30_000
    pass(250, { isBusy: true })
    expect(near.best?.kind).toBe('direct')
  })

  it('does not take an unknown circuit for a path without a relay', () => {
    const { near } = pair()
    near.receive(encodeProbe(keyOf(1), { type: 'call', nonce: newNonce({ isToRecord: false }) }), placeOf(61_000))
    expect(near.paths.length).toBe(2)
  })

  it('does not take a probe that a relay passes on from another place for a path without a relay', () => {
    const { world, near, far, pass } = pair()
    world.cut.add(1)
    world.forward.set(2, 3)
    pass(2_000, { isBusy: true })
    expect([near.best?.kind, near.paths.length, far.paths.length]).toEqual(['carried', 2, 2])
  })

  it('gets no path from someone who replays a ping to each end, and forwards what follows', () => {
    const { world, near, far, pass } = pair()
    world.cut.add(1)
    pass(500, { isBusy: true })
    near.receive(encodeProbe(keyOf(1), { type: 'ping', nonce: new Uint8Array(12) }), placeOf(3))
    far.receive(encodeProbe(keyOf(0), { type: 'ping', nonce: new Uint8Array(12) }), placeOf(3))
    pass(5_000, { isBusy: true })
    expect([near.best?.kind, far.best?.kind]).toEqual(['carried', 'carried'])
  })

  it('learns the place of a peer that only it can name, and loses it when neither record has it', () => {
    const { near, far, pass } = pair()
    const state = () =>
      [near, far].map((link) => link.paths.find(({ place }) => place.port === 3)?.aliveSinceMs !== undefined)
    near.offer({ addresses: [], outside: placeOf(3) })
    pass(1_000, { isBusy: true })
    near.offer({ addresses: [] })
    pass(30_000, { isBusy: true })
    expect(state()).toEqual([true, true])
    near.offer({ addresses: [], outside: { address: '192.0.2.9' } })
    pass(30_000, { isBusy: true })
    expect(state()).toEqual([false, false])
    near.offer({ addresses: [], outside: placeOf(3) })
    pass(90_000, { isBusy: true })
    expect(state()).toEqual([true, true])
  })

  it('keeps few circuits, also at places that it knows already', () => {
    const { near, far, pass } = pair()
    for (let port = 10; port < 30; port++) {
      for (const link of [near, far]) link.offer({ addresses: [], outside: placeOf(port) })
      pass(500, { isBusy: true })
      near.add(placeOf(port), { kind: 'carried', origin: 'circuit' })
    }
    expect(near.paths.filter(({ origin }) => origin === 'circuit').length).toBe(3)
  })

  it('keeps few of the places that a peer’s record has named', () => {
    const { near, far, pass } = pair()
    for (let port = 10; port < 30; port++) {
      for (const link of [near, far]) link.offer({ addresses: [], outside: placeOf(port) })
      pass(500, { isBusy: true })
    }
    expect(near.paths.length).toBe(5)
  })

  it('keeps few paths, and those that work, when a ping is replayed from a thousand places', () => {
    const { world, near, pass } = pair()
    pass(500, { isBusy: true })
    const ping = encodeProbe(keyOf(1), { type: 'ping', nonce: new Uint8Array(12) })
    for (let port = 10; port < 1_010; port++) {
      world.cut.add(port)
      near.receive(ping, placeOf(port))
    }
    expect([near.paths.length, near.best?.place.port]).toEqual([5, 1])
  })
})

describe('a route', () => {
  const search = (edges: readonly (readonly [number, number, number])[], penalties: Record<string, number> = {}) => {
    const all = edges.map(([from, to, rttMs]) => ({ from: String(from), peerId: String(to), rttMs }))
    const links = Map.groupBy(all, ({ from }) => from)
    const penaltyMs = (peerId: string) => (peerId === '8' ? undefined : (penalties[peerId] ?? 0))
    return findRoute({ source: '0', target: '9', links, neighbours: links.get('0') ?? [], penaltyMs })
  }

  it('is the fastest one, unless a relay on it has failed', () => {
    const edges = [
      [0, 1, 5],
      [1, 2, 5],
      [9, 2, 5],
      [0, 3, 90],
      [3, 9, 90],
      [0, 8, 1],
      [8, 9, 1],
    ] as const
    expect(search(edges)?.join('')).toBe('0129')
    expect(search(edges, { 2: 1_000 })?.join('')).toBe('039')
  })

  it('has no loop, at least one relay, and not too many, whatever members claim', async () => {
    await fc.assert(
      fc.property(fc.array(fc.tuple(fc.nat(9), fc.nat(9), fc.nat(100)), { maxLength: 40, size: 'max' }), (edges) => {
        const route = search(edges)
        if (route === undefined) return
        expect([route[0], route.at(-1), new Set(route).size, route.includes('8')]).toEqual([
          '0',
          '9',
          route.length,
          false,
        ])
        expect(route.length).toBeOneOf(Array.from({ length: RELAYS_MAX }, (_, at) => at + 3))
      }),
    )
  })
})
