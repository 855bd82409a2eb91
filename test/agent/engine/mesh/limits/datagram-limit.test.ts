/** The kernel drops floods at the main thread's UDP sockets, and lets others through. */
import { createSocket } from 'node:dgram'
import { once } from 'node:events'
import { expect, onTestFinished, test, vi } from 'vitest'
import { DATAGRAMS_MAX, limitDatagrams } from '../../../../../agent/engine/mesh/limits/datagram-limit.ts'
import { loadSetFilter } from '../../../../../agent/linux/sockets/socket-filter.ts'

const MEMBER = 'f1f2f3f4'
/** Ends each test of what arrives. */
const LAST = 'e1e2e3e4'
const JUNK = 'aaaaaaaa'
const GROUP = '224.0.0.251'
const nextTurn = () => new Promise((resolve) => setImmediate(resolve))

async function limited(type: 'udp4' | 'udp6' = 'udp4') {
  await loadSetFilter()
  const socket = createSocket({ type, ipv6Only: type === 'udp6' })
  await once(socket.bind(0), 'listening')
  vi.useFakeTimers({ toFake: ['setTimeout'] })
  onTestFinished(() => {
    vi.useRealTimers()
    socket.close()
  })
  const others = Array.from({ length: 1_022 }, (_, nth) => `${90_000_000 + nth}`)
  limitDatagrams(socket, { ids: { at: 1, list: () => [MEMBER, ...others, LAST] } })
  const datagram = (id: string) => Buffer.from(`00${id}`, 'hex')
  const flood = (count: number, from: (nth: number) => string, id = JUNK) => {
    for (let nth = 0; nth < count; nth++) socket.emit('message', datagram(id), { address: from(nth) })
  }
  const arrives = async (from: string, id = JUNK, to = from) => {
    await vi.dynamicImportSettled()
    await nextTurn()
    await using sender = createSocket(type)
    await once(sender.bind(0, from), 'listening')
    const heard: string[] = []
    const hear = (bytes: Buffer) => heard.push(bytes.toString('hex', 1))
    socket.on('message', hear)
    for (const one of [id, LAST]) sender.send(datagram(one), socket.address().port, to)
    while (!heard.includes(LAST)) await once(socket, 'message')
    socket.off('message', hear)
    return heard.includes(id)
  }
  return { socket, flood, arrives }
}

test('a flooding address is dropped for the rest of the second, but not its neighbour, nor a member whose address it forges', async () => {
  const { flood, arrives } = await limited()
  flood(10_000, () => '127.0.0.2')
  expect(await arrives('127.0.0.2')).toBe(false)
  expect(await arrives('127.0.0.3')).toBe(true)
  expect(await arrives('127.0.0.2', MEMBER)).toBe(true)
  vi.advanceTimersByTime(1_000)
  expect(await arrives('127.0.0.2')).toBe(true)
})

test('an IPv6 address is compared in full', async () => {
  const { flood, arrives } = await limited('udp6')
  for (const address of ['fe80::1%eth0', '::2']) flood(DATAGRAMS_MAX.sender, () => address)
  expect(await arrives('::1')).toBe(true)
  flood(DATAGRAMS_MAX.sender, () => '::1')
  expect(await arrives('::1')).toBe(false)
})

test('a flood from many addresses shuts out unicast, then multicast, but no member', async () => {
  const { socket, flood, arrives } = await limited()
  socket.addMembership(GROUP, '127.0.0.1')
  flood(DATAGRAMS_MAX.unicast, (nth) => `10.0.0.${nth % 200}`)
  expect(await arrives('127.0.0.1')).toBe(false)
  expect(await arrives('127.0.0.1', JUNK, GROUP)).toBe(true)
  flood(DATAGRAMS_MAX.all, (nth) => `10.0.0.${nth % 200}`)
  expect(await arrives('127.0.0.1', JUNK, GROUP)).toBe(false)
  expect(await arrives('127.0.0.1', MEMBER)).toBe(true)
})

test("a flood with a member's id is limited too", async () => {
  const { flood, arrives } = await limited()
  flood(2 * DATAGRAMS_MAX.sender, () => '127.0.0.2', MEMBER)
  expect(await arrives('127.0.0.2', MEMBER)).toBe(false)
  expect(await arrives('127.0.0.3', MEMBER)).toBe(true)
})
