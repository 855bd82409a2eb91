/** Strangers with keys of their choice neither fill the DHT's routing table nor take over its lookups. */
import type { Connection } from '@libp2p/interface'
import type { QueryEvent } from '@libp2p/kad-dht'
import { peerIdFromString } from '@libp2p/peer-id'
import { multiaddr } from '@multiformats/multiaddr'
import { base58btc } from 'multiformats/bases/base58'
import { CID } from 'multiformats/cid'
import { identity } from 'multiformats/hashes/identity'
import { describe, expect, test } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import type { Host } from '../../../../../agent/engine/mesh/host.ts'
import { KAD_PROTOCOL } from '../../../../../agent/engine/mesh/limits/stream-input.ts'
import type { Bucket } from '../../../../../agent/engine/mesh/patches/kad-dht-routing.ts'
import { DhtTable, ENTRIES_MAX, positionOf } from '../../../../../agent/engine/mesh/peering/dht-table.ts'
import { encodeFrame, Frames } from '../../../../../protocols/frame.ts'
import { openGate } from '../../../../support/open-gate.ts'
import { soon } from '../../../../support/waiting.ts'
import { join, startHost, startNode, until } from '../nodes.ts'

/** One more than a lookup starts from. */
const STRANGERS = 21
/** Whoever dials comes from 127.0.0.1, so a peer that is dialled here is in another range. */
const ELSEWHERE = ['/ip4/127.0.9.1/tcp/0']
const CLOSED_PORT = '/ip4/127.0.0.1/tcp/1'

const bytesOf = (peerId: string) => base58btc.baseDecode(peerId)

/** A key in the same half of the key space as the target, or in the other. */
function keyFor(target: Uint8Array, half: 'near' | 'far'): NodeKey {
  for (;;) {
    const key = ephemeralNodeKey()
    if ((positionOf(bytesOf(key.peerId)) ^ positionOf(target)) >= 0 === (half === 'near')) return key
  }
}

function field(number: number, ...parts: Uint8Array[]): Uint8Array {
  return Buffer.concat([Buffer.of(8 * number + 2), encodeFrame(Buffer.concat(parts)).subarray()])
}

/** A response that names peers at a closed port: as closer peers (field 8), or as providers (9). */
function naming(number: number, peerIds: string[]): Uint8Array {
  const peers = peerIds.map((id) => field(number, field(1, bytesOf(id)), field(2, multiaddr(CLOSED_PORT).bytes)))
  return Buffer.concat([Buffer.of(8, 4), ...peers])
}

/** The size of the library's table, as in the metrics. */
function tableSize({ dht }: Host): number {
  return (dht as unknown as { routingTable: { size: number } }).routingTable.size
}

/** Connects strangers that are close to the target. They give this response to every request, or none. */
async function surround(victim: Host, target: Uint8Array, response?: Uint8Array): Promise<Host[]> {
  const size = tableSize(victim) + STRANGERS
  const strangers: Host[] = []
  const answer = async (frames: Frames) => {
    await frames.read(soon())
    if (response === undefined) return
    await frames.write(response, soon())
    await frames.close()
  }
  while (strangers.length < STRANGERS) {
    const stranger = await startHost({ key: keyFor(target, 'near'), open: false })
    await stranger.handle(KAD_PROTOCOL, (stream) => answer(new Frames(stream)), { maxInboundStreams: 32 })
    await join(stranger, victim)
    strangers.push(stranger)
  }
  await until('they are in the table', () => tableSize(victim) === size)
  return strangers
}

/** A node, and a peer that only its bootstrap knows. */
async function startBehindBootstrap(): Promise<{ victim: Host; sought: Host }> {
  const sought = await startHost()
  const hub = await startHost({ key: keyFor(bytesOf(sought.peerId), 'far') })
  const victim = await startHost()
  victim.useBootstraps((peerId) => peerId === hub.peerId)
  await Promise.all([join(victim, hub), join(sought, hub)])
  await until('the tables are filled', () => tableSize(victim) === 1 && tableSize(hub) === 2)
  return { victim, sought }
}

function eventsOf(lookup: AsyncIterable<QueryEvent> | undefined): Promise<QueryEvent[]> {
  return Array.fromAsync(lookup ?? [])
}

describe('among strangers that are closer to the key', () => {
  test('a peer is found after they have left, and they leave the table', async () => {
    const { victim, sought } = await startBehindBootstrap()
    for (const stranger of await surround(victim, bytesOf(sought.peerId))) await stranger[Symbol.asyncDispose]()
    await until('they are gone', () => victim.connected().length === 1)
    await victim.ping(sought.peerId, soon())
    await until('only the living are left', async () => {
      await eventsOf(victim.dht?.getClosestPeers(bytesOf(sought.peerId), { signal: soon() }))
      return tableSize(victim) === 2
    })
  })

  test('the buckets that they have split go with them, and others can split them again', async () => {
    const victim = await startHost()
    const target = bytesOf(victim.peerId)
    const { kb } = (victim.dht as unknown as { routingTable: { kb: { root: Bucket } } }).routingTable
    for (let round = 0; round < 2; round++) {
      const strangers = await surround(victim, target)
      expect(kb.root.peers).toBeUndefined()
      for (const stranger of strangers) await stranger[Symbol.asyncDispose]()
      await until('they have left the table', async () => {
        await eventsOf(victim.dht?.getClosestPeers(target, { signal: soon() }))
        return tableSize(victim) === 0
      })
      await expect.poll(() => kb.root).toEqual({ prefix: '', depth: 0, peers: [] })
    }
  })

  test('a peer is found while they say nothing', async () => {
    const { victim, sought } = await startBehindBootstrap()
    await surround(victim, bytesOf(sought.peerId))
    await victim.ping(sought.peerId, soon())
  })

  test('a peer is found although the first response has a false address', async () => {
    const [victim, sought] = await Promise.all([startHost(), startHost()])
    const honest = await startHost({ open: false, listen: ELSEWHERE })
    const [liar] = await surround(victim, bytesOf(sought.peerId), naming(8, [sought.peerId]))
    const address = multiaddr(sought.addresses()[0]).bytes
    const truth = Buffer.concat([Buffer.of(8, 4), field(8, field(1, bytesOf(sought.peerId)), field(2, address))])
    victim.useBootstraps((peerId) => peerId === liar?.peerId)
    const answer = async (frames: Frames) => {
      await frames.read(soon())
      await frames.write(truth, soon())
    }
    await honest.handle(KAD_PROTOCOL, (stream) => answer(new Frames(stream)), { maxInboundStreams: 32 })
    await join(victim, honest)
    await until('it is in the table', () => tableSize(victim) > STRANGERS)
    await victim.ping(sought.peerId, soon())
  })

  test.each(['bootstrap', 'member'])('a %s stores announcements and is asked for providers', async (kind) => {
    const cid = CID.parse('bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku')
    const [key, hubsKey] = [ephemeralNodeKey(), keyFor(cid.multihash.bytes, 'far')]
    const hub = await startHost({ key: hubsKey })
    const providersAt = async ({ dht }: Host) =>
      (await eventsOf(dht?.findProviders(cid, { signal: soon() }))).flatMap((event) =>
        event.name === 'PROVIDER' ? event.providers.map(({ id }) => id.toString()) : [],
      )
    const provider = await startHost()
    await join(provider, hub)
    await until('they know each other', () => tableSize(provider) === 1 && tableSize(hub) === 1)
    await eventsOf(provider.dht?.provide(cid, { signal: soon() }))
    await until('the hub has the record', async () => (await providersAt(hub)).includes(provider.peerId))
    await provider[Symbol.asyncDispose]()
    const gate = Object.assign(openGate(key), { isMember: (id: string) => kind === 'member' && id === hub.peerId })
    const { host: victim } = await startNode({ key, gate, bootstrap: kind === 'bootstrap' ? hub.addresses() : [] })
    if (kind === 'member') await join(hub, victim)
    await until('it is in the table', () => tableSize(victim) === 1)
    await surround(victim, cid.multihash.bytes, naming(9, []))
    const announced = await eventsOf(victim.dht?.provide(cid, { signal: soon() }))
    const holders = announced.flatMap((event) => (event.name === 'FINAL_PEER' ? [event.peer.id.toString()] : []))
    expect(holders).toContain(hub.peerId)
    // One address may fill the places that no other needs.
    expect(holders.length).toBeGreaterThanOrEqual(20)
    expect(await providersAt(victim)).toContain(provider.peerId)
  })

  test('a response names a peer from another range', async () => {
    const target = Buffer.of(1)
    const [hub, asker] = await Promise.all([startHost(), startHost({ open: false })])
    const honest = await startHost({ key: keyFor(target, 'far'), listen: ELSEWHERE })
    await join(hub, honest)
    await until('it is in the table', () => tableSize(hub) === 1)
    await surround(hub, target)
    await join(asker, hub)
    const frames = new Frames(await asker.openStream(hub.peerId, KAD_PROTOCOL, soon()))
    await frames.write(Buffer.concat([Buffer.of(8, 4), field(2, target)]), soon())
    expect(Buffer.from((await frames.read(soon())) ?? []).includes(Buffer.from(bytesOf(honest.peerId)))).toBe(true)
  })
})

describe('DhtTable', () => {
  function makeTable() {
    const connected = new Map<string, Connection>()
    const [members, removed] = [new Set<string>(), new Set<string>()]
    const table = new DhtTable({
      connections: (peer) => (peer ? [connected.get(peer.toString()) ?? []].flat() : [...connected.values()]),
      isMember: (peerId) => members.has(peerId),
      isBootstrap: () => false,
      onRemoved: (peer) => void removed.add(peer.toString()),
    })
    let count = 0
    const meet = (host: string, direction: Connection['direction'], stays = false) => {
      const remotePeer = peerIdFromString(base58btc.baseEncode(identity.digest(keyNumber(count++)).bytes))
      const remoteAddr = multiaddr(`/ip${host.includes(':') ? 6 : 4}/${host}/tcp/1`)
      connected.set(remotePeer.toString(), { remotePeer, remoteAddr, direction, direct: true } as Connection)
      table.admit(remotePeer)
      if (!stays) connected.delete(remotePeer.toString())
      return remotePeer
    }
    return { table, meet, connected, members, removed }
  }

  function keyNumber(nth: number): Uint8Array {
    return Buffer.from(`08011220${nth.toString(16).padStart(64, '0')}`, 'hex')
  }

  test('when it is full, a flood from one site evicts only its own', () => {
    const { meet, removed } = makeTable()
    const honest = meet('192.0.2.1', 'inbound')
    for (let nth = 0; nth < ENTRIES_MAX + 50; nth++) meet(`2001:db8:1:${(nth % 256).toString(16)}00::1`, 'outbound')
    const late = meet('198.51.100.1', 'inbound')
    expect(removed.size).toBe(52)
    expect([honest, late].filter((peer) => removed.has(peer.toString()))).toEqual([])
  })

  test('keys that come and go from many ranges displace neither members nor peers that we dialled', () => {
    const { table, meet, members, removed } = makeTable()
    const [member, dialled] = [meet('192.0.2.1', 'inbound', true), meet('192.0.2.2', 'outbound')]
    members.add(member.toString())
    for (let nth = 0; nth < ENTRIES_MAX + 50; nth++) meet(`10.${nth >> 8}.${nth % 256}.1`, 'inbound')
    expect([member, dialled].filter((peer) => removed.has(peer.toString()))).toEqual([])
    expect(table.trusted(0)).toEqual([member])
    expect(table.closest(0).fair.map(String)).toEqual(expect.arrayContaining([member, dialled].map(String)))
  })

  test('a connected peer that does not answer comes last until it does, and goes when it leaves', () => {
    const { table, meet, connected, removed } = makeTable()
    const busy = meet('192.0.2.1', 'inbound', true)
    table.failed(busy)
    expect(table.closest(0)).toEqual({ fair: [], spare: [busy] })
    table.admit(busy)
    expect(table.closest(0)).toEqual({ fair: [busy], spare: [] })
    table.failed(busy)
    connected.clear()
    table.disconnected(busy)
    expect([...removed]).toEqual([busy.toString()])
  })
})
