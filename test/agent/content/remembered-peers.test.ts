/** What this node remembers about members that failed it is not displaced by any number of strangers who do the same. */
import { pino } from 'pino'
import { expect, test } from 'vitest'
import { BulkConnections } from '../../../agent/content/bulk/connections.ts'
import { Fetcher } from '../../../agent/content/fetch/fetcher.ts'
import { OPEN_NETWORK_ID } from '../../../agent/content/publication-key.ts'
import { streamPair } from '../../stream-pair.ts'
import { never, Store } from './peers.ts'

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
