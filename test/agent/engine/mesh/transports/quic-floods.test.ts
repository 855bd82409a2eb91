/** Floods of QUIC connections and packets. The filter applies to every QUIC socket of the process, so it is tested from outside the hosts. */

import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { multiaddr } from '@multiformats/multiaddr'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import type { Host } from '../../../../../agent/engine/mesh/host.ts'
import { StrangersTime } from '../../../../../agent/engine/mesh/limits/strangers-time.ts'
import {
  DRAINING_MS,
  DrainingConnections,
  DrainingInput,
} from '../../../../../agent/engine/mesh/transports/quic-draining.ts'
import { BLOCK_MS, DRAINING, QuicFilter } from '../../../../../agent/engine/mesh/transports/quic-filter.ts'
import { endpointOf } from '../../../../../agent/engine/mesh/transports/quic-listener.ts'
import { quicSockets, UDP_GRO } from '../../../../../agent/engine/mesh/transports/quic-sockets.ts'
import { QuicThread } from '../../../../../agent/engine/mesh/transports/quic-thread.ts'
import { IPPROTO, optionOf } from '../../../../../agent/linux/sockets/kernel-sockets.ts'
import { soon } from '../../../../support/waiting.ts'
import { makeNetwork } from '../member-hosts.ts'
import { addressesOf, join, quiet, startHost, until } from '../nodes.ts'
import { member, QUIC } from '../quic-members.ts'

const FLOOD_FRAMES = 50_000

/** Whether the port answers a packet of an unknown version, as every QUIC server must (RFC 9000, 5.2.2). */
async function answers(host: Host, from: string, firstByte = 0xc0): Promise<boolean> {
  const { address, port } = endpointOf(addressesOf(host)[0] ?? multiaddr())
  await using socket = createSocket(from.includes(':') ? 'udp6' : 'udp4').bind(0, from)
  const packet = Buffer.alloc(1_200)
  packet.set([firstByte, 0x1a, 0x2a, 0x3a, 0x4a, 8])
  socket.send(packet, port, address)
  return await once(socket, 'message', { signal: AbortSignal.timeout(500) }).then(
    () => true,
    () => false,
  )
}

describe('the listener', () => {
  it("counts strangers' handshakes, also those that it refuses, but not members'", async () => {
    using restrict = vi.spyOn(QuicFilter.prototype, 'restrict')
    const network = makeNetwork()
    const [{ host }, friend, stranger] = [await member([network]), await member([network]), await member([])]
    const dial = (from: Host) => from.dial(addressesOf(host), soon())
    for (let nth = 0; nth < 3; nth++) await expect(dial(stranger.host)).rejects.toThrow()
    await until('they are counted', () => restrict.mock.lastCall?.[0] === 3)
    restrict.mockClear()
    await dial(friend.host)
    await until('the member is counted and taken back', () => restrict.mock.calls.length === 2)
    expect(restrict).toHaveBeenLastCalledWith(3)
  })

  it('forgets draining connections after a while', () => {
    vi.useFakeTimers()
    onTestFinished(() => void vi.useRealTimers())
    const counts: number[] = []
    const draining = new DrainingConnections((count) => counts.push(count))
    draining.takeBack()
    draining.add(5)
    vi.advanceTimersByTime(DRAINING_MS / 2)
    draining.add(2)
    draining.takeBack()
    vi.advanceTimersByTime(DRAINING_MS)
    expect(counts).toEqual([5, 7, 6, 1, 0])
    draining.add(9, 30_000)
    draining.add(1)
    vi.advanceTimersByTime(5 * DRAINING_MS)
    expect(draining.count).toBe(9)
  })

  it('does not follow a peer to another address, which it could forge to have a member’s site blocked', async () => {
    const [host, stranger] = [await startHost({ listen: [QUIC] }), await startHost()]
    await host.handle('/test/1', (stream) => stream.close(), { maxInboundStreams: 1 })
    const { address, port } = endpointOf(addressesOf(host)[0] ?? multiaddr())
    await using front = createSocket('udp4').bind(0, address)
    await once(front, 'listening')
    await using own = createSocket('udp4')
    await using forged = createSocket('udp4').bind(0, '127.200.3.4')
    const toForged = vi.fn()
    forged.on('message', toForged)
    front.once('message', (_, from) => own.on('message', (packet) => front.send(packet, from.port, from.address)))
    let forgedLeft = 0
    front.on('message', (packet) => (forgedLeft-- > 0 ? forged : own).send(packet, port, address))
    await stranger.dial([multiaddr(`/ip4/${address}/udp/${front.address().port}/quic-v1/p2p/${host.peerId}`)], soon())
    await until('it is connected', () => host.isConnected(stranger.peerId))
    forgedLeft = 4
    await stranger.openStream(host.peerId, '/test/1', soon())
    expect(forgedLeft).toBeLessThan(0)
    expect(toForged).not.toHaveBeenCalled()
  })

  it('takes every connection in a turn that is charged to strangers', async () => {
    using turn = vi.spyOn(StrangersTime.prototype, 'urgentTurn')
    const host = await startHost({ listen: [QUIC] })
    await join(await startHost(), host)
    expect(turn).toHaveBeenCalledTimes(1)
  })
})

describe('the filter', () => {
  it.each([
    [QUIC, '127.200.3.4', '127.200.3.5', '127.200.4.4'],
    ['/ip6/::1/udp/0/quic-v1', '::1', '0:0:0:ff00::9', '0:0:1::1'],
  ])('blocks a site that floods %s with tiny frames, for a while', async (listen, from, neighbour, other) => {
    const host = await startHost({ listen: [listen] })
    using filter = new QuicFilter(quiet, () => [])
    expect(filter.charge(other, FLOOD_FRAMES)).toBe(false)
    expect(filter.charge(neighbour, FLOOD_FRAMES / 2)).toBe(true)
    await until('another site is not affected', () => answers(host, from))
    using timers = vi.spyOn(globalThis, 'setTimeout')
    expect(filter.charge(neighbour, FLOOD_FRAMES)).toBe(false)
    expect(filter.charge(from, 0)).toBe(false)
    await until('the site is blocked', async () => !(await answers(host, from)))
    if (listen === QUIC) await until('the rest still get in', () => answers(host, '127.0.0.1'))
    expect(await answers(host, from)).toBe(false)
    timers.mock.calls.find(([, ms]) => ms === BLOCK_MS)?.[0]()
    await until('the block has ended', () => answers(host, from))
  })

  it('holds the latest of a thousand blocks', async () => {
    const host = await startHost({ listen: [QUIC] })
    const warn = vi.fn()
    using filter = new QuicFilter(Object.assign(Object.create(quiet), { warn }), () => [])
    for (let nth = 0; nth < 1_000; nth++) filter.charge(`127.${1 + (nth >> 8)}.${nth & 255}.1`, FLOOD_FRAMES)
    await until('the last is blocked', async () => !(await answers(host, '127.4.231.1')))
    await until('the first is not', () => answers(host, '127.1.0.1'))
    expect(warn).not.toHaveBeenCalled()
  })

  it("reserves a port for members' sites, and then closes it to new connections", async () => {
    const [host, other] = [await startHost({ listen: [QUIC] }), await startHost({ listen: [QUIC] })]
    const memberRanges = Array.from({ length: 1_000 }, (_, nth) => `127.${1 + (nth >> 8)}.${nth & 255}`)
    using filter = new QuicFilter(quiet, () => memberRanges)
    using _guard = filter.guard(endpointOf(addressesOf(host)[0] ?? multiaddr()).port)
    filter.restrict(DRAINING.reserved)
    await until('strangers are out', async () => !(await answers(host, '127.0.0.1')))
    await until('a member is not', () => answers(host, '127.4.231.7'))
    await until('nor is the other port affected', () => answers(other, '127.0.0.1'))
    filter.restrict(DRAINING.closed)
    await until("the member's first packets are dropped", async () => !(await answers(host, '127.4.231.7')))
    await until('its others are not', () => answers(host, '127.4.231.7', 0xe0))
    filter.restrict(DRAINING.reserved - 1)
    await until('it is open again', () => answers(host, '127.0.0.1'))
  })

  it('pauses QUIC, and no other UDP socket', async () => {
    const host = await startHost({ listen: [QUIC] })
    await using other = createSocket('udp4').bind(0, '127.0.0.1')
    using filter = new QuicFilter(quiet, () => [])
    const paused = filter.pause()
    await until('it is paused', async () => !(await answers(host, '127.0.0.1')))
    other.send('hello', other.address().port, '127.0.0.1')
    await once(other, 'message')
    paused[Symbol.dispose]()
    await until('it answers again', () => answers(host, '127.0.0.1'))
  })
})

it('pauses input while the thread is stuck on a connection, and only then', async () => {
  const resume = vi.fn()
  const pause = vi.fn(() => ({ [Symbol.dispose]: resume }))
  const thread = new QuicThread({}, { pause })
  using _call = vi.spyOn(thread, 'call').mockRejectedValue(new Error('the connection was closed'))
  vi.useFakeTimers()
  onTestFinished(() => void vi.useRealTimers())
  await expect(thread.callLocking('stats', 1)).rejects.toThrow()
  vi.runAllTimers()
  expect(pause).not.toHaveBeenCalled()
  const stuck = thread.callLocking('stats', 1)
  vi.runAllTimers()
  expect([pause.mock.calls.length, resume.mock.calls.length]).toEqual([1, 0])
  await expect(stuck).rejects.toThrow()
  expect(resume).toHaveBeenCalledTimes(1)
})

it('has the kernel join no datagrams, on listening and dialling sockets', async () => {
  await join(await startHost(), await startHost({ listen: [QUIC] }))
  expect(quicSockets().length).toBeGreaterThanOrEqual(2)
  expect(quicSockets().filter((fd) => optionOf(fd, IPPROTO.udp, UDP_GRO))).toEqual([])
})

it('lets slow strangers reserve the ports, but not close them to members', () => {
  const unread = new DrainingInput()
  for (let nth = 0; nth < 200; nth++) unread.leave(0, 30_000)
  expect(unread.fullness).toBeGreaterThanOrEqual(1)
  expect(unread.fullness).toBeLessThan(DRAINING.closed / DRAINING.reserved)
})
