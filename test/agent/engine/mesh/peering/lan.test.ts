/** Multicast DNS on this machine, and the parser of what anybody on a LAN may send. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { BlockList } from 'node:net'
import { peerIdFromString } from '@libp2p/peer-id'
import { type Answer, decode, encode, type Packet } from 'dns-packet'
import * as fc from 'fast-check'
import { describe, expect, onTestFinished, test, vi } from 'vitest'
import type { Log } from '../../../../../agent/base/log.ts'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { Lan, readAnswer, readPacket, type Sighting } from '../../../../../agent/engine/mesh/peering/lan.ts'
import { LanSocket } from '../../../../../agent/engine/mesh/peering/lan-socket.ts'
import { quiet, until } from '../nodes.ts'

const SERVICE = '_undernet._udp.local'
const KEY = ephemeralNodeKey()
const PEER = KEY.peerId
const [HERE, COPY] = ['127.51.100.8', '127.51.100.9']
const OTHER = ephemeralNodeKey().peerId

function answer(name: string, texts: string[]): Packet {
  const pointer: Answer = { name: SERVICE, type: 'PTR', class: 'IN', ttl: 120, data: name }
  const records = texts.map((data): Answer => ({ name, type: 'TXT', class: 'IN', ttl: 120, data }))
  return { type: 'response', answers: [pointer], additionals: records }
}

/** As it comes from the wire. */
const read = (packet: Packet) => readAnswer(decode(encode(packet)), `own.${SERVICE}`)

async function startLan(peerId: string, addresses: string[]) {
  const heard: Sighting[] = []
  const lan = Lan.start({
    key: { ...KEY, peerId },
    addresses: () => addresses,
    heard: (sighting) => heard.push(sighting),
    log: quiet,
  })
  onTestFinished(() => lan[Symbol.asyncDispose]())
  return heard
}

describe('Lan', () => {
  test('two on one machine hear each other at once, and nobody hears himself', async () => {
    const first = await startLan(PEER, [`/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`])
    const second = await startLan(OTHER, [`/ip4/192.0.2.2/tcp/7477/p2p/${OTHER}`])
    const saw = (heard: Sighting[], peerId: string) => heard.some((sighting) => sighting.peerId === peerId)
    await until('both hear', () => saw(first, OTHER) && saw(second, PEER), 3_000)
    expect(saw(first, PEER) || saw(second, OTHER)).toBe(false)
    expect(first.find(({ peerId }) => peerId === OTHER)?.addresses.map(String)).toEqual([
      `/ip4/192.0.2.2/tcp/7477/p2p/${OTHER}`,
    ])
  })

  test('notices another machine that proves it has the same key, but no impostor, repeater or replay', async () => {
    using sent = vi.spyOn(LanSocket.prototype, 'send').mockImplementation(() => undefined)
    const machine = async (host: string) => {
      const socket = createSocket({ type: 'udp4', reuseAddr: true })
      const text = `/ip4/${host}/tcp/7477/p2p/${PEER}`
      const lan = Lan.start({ key: KEY, addresses: () => [text], heard: () => undefined, log: quiet }, socket)
      onTestFinished(() => lan[Symbol.asyncDispose]())
      await once(socket, 'listening')
      const hear = (bytes: Uint8Array, address: string) => {
        socket.emit('message', bytes, { address, family: 'IPv4', port: 5353, size: 0 })
        return lan.copyAddress
      }
      const respond = async () => {
        sent.mockClear()
        hear(encode({ type: 'query', questions: [{ name: SERVICE, type: 'PTR' }] }), '127.51.100.1')
        const own = () => sent.mock.calls.map(([bytes]) => Buffer.from(bytes)).find((bytes) => bytes.includes(text))
        await until('it responds', () => own() !== undefined)
        return own() ?? Buffer.of()
      }
      return { hear, respond }
    }
    const [here, copy, restarted] = [await machine(HERE), await machine(COPY), await machine('127.51.100.7')]
    const claim = (...more: string[]) =>
      encode(answer(`copy.${SERVICE}`, [`dnsaddr=/ip4/${COPY}/tcp/7477/p2p/${PEER}`, ...more]))
    expect(here.hear(claim(), COPY)).toBeUndefined()
    const response = await here.respond()
    const [reflected = ''] = /copy=[\w-]{86}/.exec(response.toString('latin1')) ?? []
    expect([reflected.length, here.hear(claim(reflected), COPY)]).toEqual([91, undefined])

    copy.hear(response, HERE)
    const proof = await copy.respond()
    expect(restarted.hear(proof, COPY)).toBeUndefined()
    expect(here.hear(proof, '127.51.100.1')).toBeUndefined()
    expect(here.hear(proof, COPY)).toBe(COPY)
  })

  test('hears nobody who is not on a local subnet', async () => {
    const socket = createSocket({ type: 'udp4', reuseAddr: true })
    const heard: string[] = []
    const options = { key: KEY, addresses: () => [], heard: ({ peerId }: Sighting) => heard.push(peerId), log: quiet }
    await using _lan = Lan.start(options, socket)
    await once(socket, 'listening')
    const [far, near] = [ephemeralNodeKey().peerId, ephemeralNodeKey().peerId]
    for (const [peerId, address] of [
      [far, '203.0.113.9'],
      [near, 'fe80::9%eth0'],
    ])
      socket.emit('message', encode(answer(`x.${SERVICE}`, [`dnsaddr=/ip4/192.0.2.1/tcp/1/p2p/${peerId}`])), {
        address,
      })
    expect(heard.filter((peerId) => peerId === far || peerId === near)).toEqual([near])
  })

  test("junk uses up its sender's budget, and is then dropped before its address is checked", async () => {
    const socket = createSocket({ type: 'udp4', reuseAddr: true })
    await using _lan = Lan.start({ key: KEY, addresses: () => [], heard: () => undefined, log: quiet }, socket)
    await once(socket, 'listening')
    using now = vi.spyOn(performance, 'now').mockReturnValue(performance.now())
    const junk = (address: string) => socket.emit('message', Buffer.alloc(64), { address })
    for (let nth = 0; nth < 3_001; nth++) junk(HERE)
    using check = vi.spyOn(BlockList.prototype, 'check')
    junk(HERE)
    expect(check).not.toHaveBeenCalled()
    now.mockReturnValue(performance.now() + 1_000)
    junk(COPY)
    expect(check).toHaveBeenCalled()
  })

  test('a LAN that cannot be listened on is logged, and no reason to fail', async () => {
    const warnings: string[] = []
    const log = { ...quiet, warn: (_fields: unknown, event: string) => warnings.push(event) } as unknown as Log
    const socket = createSocket({ type: 'udp4', reuseAddr: true })
    socket.bind = () => {
      socket.emit('error', new Error('EADDRINUSE'))
      return socket
    }
    const lan = Lan.start({ key: KEY, addresses: () => [], heard: () => undefined, log }, socket)
    lan.ask()
    await new Promise((resolve) => setTimeout(resolve, 50))
    await lan[Symbol.asyncDispose]()
    expect(warnings).toEqual(['lan.failed'])
  })

  test('garbage on the port, and a flood of questions, do no harm: answers are a second apart', async () => {
    await startLan(PEER, [`/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`])
    const requester = createSocket({ type: 'udp4', reuseAddr: true })
    onTestFinished(() => void requester.close())
    let answers = 0
    // Only its answers hold its peer id.
    requester.on('message', (bytes) => {
      if (bytes.includes(PEER)) answers++
    })
    requester.bind(5353)
    await once(requester, 'listening')
    requester.addMembership('224.0.0.251')
    for (let at = 0; at < 200; at++) requester.send(Buffer.alloc(at, at), 5353, '224.0.0.251')
    const question = encode({ type: 'query', questions: [{ name: SERVICE, type: 'PTR' }] })
    for (let at = 0; at < 200; at++) requester.send(question, 5353, '224.0.0.251')
    await until('it answers', () => answers > 0, 3_000)
    await new Promise((resolve) => setTimeout(resolve, 1_500))
    expect(answers).toBeLessThanOrEqual(4)
  })
})

test('a packet that claims entries costs no more than one that has them', () => {
  const text = `dnsaddr=/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`
  const whole = encode(
    answer(
      `x.${SERVICE}`,
      Array.from({ length: 20 }, () => text),
    ),
  )
  const timeOf = (packet: Uint8Array) => {
    const times = Array.from({ length: 20 }, () => {
      const startedMs = performance.now()
      readPacket(packet)
      return performance.now() - startedMs
    })
    return Math.min(...times)
  }
  expect(readPacket(whole)?.additionals).toHaveLength(20)
  expect(timeOf(Buffer.alloc(12, 0xff))).toBeLessThan(timeOf(whole))
})

test('records that would decode to thousands of values are not decoded', () => {
  const packetOf = (record: Answer) => encode({ type: 'response', answers: [record] })
  const texts = (length: number) => packetOf({ name: 'x', type: 'TXT', data: Array.from({ length }, () => '') })
  expect(readPacket(texts(20))).toBeDefined()
  expect(readPacket(texts(8_000))).toBeUndefined()
  expect(readPacket(packetOf({ name: 'x', type: 'NSEC', data: { nextDomain: 'y', rrtypes: ['A'] } }))).toBeUndefined()
  // The library would take the padding for the next record.
  const pointer = packetOf({ name: 'x', type: 'PTR', data: 'y' })
  expect(readPacket(pointer)).toBeDefined()
  pointer.writeUInt16BE(103, pointer.byteLength - 5)
  expect(readPacket(Buffer.concat([pointer, Buffer.alloc(100)]))).toBeUndefined()
})

test('a long chain of compression pointers is not followed', () => {
  const chain = (length: number) => {
    const header = Buffer.alloc(12)
    header.writeUInt16BE(length + 1, 4)
    const pointers = Array.from({ length }, (_, nth) => Buffer.of(0xc0, nth === 0 ? 12 : 11 + 6 * nth, 0, 12, 0, 1))
    return Buffer.concat([header, Buffer.of(0, 0, 12, 0, 1), ...pointers])
  }
  expect(readPacket(chain(4))?.questions).toHaveLength(5)
  expect(readPacket(chain(30))).toBeUndefined()
})

describe('readAnswer', () => {
  test('reads the peer and its addresses', () => {
    const texts = [`dnsaddr=/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`, `dnsaddr=/ip6/2001:db8::1/tcp/7477/p2p/${PEER}`]
    expect(read(answer(`x.${SERVICE}`, texts))).toMatchObject({ peerId: PEER, addresses: { length: 2 } })
  })

  test('takes neither other services, nor our own answer, nor one with no address that has a peer id', () => {
    const text = `dnsaddr=/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`
    expect(read({ ...answer(`x.${SERVICE}`, [text]), answers: [] })).toBeUndefined()
    expect(read(answer(`own.${SERVICE}`, [text]))).toBeUndefined()
    expect(read(answer(`x.${SERVICE}`, []))).toBeUndefined()
    expect(read(answer(`x.${SERVICE}`, ['dnsaddr=/ip4/192.0.2.1/tcp/7477', 'path=/']))).toBeUndefined()
    expect(read(answer(`x.${SERVICE}`, ['dnsaddr=/ip4/192.0.2.1/tcp/7477/p2p/nobody']))).toBeUndefined()
    const respelled = peerIdFromString(PEER).toCID().toString()
    expect(read(answer(`x.${SERVICE}`, [text.replace(PEER, respelled)]))).toBeUndefined()
  })

  test('takes the addresses of one peer only, and twenty of them', () => {
    const mine = `dnsaddr=/ip4/192.0.2.1/tcp/7477/p2p/${PEER}`
    expect(read(answer(`x.${SERVICE}`, [mine, `dnsaddr=/ip4/192.0.2.2/tcp/1/p2p/${OTHER}`]))?.addresses).toHaveLength(1)
    const many = Array.from({ length: 40 }, (_, at) => `dnsaddr=/ip4/192.0.2.${at + 1}/tcp/7477/p2p/${PEER}`)
    expect(read(answer(`x.${SERVICE}`, many))?.addresses).toHaveLength(20)
  })

  test('never throws, whatever arrives', async () => {
    const texts = fc.array(
      fc.oneof(
        fc.string(),
        fc.string().map((text) => `dnsaddr=${text}`),
      ),
      { maxLength: 5 },
    )
    await fc.assert(
      fc.property(texts, fc.string(), (list, name) => {
        const sighting = readAnswer(answer(name, list), `own.${SERVICE}`)
        if (sighting !== undefined) expect(sighting.addresses.length).toBeGreaterThan(0)
      }),
    )
  })
})
