/** What this node remembers about members that failed it, which no number of strangers who do the same can displace. */
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { type AddressInfo, createServer } from 'node:net'
import type { Stream } from '@libp2p/interface'
import { pino } from 'pino'
import { expect, test } from 'vitest'
import { BulkConnections } from '../../../../../agent/engine/content/bulk/connections.ts'
import { Fetcher } from '../../../../../agent/engine/content/fetch/fetcher.ts'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { Frames } from '../../../../../protocols/frame.ts'
import { answerLanes, OFFER_MS_MAX } from '../../../../../protocols/lane/lane.ts'
import { streamPair } from '../../../../support/stream-pair.ts'
import { never, Store } from '../peers.ts'

const HOME = '11'.repeat(32)
const log = pino({ level: 'silent' })
const digestOf = (nth: number) => String(nth).padStart(64, '0')
const strangers = (count: number) => Array.from({ length: count }, (_, nth) => `stranger-${nth}`)

test.each([
  { what: 'is asked last after a timeout', count: 1_000, answer: undefined, order: ['other', 'member'] },
  { what: 'is not asked again after a lie', count: 10_000, answer: Uint8Array.of(1, 0xff), order: ['other'] },
])('a member $what', async ({ count, answer, order }) => {
  using store = new Store()
  const asked = new Set<string>()
  const openStream = async (peerId: string) => {
    asked.add(peerId)
    const [near, far] = streamPair()
    if (answer) far.send(answer)
    return near
  }
  const limits = answer ? {} : { hasteMs: 1, pieceMs: 1, listMsPerGib: 0 }
  await using fetcher = new Fetcher({
    blobs: store.blobs,
    streams: { openStream },
    self: 'self',
    log,
    limits,
    now: () => 0,
  })
  const fail = (nth: number, network: string, sources: string[]) =>
    expect(fetcher.fetch(digestOf(nth), { network, sources, signal: never })).rejects.toThrow()
  await fail(0, HOME, ['member'])
  const groups = Map.groupBy(strangers(count), (_, nth) => 1 + (nth % 40))
  await Promise.all(groups.entries().map(([nth, sources]) => fail(nth, OPEN_NETWORK_ID, sources)))
  asked.clear()
  await fail(0, HOME, ['member', 'other'])
  expect([...asked]).toEqual(order)
})

test('a member that refused a bulk connection is not asked again soon', async () => {
  const asked: string[] = []
  const openStream = async (peerId: string) => {
    asked.push(peerId)
    throw new Error('refused')
  }
  await using bulk = new BulkConnections({ streams: { openStream }, hostOf: () => '127.0.0.1', log, now: () => 0 })
  const open = (peerId: string, network: string) => bulk.open({ peerId, network, digest: digestOf(0), bytes: 2 ** 30 })
  await open('member', HOME)
  for (const peerId of strangers(1_000)) await open(peerId, OPEN_NETWORK_ID)
  await open('member', HOME)
  expect(asked.filter((peerId) => peerId === 'member')).toHaveLength(1)
})

test('a member that closes the control stream during the handshake is not asked again soon', async () => {
  const controls: Stream[] = []
  // It never answers the handshake, and keeps the socket open, so the connection itself does not fail.
  await using server = createServer((socket) => {
    socket.on('error', () => undefined).once('data', () => controls.at(-1)?.abort(new Error('closed on purpose')))
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  const { port } = server.address() as AddressInfo
  const offers = { port, expiresMs: OFFER_MS_MAX, lanes: [{ id: randomBytes(16), key: randomBytes(32) }] }
  const openStream = async () => {
    const [near, far] = streamPair()
    controls.push(far)
    answerLanes(new Frames(far), () => offers, never).catch(() => undefined)
    return near
  }
  let nowMs = 0
  await using bulk = new BulkConnections({ streams: { openStream }, hostOf: () => '127.0.0.1', log, now: () => nowMs })
  const open = () => bulk.open({ peerId: 'member', network: HOME, digest: digestOf(0), bytes: 2 ** 30 })
  await open()
  await open()
  expect(controls).toHaveLength(1)
  nowMs += 60_000
  await open()
  expect(controls).toHaveLength(2)
})
