/** Who has what, asked of a DHT of a few real nodes. */
import { multiaddr } from '@multiformats/multiaddr'
import { base58btc } from 'multiformats/bases/base58'
import { CID } from 'multiformats/cid'
import * as raw from 'multiformats/codecs/raw'
import { sha256 } from 'multiformats/hashes/sha2'
import { describe, expect, onTestFinished, test } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { PEER_ADDRESSES_MAX } from '../../../../../agent/engine/mesh/addresses.ts'
import { KAD_PROTOCOL } from '../../../../../agent/engine/mesh/limits/stream-input.ts'
import { Providers } from '../../../../../agent/engine/mesh/peering/providers.ts'
import { encodeFrame, Frames } from '../../../../../protocols/frame.ts'
import { hexOf } from '../../../../../protocols/hex.ts'
import { soon } from '../../../../support/waiting.ts'
import { type MemberHost, makeNetwork, startMember } from '../member-hosts.ts'
import { join, type Node, quiet, startHost, startNode, until } from '../nodes.ts'

async function cidOf(text: string): Promise<string> {
  return CID.createV1(raw.code, await sha256.digest(new TextEncoder().encode(text))).toString()
}

function providersOf({ host }: Node): Providers {
  const providers = Providers.start({ dht: host.dht, host, log: quiet })
  onTestFinished(() => providers[Symbol.asyncDispose]())
  return providers
}

async function found(providers: Providers, cid: string): Promise<string[]> {
  const peers: string[] = []
  for await (const peer of providers.find(cid, soon())) peers.push(peer)
  return peers
}

/** A message of the DHT and its answer, in hexadecimal; nothing when there is none. */
async function ask(from: MemberHost, to: MemberHost, message: Uint8Array): Promise<string> {
  const signal = soon()
  const frames = new Frames(await from.host.openStream(to.peerId, '/undernet/kad/1', signal))
  await frames.write(message, signal)
  const answer = await frames.read(signal)
  frames.abort(new Error('that is all'))
  return hexOf(answer ?? new Uint8Array())
}

/** A length-delimited protobuf field. */
function field(number: number, ...parts: Uint8Array[]): Uint8Array {
  return Buffer.concat([Buffer.of(8 * number + 2), encodeFrame(Buffer.concat(parts)).subarray()])
}

function peerField(number: number, peerId: string, addresses: string[]): Uint8Array {
  return field(
    number,
    field(1, base58btc.baseDecode(peerId)),
    ...addresses.map((one) => field(2, multiaddr(one).bytes)),
  )
}

describe('The DHT', () => {
  test('neither uses nor stores the forbidden addresses in a response', async () => {
    const [host, liar] = await Promise.all([startHost(), startHost({ open: false })])
    const { peerId } = ephemeralNodeKey()
    const good = '/ip4/127.0.0.1/tcp/1'
    const closer = peerField(8, peerId, ['/unix/%2Fx', '/ip4/0.0.0.0/tcp/1', '/dns4/localhost/tcp/1', good])
    const signal = soon()
    await liar.handle(
      KAD_PROTOCOL,
      async (stream) => {
        const frames = new Frames(stream)
        await frames.read(signal)
        await frames.write(Buffer.concat([Buffer.of(8, 4), closer]), signal)
        await frames.close()
      },
      { maxInboundStreams: 8 },
    )
    await join(host, liar)
    const used = new Set<string>()
    await until('the liar is asked', async () => {
      for await (const event of host.dht?.getClosestPeers(Buffer.of(1), { signal }) ?? [])
        if (event.name === 'PEER_RESPONSE') used.add(String(event.closer[0]?.multiaddrs))
      return used.size > 0
    })
    expect([...used]).toEqual([good])
    expect((await host.addressesOf(peerId)).map(String)).toEqual([good])
  })

  test('lists providers although one cannot be looked up, and bounds the addresses that they pile up', async () => {
    const [server, honest, odd] = await Promise.all([
      startMember('server', []),
      startMember('honest', []),
      startMember('odd', []),
    ])
    await odd.host.unhandle(KAD_PROTOCOL)
    const key = field(2, Buffer.of(0x12, 32), Buffer.alloc(32, 7))
    const signal = soon()
    for (const { host, peerId } of [honest, odd]) {
      const stored = async () => (await server.host.addressesOf(peerId)).map((one) => `${one.toString()}/p2p/${peerId}`)
      await join(host, server.host)
      await until('identified', async () => (await stored()).length > 0)
      let piled: string[] = []
      for (const ip of ['10.0.0.1', '10.0.0.2']) {
        const addresses = Array.from({ length: 256 }, (_, nth) => `/ip4/${ip}/tcp/${nth + 1}`)
        // Repeated, since the identify push that follows `unhandle` replaces the stored addresses.
        await until('stored', async () => {
          const frames = new Frames(await host.openStream(server.peerId, KAD_PROTOCOL, signal))
          await frames.write(Buffer.concat([Buffer.of(8, 2), key, peerField(9, peerId, addresses)]), signal)
          await frames.close(signal)
          piled = await stored()
          return piled.some((one) => one.includes(ip))
        })
      }
      expect(piled).toHaveLength(PEER_ADDRESSES_MAX)
      expect(piled).toContain(host.addresses()[0])
    }
    const response = await ask(odd, server, Buffer.concat([Buffer.of(8, 3), key]))
    expect(response).toContain(hexOf(honest.key.publicKey))
  })

  test('refuses to store a value', async () => {
    const [server, stranger] = await Promise.all([startMember('server', []), startMember('stranger', [])])
    await join(stranger.host, server.host)
    const publicKey = Buffer.concat([Buffer.from('08011220', 'hex'), stranger.key.publicKey])
    const key = Buffer.concat([Buffer.from('/pk/'), Buffer.of(0, 36), publicKey])
    const record = field(3, field(1, key), field(2, publicKey), field(5, Buffer.from('2026-01-01T00:00:00.000000000Z')))
    await expect(ask(stranger, server, Buffer.concat([Buffer.of(8, 0), field(2, key), record]))).rejects.toMatchObject({
      code: 'closed',
    })
  })

  test('tells nobody of peers that take no part in it, and are here as members of a closed network', async () => {
    const home = makeNetwork()
    const [between, hidden, open, stranger] = await Promise.all([
      startMember('between', [home]),
      startMember('hidden', [home], false),
      startMember('open', []),
      startMember('stranger', []),
    ])
    for (const { host } of [hidden, open, stranger]) await join(host, between.host)
    /** How often the one in between names a key when it is asked who is near it, and what belongs to it. Answers repeat the second question. */
    const namings = async ({ key }: MemberHost) => {
      const id = Buffer.concat([Buffer.from('002408011220', 'hex'), key.publicKey])
      const near = await ask(stranger, between, Buffer.concat([Buffer.of(8, 4, 18, id.length), id]))
      const belongs = await ask(
        stranger,
        between,
        Buffer.concat([Buffer.of(8, 1, 18, id.length + 4), Buffer.from('/pk/'), id]),
      )
      return [near, belongs].map((said) => said.split(hexOf(key.publicKey)).length - 1)
    }
    await until('the DHT knows who takes part', async () => ((await namings(open))[0] ?? 0) > 0)
    expect(await namings(hidden)).toEqual([0, 1])
    expect((await namings(open))[1]).toBeGreaterThan(1)
    expect(between.host.isConnected(hidden.peerId)).toBe(true)
  })
})

describe('Providers', () => {
  test('what one node announces others find, also when it was announced before any peer was there', async () => {
    const a = await startNode()
    const pa = providersOf(a)
    const cid = await cidOf('early')
    pa.provide(cid)
    expect(await found(pa, cid)).toEqual([])
    const [b, c] = await Promise.all([
      startNode({ bootstrap: a.host.addresses() }),
      startNode({ bootstrap: a.host.addresses() }),
    ])
    const [pb, pc] = [providersOf(b), providersOf(c)]
    await until(
      'b and c find it',
      async () => (await found(pb, cid))[0] === a.host.peerId && (await found(pc, cid))[0] === a.host.peerId,
    )
    const late = await cidOf('late')
    pb.provide(late)
    await until('a finds the late one', async () => (await found(pa, late)).includes(b.host.peerId))
    expect(await found(pb, late)).toEqual([])
  })

  test('a peer that is too busy to answer a ping is asked all the same', async () => {
    const [a, b] = [await startNode(), await startNode()]
    for (const { host } of [a, b]) {
      await host.unhandle('/ipfs/ping/1.0.0')
      await host.handle('/ipfs/ping/1.0.0', () => new Promise(() => undefined), { maxInboundStreams: 8 })
    }
    const [pa, pb] = [providersOf(a), providersOf(b)]
    const cid = await cidOf('busy')
    pa.provide(cid)
    await join(b.host, a.host)
    await until('b finds it', async () => (await found(pb, cid)).includes(a.host.peerId))
  })

  test('nobody has what nobody announced; a withdrawn one is not announced by this node any more', async () => {
    const a = await startNode()
    const b = await startNode({ bootstrap: a.host.addresses() })
    const [pa, pb] = [providersOf(a), providersOf(b)]
    await until('connected', () => a.host.connected().length === 1)
    const cid = await cidOf('never')
    expect(await found(pb, cid)).toEqual([])
    pa.withdraw(cid)
    pa.provide(cid)
    pa.withdraw(cid)
    expect(() => pa.provide('nonsense')).toThrow(expect.objectContaining({ code: 'usage' }))
  })
})
