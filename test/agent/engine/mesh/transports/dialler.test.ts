/** The order in which the dialler tries TCP and QUIC. */
import { once } from 'node:events'
import { peerIdFromString } from '@libp2p/peer-id'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { expect, it, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { AddressClaims } from '../../../../../agent/engine/mesh/peering/address-claims.ts'
import { Dialler } from '../../../../../agent/engine/mesh/transports/dialler.ts'
import { soon } from '../../../../support/waiting.ts'
import { quiet } from '../nodes.ts'

const remotePeer = peerIdFromString(ephemeralNodeKey().peerId)
const TCP = multiaddr(`/ip4/192.0.2.1/tcp/7477/p2p/${remotePeer.toString()}`)
const QUIC = multiaddr(`/ip4/192.0.2.1/udp/7477/quic-v1/p2p/${remotePeer.toString()}`)

it('prefers QUIC after two new TCP connections have stalled, and still falls back to TCP', async () => {
  const dial = vi.fn(async (_to: Multiaddr | Multiaddr[]) => ({ remotePeer }))
  const node = {
    dial,
    getDialQueue: () => [],
    components: { transportManager: { dial } },
    peerStore: { merge: async () => undefined },
  }
  const dialler = new Dialler({
    node: node as never,
    hasQuic: true,
    isDirect: () => false,
    addressClaims: new AddressClaims(),
    announced: () => [],
    log: quiet,
  })
  const stall = (ageMs: number) =>
    dialler.noteStalled({ remotePeer, remoteAddr: TCP, timeline: { open: Date.now() - ageMs } }, false)
  const tried = async () => {
    dial.mockClear()
    await dialler.dial([TCP, QUIC], soon())
    return dial.mock.calls.flat(2).filter((one) => one === TCP || one === QUIC)
  }
  stall(3_600_000)
  stall(5_000)
  expect((await tried())[0]).toBe(TCP)
  expect(dialler.stalledPeers()).toEqual([])
  stall(5_000)
  expect(dialler.stalledPeers()).toEqual([remotePeer.toString()])
  expect(await tried()).toEqual([QUIC])
  dial.mockRejectedValueOnce(new Error('UDP is blocked'))
  expect((await tried()).slice(0, 2)).toEqual([QUIC, TCP])
})

it("remembers a member's stalls, and lists them first, however many strangers stall", () => {
  const dialler = new Dialler({
    node: {} as never,
    hasQuic: true,
    isDirect: () => false,
    addressClaims: new AddressClaims(),
    announced: () => [],
    log: quiet,
  })
  const stall = (peerId: string, isMember: boolean) => {
    const connection = { remotePeer: peerId as never, remoteAddr: TCP, timeline: { open: Date.now() } }
    for (const _ of [1, 2]) dialler.noteStalled(connection, isMember)
  }
  stall('member', true)
  for (let nth = 0; nth < 1_024; nth++) stall(`stranger-${nth}`, false)
  expect(dialler.stalledPeers()[0]).toBe('member')
})

it('looks a peer up while the silent addresses that a stranger named are still being dialled', async () => {
  let isDirect = false
  const dial = (to: Multiaddr, { signal }: { signal: AbortSignal }) => {
    if (!to.equals(TCP)) return once(signal, 'abort').then(() => signal.throwIfAborted())
    isDirect = true
    return Promise.resolve({ remotePeer })
  }
  const findPeer = async function* () {
    yield { name: 'FINAL_PEER', peer: { multiaddrs: [TCP] } }
  }
  const peerStore = { has: async () => false, merge: async () => undefined }
  const node = { components: { transportManager: { dial } }, peerStore, services: { dht: { findPeer } } }
  const addressClaims = new AddressClaims()
  const silent = [1, 2, 3].map((port) => multiaddr(`/ip4/198.51.100.1/tcp/${port}`))
  addressClaims.note('stranger', remotePeer.toString(), silent)
  const rest = { hasQuic: false, isDirect: () => isDirect, announced: () => undefined, log: quiet }
  // The host's limit, which three silent addresses outlast.
  await new Dialler({ node: node as never, addressClaims, ...rest }).dialKnown(remotePeer, AbortSignal.timeout(10_000))
  expect(isDirect).toBe(true)
})
