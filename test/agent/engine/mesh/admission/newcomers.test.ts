/** Connections that have not proven who they are: those that say nothing or fail keep nobody else out. */
import { peerIdFromString } from '@libp2p/peer-id'
import { AbstractMultiaddrConnection } from '@libp2p/utils'
import { multiaddr } from '@multiformats/multiaddr'
import { afterEach, beforeEach, describe, expect, test, vi } from 'vitest'
import { cpuMs } from '../../../../../agent/base/slices.ts'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { Gate } from '../../../../../agent/engine/mesh/admission/gate.ts'
import { Newcomers } from '../../../../../agent/engine/mesh/admission/newcomers.ts'
import { relayedAddress } from '../../../../../agent/engine/mesh/relay/relay-transport.ts'
import { MESSAGE_BYTES_MAX } from '../../../../../protocols/hello/messages.ts'
import { TestNetwork } from '../../../../protocols/membership/people.ts'
import { quiet } from '../nodes.ts'

const SOCKETS_MAX = 1_024
const HANDSHAKES_MAX = 64
/** A first Noise message. */
const WORD = Uint8Array.of(0, 32, ...new Uint8Array(32))

class Socket extends AbstractMultiaddrConnection {
  constructor(host: string) {
    const log = Object.assign(() => undefined, { enabled: false, error() {}, trace() {}, newScope: () => log })
    super({
      remoteAddr: multiaddr(host.startsWith('/') ? host : `/ip${host.includes(':') ? 6 : 4}/${host}/tcp/1`),
      direction: 'inbound',
      log: log as never,
    })
  }
  say(bytes = WORD): this {
    this.onData(bytes)
    return this
  }
  override sendData(data: Parameters<AbstractMultiaddrConnection['sendData']>[0]) {
    return { sentBytes: data.byteLength, canSendMore: true }
  }
  override async sendClose() {}
  override sendReset() {}
  override sendPause() {}
  override sendResume() {}
}

/** Sockets that connect from one address, and those of them whose handshake has begun. */
function arrive(newcomers: Newcomers, host: string, count: number) {
  const begun: Socket[] = []
  const sockets = Array.from({ length: count }, () => {
    const socket = new Socket(host)
    void newcomers
      .admits(socket)
      .then(async (isThere) => isThere && (await newcomers.handshake(socket)) && begun.push(socket))
    return socket
  })
  return { sockets, begun }
}

const GATE = { isMember: () => false, revocationTest: () => () => false }
const seenAt = (...addresses: string[]) => [{ peerId: 'member', addresses }]
const charge = vi.fn<(cpuMs: number) => void>()
const settled = () => new Promise((resolve) => setImmediate(resolve))

describe('newcomers', () => {
  beforeEach(() => void vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'performance'] }))
  afterEach(() => void vi.useRealTimers())

  test('what a peer says first is there for its handshake; one that says nothing has none', async () => {
    const { sockets, begun } = arrive(new Newcomers(GATE, charge), '192.0.2.1', 2)
    const [speaker] = sockets
    speaker?.say()
    await settled()
    expect(begun).toEqual([speaker])
    const heard: Uint8Array[] = []
    speaker?.addEventListener('message', ({ data }) => heard.push(data.subarray()))
    await settled()
    expect(Buffer.concat(heard)).toEqual(Buffer.from(WORD))
  })

  test('of too many sockets one of the range that holds most goes, which said nothing, and not the one that speaks', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const honest = arrive(newcomers, '192.0.2.1', 1)
    const many = arrive(newcomers, '198.51.100.1', SOCKETS_MAX - 1)
    const neighbour = arrive(newcomers, '198.51.100.2', 1)
    neighbour.sockets[0]?.say()
    arrive(newcomers, '198.51.100.3', 10)
    expect(many.sockets.filter(({ status }) => status === 'aborted')).toEqual(many.sockets.slice(0, 11))
    honest.sockets[0]?.say()
    await settled()
    expect([honest.begun.length, neighbour.begun.length]).toEqual([1, 1])
  })

  test('sockets from the ranges of members outlast a flood from any number of ranges', () => {
    const newcomers = new Newcomers(GATE, charge, seenAt('/ip4/192.0.2.1/tcp/1'))
    const known = arrive(newcomers, '192.0.2.1', 4).sockets
    for (let nth = 0; nth < SOCKETS_MAX + 10; nth++) arrive(newcomers, `45.${nth >> 8}.${nth % 256}.1`, 1)
    expect(known.filter(({ status }) => status === 'open')).toHaveLength(4)
  })

  test('handshakes that come to nothing are so many a second; other ranges go first, then the newest', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const flood = arrive(newcomers, '198.51.100.1', HANDSHAKES_MAX + 10)
    for (const socket of flood.sockets) socket.say()
    await settled()
    for (const socket of flood.sockets) socket.abort(new Error('that was all'))
    const more = arrive(newcomers, '198.51.100.1', HANDSHAKES_MAX)
    for (const socket of more.sockets) socket.say()
    const honest = arrive(newcomers, '192.0.2.1', 1)
    honest.sockets[0]?.say()
    await settled()
    expect([more.begun.length, honest.begun.length]).toEqual([0, 0])
    vi.advanceTimersByTime(1_000)
    await settled()
    // One at a time, not in a burst.
    expect([more.begun.length, honest.begun.length]).toEqual([0, 1])
    vi.advanceTimersByTime(990)
    await settled()
    expect(more.begun).toEqual(more.sockets.slice(1).reverse())
  })

  test.each([
    ['all but one byte', (socket: Socket) => socket.say(WORD.slice(-3))],
    [
      'a message and close before its handshake',
      (socket: Socket) => socket.say(WORD.slice(-4)).abort(new Error('gone')),
    ],
  ])('sockets that send %s hold no slot', async (_what, act) => {
    const newcomers = new Newcomers(GATE, charge)
    const flood = arrive(newcomers, '198.51.100.1', HANDSHAKES_MAX)
    const honest = arrive(newcomers, '192.0.2.1', 1)
    for (const socket of flood.sockets) socket.say(WORD.slice(0, -4))
    await settled()
    flood.sockets.forEach(act)
    for (const piece of [WORD.subarray(0, 1), WORD.subarray(1, -1), WORD.subarray(-1)]) honest.sockets[0]?.say(piece)
    await settled()
    expect([flood.begun.length, honest.begun.length]).toEqual([0, 1])
  })

  test('a socket that drips its bytes before its handshake is closed', () => {
    const [socket] = arrive(new Newcomers(GATE, charge), '192.0.2.1', 1).sockets
    for (const byte of WORD.slice(0, 13)) socket?.say(Uint8Array.of(byte))
    expect(socket?.status).toBe('aborted')
  })

  test('a socket that sends something other than a Noise message is closed', async () => {
    const { sockets, begun } = arrive(new Newcomers(GATE, charge), '192.0.2.1', 1)
    sockets[0]?.say(new Uint8Array(64))
    await settled()
    expect([sockets[0]?.status, begun]).toEqual(['aborted', []])
  })

  test.each([
    ['ranges that have asked before', (nth: number) => `198.51.${nth % 128}.1`, '192.0.2.1'],
    ['fresh ranges of one IPv6 /48', (nth: number) => `2001:db8:1:${nth.toString(16)}00::1`, '2001:db8:2::1'],
  ])('a fresh range goes before a flood from %s', async (_what, hostOf, host) => {
    const newcomers = new Newcomers(GATE, charge)
    const honest = arrive(newcomers, host, 1)
    for (let nth = 0; nth < 256; nth++) {
      if (nth === 100) honest.sockets[0]?.say()
      arrive(newcomers, hostOf(nth), 1).sockets[0]?.say()
    }
    await vi.advanceTimersByTimeAsync(1_000)
    expect(honest.begun).toHaveLength(1)
  })

  test('of too many sockets, one of the fullest IPv6 /48 goes', () => {
    const newcomers = new Newcomers(GATE, charge)
    const honest = arrive(newcomers, '2001:db8:2::1', 8)
    for (let nth = 0; nth < 256; nth++) arrive(newcomers, `2001:db8:1:${nth.toString(16)}00::1`, 4)
    expect(honest.sockets.filter(({ status }) => status !== 'open')).toEqual([])
  })

  test('relayed handshakes are limited too, and all peers behind one relay count as one range', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const behind = (relay: string) => relayedAddress(relay, ephemeralNodeKey().peerId).toString()
    const [relay, other] = [ephemeralNodeKey().peerId, ephemeralNodeKey().peerId]
    const flood = Array.from({ length: HANDSHAKES_MAX + 1 }, () => arrive(newcomers, behind(relay), 1))
    const honest = arrive(newcomers, behind(other), 1)
    for (const { sockets } of flood.toSpliced(HANDSHAKES_MAX, 0, honest)) sockets[0]?.say()
    await settled()
    newcomers.proven(flood[0]?.sockets[0] as Socket, 'member')
    await settled()
    expect([honest.begun.length, flood.at(-1)?.begun.length]).toEqual([1, 0])
  })

  test('of ranges that have as many under way, one where members were before goes first', async () => {
    const newcomers = new Newcomers(GATE, charge, seenAt('/ip4/192.0.2.9/tcp/7477', '/dns4/host.example/tcp/1'))
    const flood = arrive(newcomers, '198.51.100.1', HANDSHAKES_MAX)
    const [memberRanges, other] = [arrive(newcomers, '192.0.2.1', 1), arrive(newcomers, '203.0.113.1', 1)]
    for (const socket of [...flood.sockets, ...memberRanges.sockets, ...other.sockets]) socket.say()
    await settled()
    newcomers.proven(flood.sockets[0] as Socket, 'member')
    await settled()
    expect([memberRanges.begun.length, other.begun.length]).toEqual([1, 0])
  })

  test('a member that has proven itself makes room for the next at once, a stranger does not', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const { sockets, begun } = arrive(newcomers, '192.0.2.1', HANDSHAKES_MAX + 2)
    for (const socket of sockets) socket.say()
    await settled()
    const [member, stranger] = sockets
    if (member === undefined || stranger === undefined) throw new Error('there are more')
    newcomers.proven(stranger, undefined)
    await settled()
    expect(begun).toHaveLength(HANDSHAKES_MAX)
    newcomers.proven(member, 'member')
    await settled()
    expect(begun).toHaveLength(HANDSHAKES_MAX + 1)
  })

  test('a lasting flood from one range slows to ten a second, unless members have used that range', async () => {
    const begunIn = async (seen: string[]) => {
      const { sockets, begun } = arrive(new Newcomers(GATE, charge, seenAt(...seen)), '192.0.2.1', 600)
      for (const socket of sockets) socket.say()
      await vi.advanceTimersByTimeAsync(5_000)
      const before = begun.length
      await vi.advanceTimersByTimeAsync(2_000)
      return (begun.length - before) / 2
    }
    expect(await begunIn([])).toBeCloseTo(10, -0.5)
    expect(await begunIn(['/ip4/192.0.2.9/tcp/7477'])).toBeGreaterThan(50)
  })

  test('a neighbour of an address that floods gets the next handshake of their range', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const speak = (host: string, count: number) => {
      const { sockets, begun } = arrive(newcomers, host, count)
      for (const socket of sockets) socket.say()
      return begun
    }
    speak('192.0.2.1', 300)
    await vi.advanceTimersByTimeAsync(5_000)
    const neighbour = speak('192.0.2.2', 1)
    await settled()
    speak('192.0.2.1', 300)
    await vi.advanceTimersByTimeAsync(250)
    expect(neighbour).toHaveLength(1)
  })

  test.each([
    ['at its usual address goes before a flood from ever new neighbours', true],
    ['at a new address is not pushed back by its own retries', false],
  ])('a member %s', async (_, isUsual) => {
    const newcomers = new Newcomers(GATE, charge, seenAt(`/ip4/192.0.2.${isUsual ? 250 : 251}/tcp/1`))
    const speak = async (last: number, count: number) => {
      const arrived = arrive(newcomers, `192.0.2.${last}`, count)
      for (const socket of arrived.sockets) socket.say()
      await settled()
      return arrived
    }
    if (isUsual) for (const socket of (await speak(250, 20)).sockets) newcomers.proven(socket, 'member')
    for (let nth = 0; nth < HANDSHAKES_MAX; nth++) await speak(nth, 1)
    for (const socket of (await speak(250, 5)).sockets) socket.abort(new Error('timed out'))
    const member = await speak(250, 1)
    for (let nth = 0; nth < HANDSHAKES_MAX; nth++) await speak(nth + (isUsual ? HANDSHAKES_MAX : 0), 1)
    await vi.advanceTimersByTimeAsync(1_000)
    await settled()
    expect(member.begun).toHaveLength(1)
  })

  test('strangers are charged what their handshakes took, and members are not', async () => {
    const newcomers = new Newcomers(GATE, charge.mockClear())
    const { sockets } = arrive(newcomers, '192.0.2.1', 3)
    const [member, stranger, refused] = sockets as [Socket, Socket, Socket]
    for (const socket of sockets) socket.say()
    // A peer can keep its proof back until its slot is free again.
    await vi.advanceTimersByTimeAsync(2_000)
    for (const socket of sockets) await cost(socket, 20)
    newcomers.proven(member, 'member')
    newcomers.proven(stranger, undefined)
    refused.abort(new Error('refused'))
    await settled()
    expect(charge.mock.calls.map(([ms]) => ms > 20)).toEqual([true, true])
  })

  test('strangers that this node dials are charged too', async () => {
    const gater = new Newcomers(GATE, charge.mockClear()).gater({ denyInboundUpgradedConnection: () => false })
    const [peer, socket] = [peerIdFromString(ephemeralNodeKey().peerId), new Socket('192.0.2.1')]
    await gater.denyOutboundConnection?.(peer, socket)
    await cost(socket, 20)
    await gater.denyOutboundUpgradedConnection?.(peer, socket)
    await settled()
    expect(charge.mock.calls.map(([ms]) => ms >= 20)).toEqual([true])
  })

  test('a setup that arrives byte by byte is aborted and charged, and one in small segments is not aborted', async () => {
    const newcomers = new Newcomers(GATE, charge.mockClear())
    const { sockets } = arrive(newcomers, '192.0.2.1', 3)
    const [dripping, slow, open] = sockets as [Socket, Socket, Socket]
    for (const socket of sockets) socket.say()
    await settled()
    for (const socket of sockets) socket.addEventListener('message', () => undefined)
    newcomers.proven(open, 'member')
    using _clock = vi.spyOn(process, 'threadCpuUsage').mockReturnValue({ user: 0, system: 0 })
    for (const socket of [dripping, open]) drip(socket)
    for (let bytes = 0; bytes < MESSAGE_BYTES_MAX; bytes += 536) slow.say(new Uint8Array(536))
    await settled()
    expect(sockets.map(({ status }) => status)).toEqual(['aborted', 'open', 'open'])
    expect(charge.mock.calls.map(([ms]) => ms > 4)).toEqual([true])
  })

  test('so is one that still waits for its handshake, or that this node has dialled', async () => {
    const newcomers = new Newcomers(GATE, charge)
    const { sockets, begun } = arrive(newcomers, '192.0.2.1', HANDSHAKES_MAX + 1)
    for (const socket of sockets) socket.say()
    await settled()
    const dialled = new Socket('192.0.2.1')
    const gater = newcomers.gater({ denyInboundUpgradedConnection: () => false })
    await gater.denyOutboundConnection?.(peerIdFromString(ephemeralNodeKey().peerId), dialled)
    const dripping = [...sockets.filter((socket) => !begun.includes(socket)), dialled]
    dripping.forEach(drip)
    expect(dripping.map(({ status }) => status)).toEqual(['aborted', 'aborted'])
  })

  test('costly handshakes slow a flood down even in a member’s range, and another member waits only a moment', async () => {
    const newcomers = new Newcomers(GATE, charge, seenAt('/ip4/192.0.2.9/tcp/1', '/ip4/203.0.113.9/tcp/1'))
    const { sockets, begun } = arrive(newcomers, '192.0.2.1', 200)
    for (const socket of sockets) socket.say()
    await settled()
    let usedMs = 0
    using _clock = vi.spyOn(process, 'threadCpuUsage').mockImplementation(() => ({ user: usedMs * 1_000, system: 0 }))
    for (const socket of begun) {
      socket.say().abort(new Error('refused'))
      usedMs += 25
      await settled()
    }
    await vi.advanceTimersByTimeAsync(3_000)
    expect(begun.length).toBeLessThan(HANDSHAKES_MAX + 12)
    const member = arrive(newcomers, '203.0.113.1', 1)
    member.sockets[0]?.say()
    await vi.advanceTimersByTimeAsync(300)
    expect(member.begun).toHaveLength(1)
  })

  test('a member that comes from ever new ranges displaces only its own', () => {
    const newcomers = new Newcomers(GATE, charge, seenAt('/ip4/192.0.2.1/tcp/1'))
    for (let nth = 0; nth < 1_100; nth++)
      for (const socket of arrive(newcomers, `45.${nth >> 8}.${nth % 256}.1`, 1).sockets)
        newcomers.proven(socket, 'roamer')
    expect([newcomers.memberRanges().length, newcomers.isMemberRange('192.0.2')]).toEqual([9, true])
  })

  test('a flood from many members’ ranges leaves a turn for a new address', async () => {
    const hosts = Array.from({ length: 2 * HANDSHAKES_MAX }, (_, nth) => `45.0.${nth}.1`)
    const seen = hosts.map((host) => ({ peerId: host, addresses: [`/ip4/${host}/tcp/1`] }))
    const newcomers = new Newcomers(GATE, charge, seen)
    for (const host of hosts) for (const socket of arrive(newcomers, host, 6).sockets) socket.say()
    const honest = arrive(newcomers, '192.0.2.1', 1)
    honest.sockets[0]?.say()
    await settled()
    await vi.advanceTimersByTimeAsync(1_100)
    expect(honest.begun).toHaveLength(1)
  })

  test('a range counts as a member’s until every member that has used it is revoked', () => {
    const network = new TestNetwork()
    const keys = [ephemeralNodeKey(), ephemeralNodeKey()]
    const seen = keys.map(({ peerId }) => ({ peerId, addresses: ['/ip4/192.0.2.9/tcp/1'] }))
    const newcomers = new Newcomers(new Gate({ party: network.member(), log: quiet }), charge, seen)
    const left = keys.map(({ publicKey }) => {
      network.revoke(publicKey)
      return newcomers.memberRanges().length
    })
    expect(left).toEqual([1, 0])
  })
})

function drip(socket: Socket): void {
  for (let nth = 0; nth < 1_000; nth++) socket.say(Uint8Array.of(0))
}

/** Delivers input that takes this long to process, after a few awaits. */
async function cost(socket: Socket, ms: number): Promise<void> {
  await settled()
  const work = async () => {
    for (let nth = 0; nth < 10; nth++) await Promise.resolve()
    const endMs = cpuMs() + ms
    while (cpuMs() < endMs);
  }
  socket.addEventListener('message', () => void work(), { once: true })
  socket.say()
  await settled()
}
