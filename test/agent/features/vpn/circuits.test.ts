/** Which circuits a relay and the ends accept. Real circuits are in the lab. */
import { describe, expect, it } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { TunnelStream } from '../../../../agent/engine/tunnels/tunnel-stream.ts'
import { Circuits, type CircuitsDeps } from '../../../../agent/features/vpn/circuits.ts'
import { newTags } from '../../../../agent/features/vpn/holes.ts'
import { Link, type LinkInit } from '../../../../agent/features/vpn/link.ts'
import type { Peer } from '../../../../agent/features/vpn/peer.ts'
import type { Relayed } from '../../../../agent/features/vpn/settings.ts'
import type { Site } from '../../../../agent/features/vpn/site.ts'
import { CIRCUITS_MAX } from '../../../../agent/system/helpers/vpn/wanted.ts'

const [asker, relay, target] = Array.from({ length: 3 }, ephemeralNodeKey) as [NodeKey, NodeKey, NodeKey]
const siteOf = (id: string) =>
  ({ network: { id, allows: () => true }, deviceOf: () => ({ member: {} }) }) as unknown as Site

it('refuses a circuit when the relay is full, and keeps the others', async () => {
  const held = Array.from({ length: CIRCUITS_MAX }, (_, nth) => ({
    network: 'home',
    route: ['another', relay.peerId, `to${nth}`],
    sides: [],
    untilMs: Date.now() + 60_000,
  }))
  const deps = { self: relay.peerId, isRelay: true, peers: new Map(), siteOf, signal: AbortSignal.abort() }
  const circuits = new Circuits(deps as unknown as CircuitsDeps, held as unknown as Relayed[])
  const path = [asker, relay, target].map(({ publicKey }) => Uint8Array.from(publicKey))
  let reply = ''
  const write = (bytes: Uint8Array) => {
    reply += Buffer.from(bytes).toString()
    return true
  }
  const stream = { write, writeFrame: write } as unknown as TunnelStream
  await circuits.answer(siteOf('home'), asker.peerId, { op: 'carry', path, port: 1, tags: newTags() }, stream)
  expect(reply).toContain('busy')
  expect(circuits.relayed()).toHaveLength(CIRCUITS_MAX)
})

describe('the target of a circuit', () => {
  const [lower, higher] = [asker, target].sort((a, b) => (a.peerId < b.peerId ? -1 : 1)) as [NodeKey, NodeKey]

  function targetAt(self: NodeKey, source: NodeKey) {
    const state = { isGranted: true, device: { member: {}, relay: true } as object | undefined }
    const membership = { decide: () => ({ allowed: state.isGranted }) }
    const deviceOf = (peerId: string) => (peerId === relay.peerId ? state.device : { member: {} })
    const site = { network: { id: 'home', self: self.peerId, membership }, deviceOf } as unknown as Site
    const link = new Link({ onChange: () => undefined } as LinkInit)
    const peer = { peerId: source.peerId, link } as Peer
    const deps = {
      self: self.peerId,
      peers: new Map([[source.peerId, peer]]),
      port: {},
      siteOf: () => site,
      signal: AbortSignal.abort(),
    }
    const circuits = new Circuits(deps as unknown as CircuitsDeps, [])
    const route = [source, relay, self]
    const ask = async () => {
      let reply = ''
      const write = (bytes: Uint8Array) => (reply += Buffer.from(bytes).toString('latin1'))
      const path = route.map(({ publicKey }) => Uint8Array.from(publicKey))
      const stream = { write, writeFrame: write } as unknown as TunnelStream
      return await circuits
        .answer(site, relay.peerId, { op: 'carry', path, port: 1, tags: newTags() }, stream)
        .then(() => reply, String)
    }
    const keeps = () => {
      const circuit = { network: 'home', route: route.map(({ peerId }) => peerId) }
      link.add({ address: '192.0.2.1', port: 61_000 }, { kind: 'carried', origin: 'circuit', circuit })
      circuits.dropForbidden(peer)
      return link.paths.length > 0
    }
    return { state, ask, keeps }
  }

  it('refuses one that only it could have begun', async () => {
    expect(await targetAt(lower, higher).ask()).toContain('malformed')
  })

  it.each([{ isGranted: false }, { device: undefined }, { device: { member: {}, relay: false } }])(
    'refuses and drops one after %o',
    async (change) => {
      const { state, ask, keeps } = targetAt(higher, lower)
      // It gets no further than to look for its neighbour.
      expect([await ask(), keeps()]).toEqual([expect.stringContaining('no direct path'), true])
      Object.assign(state, change)
      expect([await ask(), keeps()]).toEqual([expect.stringContaining('denied'), false])
    },
  )
})
