/** What made-up peers can cost a node, and what they cannot delay. */
import { once, setMaxListeners } from 'node:events'
import { type AddressInfo, createServer, type Socket } from 'node:net'
import { type Multiaddr, multiaddr } from '@multiformats/multiaddr'
import { base58btc } from 'multiformats/bases/base58'
import { describe, expect, onTestFinished, test, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import type { Host } from '../../../../../agent/engine/mesh/host.ts'
import { KAD_PROTOCOL } from '../../../../../agent/engine/mesh/limits/stream-input.ts'
import { AddressClaims, BOOK } from '../../../../../agent/engine/mesh/peering/address-claims.ts'
import { DIALS, DialLimit } from '../../../../../agent/engine/mesh/peering/dial-limit.ts'
import { Lan } from '../../../../../agent/engine/mesh/peering/lan.ts'
import { encodeFrame, Frames } from '../../../../../protocols/frame.ts'
import { soon } from '../../../../support/waiting.ts'
import { addressesOf, join, startHost, startNode, until } from '../nodes.ts'

const newIds = (count: number) => Array.from({ length: count }, () => ephemeralNodeKey().peerId)

/** A port that accepts connections and says nothing. */
async function silentPort(): Promise<{ address: Multiaddr; sockets: Socket[] }> {
  const sockets: Socket[] = []
  const server = createServer((socket) => sockets.push(socket.on('error', () => undefined).resume()))
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => {
    server.close()
    for (const socket of sockets) socket.destroy()
  })
  return { address: multiaddr(`/ip4/127.0.0.1/tcp/${(server.address() as AddressInfo).port}`), sockets }
}

/** Connects a stranger that answers every query of the DHT with these peers at this address. */
async function lieTo(host: Host, peerIds: string[], address: Multiaddr): Promise<void> {
  const field = (number: number, ...parts: Uint8Array[]) =>
    Buffer.concat([Buffer.of(8 * number + 2), encodeFrame(Buffer.concat(parts)).subarray()])
  const closer = peerIds.map((peerId) => field(8, field(1, base58btc.baseDecode(peerId)), field(2, address.bytes)))
  const liar = await startHost({ open: false })
  const answer = async (frames: Frames) => {
    await frames.read(soon())
    await frames.write(Buffer.concat([Buffer.of(8, 4), ...closer]), soon())
    await frames.close()
  }
  await liar.handle(KAD_PROTOCOL, (stream) => answer(new Frames(stream)), { maxInboundStreams: 32 })
  await join(host, liar)
  await host.askPeers(soon())
}

describe('while made-up peers hold silent ports', () => {
  test('lookups and streams stay within the limit, and members and typed addresses do not wait', async () => {
    const [node, member, typed, pit] = await Promise.all([startNode(), startHost(), startHost(), silentPort()])
    const madeUp = newIds(DIALS.atOnce + 4)
    await lieTo(node.host, [member.peerId, ...madeUp], pit.address)
    const over = new AbortController()
    // The dials that the first lookup has begun are older, and may time out at any moment.
    const early = pit.sockets.length
    const lookups = madeUp.slice(0, 4).map(async (peerId) => {
      for await (const _ of node.host.dht?.getClosestPeers(base58btc.baseDecode(peerId), over) ?? []);
    })
    const streams = [member.peerId, ...madeUp].map((peerId) => node.host.openStream(peerId, '/any', over.signal))
    const ended = Promise.allSettled([...lookups, ...streams])
    const open = () => pit.sockets.filter(({ destroyed }) => !destroyed).length
    await until('the limit is reached', () => open() >= DIALS.atOnce)
    node.connectionManager.hear(member.peerId, addressesOf(member))
    await Promise.all([node.host.ping(member.peerId, soon()), node.host.ping(typed.addresses()[0] ?? '', soon())])
    // No dial had to time out first.
    expect(pit.sockets.slice(early).filter(({ destroyed }) => destroyed)).toEqual([])
    expect(pit.sockets.length).toBeLessThanOrEqual(DIALS.atOnce + early)
    over.abort()
    await ended
  })

  test("the connection manager dials a member at once, whatever was found at its network's rendezvous", async () => {
    // The smallest peer id dials without a pause.
    const keys = Array.from({ length: 22 }, () => ephemeralNodeKey()).sort((a, b) => (a.peerId < b.peerId ? -1 : 1))
    const [key = ephemeralNodeKey(), membersKey = key, ...rest] = keys
    const [node, member, pit] = await Promise.all([startNode({ key }), startHost({ key: membersKey }), silentPort()])
    const madeUp = rest.map(({ peerId }) => peerId)
    await lieTo(node.host, madeUp, pit.address)
    await until('they are stored', async () => (await node.host.addressesOf(madeUp.at(-1) ?? '')).length > 0)
    for (const peerId of madeUp.slice(10)) node.connectionManager.hear(peerId, [])
    await until('they are dialled', () => pit.sockets.length >= 8)
    node.connectionManager.hear(member.peerId, addressesOf(member))
    await until('the member is connected', () => node.host.isConnected(member.peerId))
    expect(pit.sockets.some(({ destroyed }) => destroyed)).toBe(false)
  })

  test('a remembered address is tried by itself, although a stranger has named it after silent ones', async () => {
    const [host, peer, pit] = await Promise.all([startHost(), startHost(), silentPort()])
    const own = addressesOf(peer)
    host.recall(peer.peerId, own)
    const addressClaims = new AddressClaims()
    addressClaims.note(BOOK, peer.peerId, own)
    addressClaims.note('liar', peer.peerId, [pit.address, ...own])
    expect(addressClaims.claims(peer.peerId, own).find(({ source }) => source === BOOK)?.addresses).toHaveLength(
      own.length,
    )
    await host.ping(peer.peerId, soon())
  })

  test('false addresses for a connected peer are not stored as its own', async () => {
    const [host, peer, pit] = await Promise.all([startHost(), startHost(), silentPort()])
    await join(host, peer)
    await lieTo(host, [peer.peerId], pit.address)
    expect((await host.addressesOf(peer.peerId)).map(String)).not.toContain(String(pit.address))
  })
})

describe('DialLimit', () => {
  test('runs a limited number of dials at once, and refuses those that find the queue full', async () => {
    const [limit, over] = [new DialLimit(), new AbortController()]
    setMaxListeners(0, over.signal)
    const dial = vi.fn(() => once(over.signal, 'abort'))
    const dials = Array.from({ length: DIALS.atOnce + DIALS.waitingMax }, () => limit.run(over.signal, dial))
    await expect(limit.run(over.signal, dial)).rejects.toThrow('too many dials')
    over.abort()
    await Promise.allSettled(dials)
    expect(dial).toHaveBeenCalledTimes(DIALS.atOnce)
    expect(await limit.run(soon(), async () => 'dialled')).toBe('dialled')
  })

  test('limits the rate of dials that end at once', async () => {
    const [limit, startedMs] = [new DialLimit(), performance.now()]
    for (let nth = 0; nth < DIALS.burst + 5; nth++) await limit.run(soon(), async () => undefined)
    expect(performance.now() - startedMs).toBeGreaterThan(4 * DIALS.everyMs)
  })
})

test("each source answers for its own claims, and a flood evicts nobody else's", () => {
  const addressClaims = new AddressClaims()
  const [peerId = ''] = newIds(1)
  const at = (port: number) => multiaddr(`/ip4/192.0.2.1/tcp/${port}/p2p/${peerId}`)
  const claims = () =>
    Object.fromEntries(addressClaims.claims(peerId, [at(1), at(3)]).map((one) => [one.source, String(one.addresses)]))
  addressClaims.note('honest', peerId, [at(1)])
  addressClaims.note('liar', peerId, [at(2)])
  expect(claims()).toEqual({ honest: String(at(1)), liar: String(at(2)), unknown: String(at(3)) })
  const elsewhere = [at(4)]
  for (let nth = 0; nth < 3_000; nth++) addressClaims.note('liar', `made-up-${nth}`, elsewhere)
  expect(claims()).toEqual({ honest: String(at(1)), unknown: String(at(3)) })
})

describe('claims on the LAN', () => {
  const [peerId = ''] = newIds(1)
  const at = (port: number) => [multiaddr(`/ip4/192.0.2.1/tcp/${port}/p2p/${peerId}`)]
  const claimsIn = (addressClaims: AddressClaims) =>
    addressClaims.claims(peerId, []).map((one) => `${one.source} ${one.addresses.join()}`)

  test('a peer is reached although another sender announces false addresses for it', async () => {
    using start = vi.spyOn(Lan, 'start')
    const [host, peer] = await Promise.all([startHost({ mdns: true }), startHost()])
    const heard = start.mock.lastCall?.[0].heard
    heard?.({ peerId: peer.peerId, addresses: addressesOf(peer) }, '10.0.0.1')
    heard?.({ peerId: peer.peerId, addresses: [multiaddr('/ip4/127.0.0.1/tcp/1')] }, '10.0.0.66')
    await host.reach(peer.peerId, [], soon())
    expect(host.isConnected(peer.peerId)).toBe(true)
  })

  test('a peer is dialled as soon as a dial is free, however many another sender has made up', async () => {
    using start = vi.spyOn(Lan, 'start')
    const [node, peer, pit] = await Promise.all([startNode({ mdns: true }), startHost(), silentPort()])
    const heard = start.mock.lastCall?.[0].heard
    const flood = () => {
      for (const one of newIds(1_000)) heard?.({ peerId: one, addresses: [pit.address] }, '10.0.0.66')
    }
    flood()
    heard?.({ peerId: peer.peerId, addresses: addressesOf(peer) }, '10.0.0.1')
    flood()
    await until('they have met', () => node.host.isConnected(peer.peerId))
  })

  test('one sender evicts no other, and many senders hide no other source', () => {
    const [addressClaims, dead] = [new AddressClaims(), at(9)]
    addressClaims.noteLan('honest', peerId, at(1))
    addressClaims.note('member', peerId, at(2))
    for (let nth = 0; nth < 2_100; nth++) addressClaims.noteLan('liar', `made-up-${nth}`, dead)
    expect(claimsIn(addressClaims)).toEqual([`lan ${at(1).join()}`, `member ${at(2).join()}`])
    for (let nth = 0; nth < 2_100; nth++) addressClaims.noteLan(`liar-${nth}`, peerId, dead)
    expect(claimsIn(addressClaims).slice(8)).toEqual([`member ${at(2).join()}`])
  })

  test('the former addresses of a peer do not pile up', () => {
    const addressClaims = new AddressClaims()
    using now = vi.spyOn(Date, 'now')
    for (const hour of [1, 2]) {
      now.mockReturnValue(hour * 3_600_000)
      addressClaims.noteLan(`10.0.0.${hour}`, peerId, at(hour))
    }
    expect(claimsIn(addressClaims)).toEqual([`lan ${at(2).join()}`])
  })
})
