/** One comparison between two stores over a stream, and what holds of any stores that compare with each other. */
import { setImmediate as nextTurn } from 'node:timers/promises'
import * as fc from 'fast-check'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import type { Records } from '../../../../agent/engine/catalog/records.ts'
import { acceptInTurns, isDeaf, RefusedIds, type SyncResult, syncWith } from '../../../../agent/engine/catalog/sync.ts'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import { Frames } from '../../../../protocols/frame.ts'
import { answerRecords, type RecordHoldings, RecordsAsker } from '../../../../protocols/records/exchange.ts'
import { ISSUED_AHEAD_MS_MAX, PUBLISHER_RECORDS_MAX, type SignedRecord } from '../../../../protocols/records/record.ts'
import { TestNetwork } from '../../../protocols/membership/people.ts'
import { streamPair } from '../../../support/stream-pair.ts'
import { soon } from '../../../support/waiting.ts'
import { clockAt, DAY_MS, MINUTE_MS, makeStore, recordBy, START_MS, type Store, stateOf, until } from './catalog.ts'
import { type ClosedStore, lasting, makeClosedStore, memberRecord, revocationOf } from './closed.ts'

const keys = [ephemeralNodeKey(), ephemeralNodeKey(), ephemeralNodeKey()]
const [alice = ephemeralNodeKey(), bob = alice] = keys

/** Meetings of four stores, there and back along a line: then everybody has heard of everything. */
const LINE = [
  [0, 1],
  [2, 1],
  [3, 2],
  [1, 2],
  [0, 1],
  [2, 3],
] as const

/** `from` drives one comparison with `to`. */
async function sync(
  from: Pick<Store, 'records'>,
  to: Pick<Store, 'records'>,
  options: {
    refused?: RefusedIds
    isOffering?: boolean
    answerBytesMax?: number
    over?: Partial<RecordHoldings>
    turn?: () => Promise<void>
  } = {},
): Promise<SyncResult & { sentBytes: number }> {
  const [ours, theirs] = streamPair()
  let sentBytes = 0
  for (const end of [ours, theirs]) {
    const send = end.send.bind(end)
    end.send = (bytes) => {
      sentBytes += bytes.byteLength
      return send(bytes)
    }
  }
  const frames = new Frames(ours)
  const signal = soon()
  const answering = answerRecords(
    new Frames(theirs),
    { ...holdingsOf(to.records), ...options.over },
    {
      requestsMax: 1_000,
      answerBytesMax: options.answerBytesMax,
      signal: () => signal,
    },
  )
  answering.catch((error: Error) => ours.abort(error))
  const result = await syncWith(new RecordsAsker(frames), from.records, {
    peer: to.records.publisher,
    refused: options.refused ?? new RefusedIds(),
    isOffering: options.isOffering ?? true,
    onReceived: () => {},
    turn: options.turn ?? nextTurn,
    signal,
  })
  await frames.close()
  await answering
  return { ...result, sentBytes }
}

function holdingsOf(records: Records): RecordHoldings {
  return {
    network: records.network,
    now: records.now,
    recount: async () => void Array.from(records.recount()),
    bucketDigests: () => records.bucketDigests(),
    publishers: (buckets) => records.publishers(buckets),
    sliceDigests: (publisher) => records.sliceDigests(publisher),
    positions: (publisher, slice) => records.positions(publisher, slice),
    fetch: (id) => records.fetch(id),
    offer: async (list) => {
      const acceptances = await acceptInTurns(records, list, { turn: nextTurn })
      const accepted = acceptances.filter((one) => one === 'new').length
      return { accepted, refused: acceptances.length - accepted }
    },
    onClock: () => {},
  }
}

function fill({ records }: Store, list: readonly SignedRecord[]): void {
  for (const { bytes } of list) records.accept(bytes)
}

it('records are judged a few at a time, and others have their turn between', async () => {
  const [from, to] = [makeStore(), makeStore()]
  const list = Array.from({ length: 100 }, (_, nth) => recordBy(from.key, { name: `n${nth}`, seq: nth + 1 }).bytes)
  let turns = 0
  const turn = async () => void turns++
  using now = vi.spyOn(performance, 'now').mockReturnValue(0)
  expect(await acceptInTurns(to.records, list, { turn })).toEqual(list.map(() => 'new'))
  expect(turns).toBe(2)
  const large = [201, 202, 203].map((seq) => recordBy(from.key, { seq, body: new Uint8Array(60_000) }).bytes)
  await acceptInTurns(to.records, large, { turn })
  expect(turns).toBe(4)
  let slowMs = 0
  now.mockImplementation(() => (slowMs += 10))
  expect(await acceptInTurns(to.records, list.slice(0, 3), { turn })).toEqual(['known', 'known', 'known'])
  expect(turns).toBe(6)
})

describe('one comparison', () => {
  it('goes on past a record with too many numeric keys, which an earlier agent may hold', async () => {
    using older = makeStore()
    using newer = makeStore()
    const [odd, good] = [
      recordBy(ephemeralNodeKey(), { body: Array(4).fill({ zzzz: 1 }) }),
      recordBy(ephemeralNodeKey()),
    ]
    fill(older, [odd, good])
    const numeric = Buffer.from(Buffer.from(odd.bytes).toString('latin1').replaceAll('zzzz', '1023'), 'latin1')
    vi.spyOn(older.records, 'fetch').mockImplementation((id) => (Buffer.compare(id, odd.id) ? good.bytes : numeric))
    expect(await sync(newer, older)).toMatchObject({ received: 1 })
  })

  it('gets everything in small responses from a peer with a slow link', async () => {
    using one = makeStore()
    using two = makeStore()
    const body = new Uint8Array(15_000)
    fill(
      two,
      Array.from({ length: 10 }, () => recordBy(ephemeralNodeKey(), { body })),
    )
    using asked = vi.spyOn(RecordsAsker.prototype, 'records')
    expect(await sync(one, two, { answerBytesMax: 30_000 })).toMatchObject({ received: 10 })
    expect(asked).toHaveBeenCalledTimes(5)
  })

  it('yields between publishers that are slow to compare', async () => {
    using one = makeStore()
    using two = makeStore()
    fill(
      one,
      Array.from({ length: 10 }, () => recordBy(ephemeralNodeKey())),
    )
    const events: string[] = []
    vi.spyOn(one.records, 'positions').mockImplementation(() => {
      for (const endMs = performance.now() + 6; performance.now() < endMs;);
      events.push('compare')
      return []
    })
    await sync(one, two, { turn: async () => void events.push('turn') })
    expect(events.filter((event) => event === 'compare')).toHaveLength(10)
    expect(events.join()).not.toContain('compare,compare')
  })

  it.each([
    ['stops offering to a peer that refuses most', 1, true],
    ['keeps offering to a peer that accepts a third', 12, false],
  ])('%s', async (_what, accepted, isStopped) => {
    using one = makeStore()
    using two = makeStore()
    const body = new Uint8Array(15_000)
    fill(
      one,
      Array.from({ length: 100 }, () => recordBy(ephemeralNodeKey(), { body })),
    )
    const offer = vi.fn(async ({ length }: Uint8Array[]) => ({ accepted, refused: length - accepted }))
    expect(isDeaf(await sync(one, two, { over: { offer } }))).toBe(isStopped)
    expect(offer).toHaveBeenCalledTimes(isStopped ? 1 : 3)
  })

  it.each([
    ['becomes deaf', true],
    ['is deaf', false],
  ])('offers its own records, then favoured ones, to a peer that %s to the rest', async (_what, isOffering) => {
    using one = makeStore({
      groupOf: (publisher) => (Buffer.compare(publisher, bob.publicKey) === 0 ? '192.0.2' : undefined),
    })
    using two = makeStore()
    const body = new Uint8Array(15_000)
    const issued = START_MS + 2 * ISSUED_AHEAD_MS_MAX
    // The peer knows the stranger, whose other records are too far ahead for its clock.
    for (const store of [one, two]) fill(store, [recordBy(alice)])
    one.records.put({ kind: 'note', name: 'own', body: null, leaseMs: DAY_MS })
    one.clock.at = issued
    const refused = Array.from({ length: 80 }, (_, nth) =>
      recordBy(alice, { name: `n${nth}`, seq: nth + 1, issued, body }),
    )
    fill(one, [...refused, recordBy(bob, { name: 'favoured' }), recordBy(ephemeralNodeKey(), { name: 'other' })])
    const arrived: string[] = []
    two.records.onChange((changes) => arrived.push(...changes.map(({ name }) => name)))
    expect(isDeaf(await sync(one, two, { isOffering }))).toBe(isOffering)
    // Strangers are offered in random order, so the other one may arrive before the peer becomes deaf.
    expect(isOffering ? arrived.slice(0, 2) : arrived).toEqual(['own', 'favoured'])
  })

  it('does not show a stranger by its requests which keys are members', async () => {
    using one = makeStore({ isMember: (publisher) => Buffer.compare(publisher, bob.publicKey) === 0 })
    using two = makeStore()
    fill(two, [recordBy(alice), recordBy(bob)])
    using positions = vi.spyOn(RecordsAsker.prototype, 'positions')
    await sync(one, two)
    expect(positions.mock.calls.map(([keys]) => keys.length)).toEqual([2])
  })

  it('asks for the peer’s own records before those of connected strangers', async () => {
    using one = makeStore({ groupOf: () => '192.0.2' })
    using two = makeStore({ key: bob })
    fill(one, [recordBy(alice)])
    fill(two, [recordBy(alice, { name: 'more' }), recordBy(bob)])
    using positions = vi.spyOn(RecordsAsker.prototype, 'positions')
    await sync(one, two)
    expect(positions.mock.calls[0]?.[0].map((key) => Buffer.compare(key, bob.publicKey))).toEqual([0])
  })

  it('offers its own records ahead of a connected stranger’s, and stops when those are refused', async () => {
    using one = makeStore({ groupOf: () => '192.0.2' })
    using two = makeStore()
    const body = new Uint8Array(15_000)
    const issued = START_MS + 2 * ISSUED_AHEAD_MS_MAX
    for (const store of [one, two]) fill(store, [recordBy(alice)])
    one.records.put({ kind: 'note', name: 'own', body: null, leaseMs: DAY_MS })
    one.clock.at = issued
    fill(
      one,
      Array.from({ length: 80 }, (_, nth) => recordBy(alice, { name: `n${nth}`, seq: nth + 1, issued, body })),
    )
    expect(await sync(one, two, { isOffering: false })).toMatchObject({ accepted: 1, refused: 35 })
  })

  it('gives each what the other had', async () => {
    using one = makeStore()
    using two = makeStore()
    fill(one, [recordBy(alice, { name: 'a' }), recordBy(alice, { name: 'b', seq: 2 })])
    fill(two, [recordBy(bob), recordBy(alice, { name: 'c', seq: 3 })])
    expect(await sync(one, two)).toMatchObject({ received: 2, accepted: 2, refused: 0, clockOffsetMs: 0 })
    expect(stateOf(one)).toBe(stateOf(two))
    expect(one.records.list('note').toArray()).toHaveLength(4)
  })

  it('costs one small exchange when both agree', async () => {
    using one = makeStore()
    using two = makeStore()
    for (const store of [one, two]) fill(store, [recordBy(alice)])
    const { sentBytes, ...result } = await sync(one, two)
    expect(result).toMatchObject({ received: 0, accepted: 0 })
    expect(sentBytes).toBeLessThan(4_300)
  })

  it('moves a replaced record in one direction only', async () => {
    using one = makeStore()
    using two = makeStore()
    const large = new Uint8Array(60_000)
    fill(one, [recordBy(alice, { seq: 2, body: large })])
    fill(two, [recordBy(alice, { seq: 1, body: large })])
    const { sentBytes } = await sync(one, two)
    expect(stateOf(one)).toBe(stateOf(two))
    expect(two.records.list('note').toArray()[0]?.seq).toBe(2)
    expect(sentBytes).toBeLessThan(66_000)
    fill(one, [recordBy(alice, { seq: 3, body: large })])
    expect((await sync(two, one)).sentBytes).toBeLessThan(66_000)
    expect(stateOf(one)).toBe(stateOf(two))
  })

  it('carries deletions', async () => {
    using one = makeStore()
    using two = makeStore()
    fill(one, [recordBy(alice, { seq: 1 })])
    fill(two, [recordBy(alice, { seq: 1 }), recordBy(alice, { seq: 2, deleted: true })])
    await sync(one, two)
    expect(one.records.list('note').toArray()).toEqual([])
    expect(stateOf(one)).toBe(stateOf(two))
  })

  it('hands over thousands of records of many sizes', async () => {
    using one = makeStore()
    using two = makeStore()
    const some = Array.from({ length: 900 }, (_, nth) =>
      recordBy(alice, { name: `n${nth}`, seq: nth, body: new Uint8Array(nth % 50 === 0 ? 50_000 : 100) }),
    )
    fill(one, some)
    fill(
      one,
      Array.from({ length: 300 }, (_, nth) => recordBy(ephemeralNodeKey(), { name: `m${nth}` })),
    )
    fill(
      two,
      Array.from({ length: 900 }, (_, nth) => recordBy(bob, { name: `n${nth}`, seq: nth })),
    )
    expect(await sync(two, one)).toMatchObject({ received: 1_200, accepted: 900 })
    expect(stateOf(one)).toBe(stateOf(two))
  })

  it('agrees about a publisher who said too much', async () => {
    using one = makeStore()
    using two = makeStore()
    const all = Array.from({ length: 2_000 }, (_, nth) => recordBy(alice, { name: `n${nth}`, seq: nth }))
    fill(one, all.slice(0, 1_500))
    fill(two, all.slice(700))
    await sync(one, two)
    expect(stateOf(one)).toBe(stateOf(two))
    expect(one.records.counts().records).toBe(PUBLISHER_RECORDS_MAX)
  })

  it('tells the difference of the clocks, and leaves alone what only one of them believes', async () => {
    using one = makeStore()
    using two = makeStore({ clock: clockAt(START_MS + 3 * ISSUED_AHEAD_MS_MAX) })
    fill(two, [
      recordBy(alice, { issued: START_MS + 2 * ISSUED_AHEAD_MS_MAX, name: 'future' }),
      recordBy(alice, { seq: 1, name: 'fine' }),
    ])
    fill(one, [recordBy(bob, { leaseMs: MINUTE_MS })])
    const refused = new RefusedIds()
    const first = await sync(one, two, { refused })
    expect(first).toMatchObject({ received: 1, accepted: 0, refused: 1 })
    expect(first.clockOffsetMs).toBe(3 * ISSUED_AHEAD_MS_MAX)
    const again = await sync(one, two, { refused, isOffering: false })
    expect(again).toMatchObject({ received: 0, accepted: 0, refused: 0 })
    expect(again.sentBytes).toBeLessThan(5_000)
  })

  it('stops at a peer of another network', async () => {
    using one = makeStore()
    using two = makeStore({ network: new Uint8Array(32) })
    await expect(sync(one, two)).rejects.toThrow('refused')
  })

  it('stops at a peer that sends what is no record', async () => {
    using one = makeStore()
    using two = makeStore()
    const record = recordBy(alice)
    fill(two, [record, recordBy(bob)])
    const forged = Buffer.from(record.bytes)
    forged.fill(0, 0, 64)
    await expect(sync(one, two, { over: { fetch: () => forged } })).rejects.toMatchObject({ code: 'bad-signature' })
    await expect(sync(one, two, { over: { fetch: () => new Uint8Array(9) } })).rejects.toMatchObject({
      code: 'malformed',
    })
    expect(one.records.counts().records).toBe(0)
  })

  it('ends although a peer names records that it does not hand over', async () => {
    using one = makeStore()
    using two = makeStore()
    fill(two, [recordBy(alice)])
    expect(await sync(one, two, { over: { fetch: () => undefined } })).toMatchObject({ received: 0 })
  })
})

describe('any stores that compare with each other', () => {
  const said = fc.record({
    who: fc.nat(2),
    name: fc.constantFrom('a', 'b', 'c', 'd'),
    seq: fc.integer({ min: 1, max: 6 }),
    leaseMs: fc.constantFrom(MINUTE_MS, 2 * DAY_MS),
    body: fc.constantFrom(0, 1, undefined),
    where: fc.uniqueArray(fc.nat(3), { minLength: 1, maxLength: 4 }),
  })

  it('agree with one that saw everything, whoever saw what, in whatever order they meet', async () => {
    await fc.assert(
      fc.property(
        fc.array(said, { maxLength: 25 }),
        fc.array(fc.tuple(fc.nat(3), fc.nat(3)), { maxLength: 6 }),
        async (list, meetings) => {
          const stores = [makeStore(), makeStore(), makeStore(), makeStore()]
          using all = makeStore()
          for (const { who, body, where, ...rest } of list) {
            const record = recordBy(
              keys[who] ?? alice,
              body === undefined ? { ...rest, deleted: true } : { ...rest, body },
            )
            all.records.accept(record.bytes)
            for (const at of where) stores[at]?.records.accept(record.bytes)
          }
          const meet = async (from: number, to: number) => {
            const [one, other] = [stores[from], stores[to]]
            if (one && other && one !== other) await sync(one, other)
          }
          for (const [from, to] of meetings) await meet(from, to)
          for (const [from, to] of LINE) await meet(from, to)
          for (const store of stores) {
            expect(stateOf(store)).toBe(stateOf(all))
            store[Symbol.dispose]()
          }
        },
      ),
      { numRuns: 40 },
    )
  })

  /**
   * A publisher says, replaces and takes back things while time goes by; two stores with clocks that are minutes off meet it and each
   * other now and then. What either of them once saw replaced never comes back.
   */
  it('never bring back what was replaced or taken back, even when it has expired', async () => {
    const put = fc.record({ do: fc.constant('put' as const), leaseMs: fc.constantFrom(MINUTE_MS, DAY_MS) })
    const remove = fc.constant({ do: 'remove' as const })
    const wait = fc.record({ do: fc.constant('wait' as const), ms: fc.constantFrom(2 * MINUTE_MS, 20 * MINUTE_MS) })
    const pairs = [
      [0, 1],
      [0, 2],
      [1, 2],
      [2, 1],
    ] as const
    const meet = fc.record({ do: fc.constant('meet' as const), pair: fc.constantFrom(...pairs) })
    const action = fc.oneof(put, remove, wait, { arbitrary: meet, weight: 4 })
    await fc.assert(
      fc.property(fc.array(action, { minLength: 30, maxLength: 60 }), async (actions) => {
        const stores = [0, 4, -4].map((minutes) => makeStore({ clock: clockAt(START_MS + minutes * MINUTE_MS) }))
        const [publisher] = stores
        if (!publisher) return
        const highest = stores.map(() => new Map<string, number>())
        for (const act of actions) {
          if (act.do === 'put') publisher.records.put({ kind: 'note', name: 'a', body: 0, leaseMs: act.leaseMs })
          else if (act.do === 'remove') publisher.records.remove('note', 'a')
          else if (act.do === 'wait') for (const { clock } of stores) clock.at += act.ms
          else {
            const [from, to] = act.pair.map((at) => stores[at])
            if (from && to) await sync(from, to)
          }
          for (const [nth, { records }] of stores.entries()) {
            for (const position of records.positions(publisher.key.publicKey)) {
              const tag = Buffer.from(position.tag).toString('hex')
              expect(position.seq).toBeGreaterThanOrEqual(highest[nth]?.get(tag) ?? 0)
              highest[nth]?.set(tag, position.seq)
            }
          }
        }
        for (const store of stores) store[Symbol.dispose]()
      }),
      { numRuns: 60 },
    )
  })
})

describe('stores of a closed network', () => {
  const network = new TestNetwork(START_MS)
  const note = (key: typeof alice, said = {}) => recordBy(key, { network: network.id, ...said })

  it('hand over a member record before the rest, which is nothing without it', async () => {
    using one = makeClosedStore(network)
    using two = makeClosedStore(network)
    const older = memberRecord(network, alice, undefined, { seq: 1 })
    fill(one, [older, note(alice, { seq: 2 }), note(alice, { name: 'b', seq: 3 })])
    using three = makeClosedStore(network)
    expect(await sync(two, one, { refused: two.refused })).toMatchObject({ received: 4, refused: 0 })
    expect(await sync(one, three, { refused: one.refused })).toMatchObject({ refused: 0 })
    expect([stateOf(two), stateOf(three)].map((state) => state.length)).toEqual([8_192, 8_192])
    expect(three.records.list('note').toArray()).toHaveLength(2)
  })

  it('do not fetch a stranger’s records again, until the members change', async () => {
    using one = makeClosedStore(network)
    using two = makeClosedStore(network)
    fill(two, [memberRecord(network, alice), note(alice, { body: new Uint8Array(50_000) })])
    one.membership.learn(revocationOf(network, alice.publicKey))
    // The first brings a new member, the other node: what was refused meanwhile is tried once more.
    for (const _ of [1, 2]) await sync(one, two, { refused: one.refused })
    expect(one.records.positions(alice.publicKey)).toEqual([])
    const again = await sync(one, two, { refused: one.refused, isOffering: false })
    expect(again.sentBytes).toBeLessThan(6_000)
    // What was refused may have been that of somebody who is a member now.
    fill(one, [memberRecord(network, bob)])
    const third = await sync(one, two, { refused: one.refused, isOffering: false })
    expect(third.sentBytes).toBeGreaterThan(50_000)
  })

  it('remember no refusal from before the members changed', async () => {
    using one = makeClosedStore(network)
    using two = makeClosedStore(network)
    const record = note(two.key)
    fill(two, [record])
    const { records, refused } = one
    const racing = {
      takes: () => true,
      isClosed: true,
      has: () => false,
      ...holdingsOf(records),
      recount: () => records.recount(),
      acceptAll: (list: readonly Uint8Array[]) => {
        const acceptances = list.map(() => 'refused:stranger' as const)
        refused.forget()
        return acceptances
      },
    }
    await sync({ records: racing as unknown as Records }, two, { refused, isOffering: false })
    expect(refused.has(record.id, two.records)).toBe(false)
  })

  /** What people there are, and what each said; the first of each list makes it a member, or not. */
  const [ending, revoked, stranger, voided] = Array.from({ length: 4 }, () => ephemeralNodeKey())
  const people = [alice, bob, ending, revoked, stranger, voided].filter((key) => key !== undefined)
  const delegate = ephemeralNodeKey()
  const chainOf = (key: typeof alice) => {
    if (key === stranger) return new TestNetwork(START_MS).certify(key.publicKey)
    if (key === ending) return lasting(network, key, { notAfter: START_MS + 10 * MINUTE_MS })
    if (key === voided) return network.certify(key.publicKey, {}, delegate, network.delegate(delegate.publicKey))
    return lasting(network, key)
  }
  const said = people.map((key) => [
    memberRecord(network, key, chainOf(key), { seq: 2 }),
    ...[1, 3, 4].map((seq) => note(key, { name: `n${seq % 2}`, seq })),
    note(key, { name: 'gone', seq: 5, deleted: true }),
  ])
  const revocations = [
    revocationOf(network, people[3]?.publicKey ?? new Uint8Array(32)),
    revocationOf(network, delegate.publicKey, 'issuer'),
  ]
  const nodes = [0, 1, 2, 3].map(() => ephemeralNodeKey())

  it('agree on the records of members, whoever heard of what first, and none keeps those of others', async () => {
    const heard = fc.record({ at: fc.nat(3), who: fc.nat(people.length - 1), nth: fc.nat(4) })
    const moment = fc.oneof(
      { weight: 8, arbitrary: heard.map((what) => ({ do: 'hear' as const, ...what })) },
      { weight: 2, arbitrary: fc.tuple(fc.nat(3), fc.nat(3)).map(([at, to]) => ({ do: 'meet' as const, at, to })) },
      { weight: 1, arbitrary: fc.tuple(fc.nat(3), fc.nat(1)).map(([at, nth]) => ({ do: 'learn' as const, at, nth })) },
      { weight: 1, arbitrary: fc.constantFrom(2, 6).map((minutes) => ({ do: 'wait' as const, at: 0, minutes })) },
    )
    await fc.assert(
      fc.property(
        fc.array(moment, { maxLength: 40 }),
        fc.array(fc.nat(3), { minLength: people.length, maxLength: people.length }),
        async (moments, homes) => {
          const clock = clockAt()
          const stores = nodes.map((key) => makeClosedStore(network, { key, clock, chain: lasting(network, key) }))
          const at = (nth: number) => stores[nth] as ClosedStore
          for (const one of moments) {
            if (one.do === 'hear')
              fill(
                at(one.at),
                [said[one.who]?.[one.nth]].filter((record) => record !== undefined),
              )
            else if (one.do === 'learn') at(one.at).membership.learn(revocations[one.nth] as Uint8Array)
            else if (one.do === 'wait') clock.at += one.minutes * MINUTE_MS
            else if (one.at !== one.to) await sync(at(one.at), at(one.to), { refused: at(one.at).refused })
          }
          // Everybody has a friend who hears all of it, and the revocations reach all nodes.
          for (const [who, home] of homes.entries()) fill(at(home), said[who] ?? [])
          clock.at = START_MS + 20 * MINUTE_MS
          for (const { membership, members } of stores) {
            for (const bytes of revocations) membership.learn(bytes)
            members.sweep()
          }
          for (const [from, to] of LINE) await sync(at(from), at(to), { refused: at(from).refused })
          for (const store of stores) {
            expect(stateOf(store)).toBe(stateOf(at(0)))
            const has = people.map(({ publicKey }) => store.records.positions(publicKey).length)
            expect(has).toEqual([4, 4, 0, 0, 0, 0])
          }
          for (const store of stores) store[Symbol.dispose]()
        },
      ),
      { numRuns: 40 },
    )
  })
})

describe('a member with more listings than fit in one list', () => {
  const network = new TestNetwork(START_MS)
  const COUNT = 1_500
  const list = ({ records }: Store, count = COUNT) => {
    for (let nth = 0; nth < count; nth++) records.put({ kind: 'artifact', name: `n${nth}`, body: 1, leaseMs: DAY_MS })
  }

  it('is replicated in full, then by its changes, until its records expire', async () => {
    const clock = clockAt()
    using large = makeClosedStore(network, { clock })
    using newcomer = makeClosedStore(network, { clock })
    list(large)
    await sync(newcomer, large)
    expect(newcomer.records.list('artifact').toArray()).toHaveLength(COUNT)
    expect((await sync(newcomer, large)).sentBytes).toBeLessThan(5_000)

    large.records.remove('artifact', 'n1400')
    list(large, 1_100)
    expect(await sync(large, newcomer)).toMatchObject({ received: 0, accepted: 1_101 })
    expect(stateOf(newcomer)).toBe(stateOf(large))

    clock.at += DAY_MS
    await until(() => stateOf(newcomer) === stateOf(large), 30_000)
  })

  it('does not ask for slices of a peer that may not know them', async () => {
    using large = makeClosedStore(network)
    using early = makeClosedStore(network)
    list(large)
    await sync(large, early, { over: { sliceDigests: () => expect.unreachable() } })
    expect(early.members.isMember(large.key.publicKey)).toBe(true)
    expect(early.records.list('artifact').toArray()).toHaveLength(PUBLISHER_RECORDS_MAX - 1)
  })

  it('loses its other records at once when revoked, and its listings in batches', async () => {
    using large = makeClosedStore(network)
    using other = makeClosedStore(network)
    list(large)
    large.records.put({ kind: 'note', name: 'a', body: 1, leaseMs: DAY_MS })
    await sync(other, large)
    other.membership.learn(revocationOf(network, large.key.publicKey))
    expect(other.records.list('note').toArray()).toEqual([])
    await until(() => other.records.list('artifact').toArray().length === 0)
    expect(await sync(other, large, { over: { sliceDigests: () => expect.unreachable() } })).toMatchObject({
      received: 0,
    })
  })
})

it('still fetches a record after a peer has sent another in its place', async () => {
  using here = makeStore()
  using there = makeStore()
  const [known, wanted] = [recordBy(alice), recordBy(bob)]
  here.records.accept(known.bytes)
  there.records.accept(wanted.bytes)
  const refused = new RefusedIds()
  await sync(here, there, { refused, over: { fetch: () => known.bytes } })
  expect(await sync(here, there, { refused })).toMatchObject({ received: 1 })
})

it('fetches a refused record again once its publisher connects, and not before', async () => {
  let isConnected = false
  using here = makeStore({ groupOf: () => (isConnected ? '192.0.2' : undefined) })
  using there = makeStore()
  const record = recordBy(alice)
  there.records.accept(record.bytes)
  const refused = new RefusedIds()
  refused.add(record, here.records)
  expect(await sync(here, there, { refused })).toMatchObject({ received: 0 })
  isConnected = true
  expect(await sync(here, there, { refused })).toMatchObject({ received: 1 })
})

it('a crowded store compares a sample of the publishers, and always the two nodes’ own records', async () => {
  using a = makeStore({ key: alice })
  using b = makeStore({ key: bob })
  vi.spyOn(a.records, 'isCrowded', 'get').mockReturnValue(true)
  for (let nth = 0; nth < 500; nth++) b.records.accept(recordBy(ephemeralNodeKey()).bytes)
  const [ours, theirs] = [recordBy(alice), recordBy(bob)]
  a.records.accept(ours.bytes)
  b.records.accept(theirs.bytes)
  expect((await sync(a, b)).received).toBeLessThan(150)
  expect([a.records.has(theirs.id), b.records.has(ours.id)]).toEqual([true, true])
})

it('a crowded store rarely lists a bucket that is full of chosen keys, even its peer’s', async () => {
  using a = makeStore({ key: alice })
  using b = makeStore({ key: bob })
  vi.spyOn(a.records, 'isCrowded', 'get').mockReturnValue(true)
  const crowd = Array(1_000).fill({ publisher: bob.publicKey, count: 1, digest: new Uint8Array(1) })
  vi.spyOn(a.records, 'publishers').mockReturnValue(crowd)
  const listed = vi.spyOn(b.records, 'publishers')
  for (let nth = 0; nth < 40; nth++) {
    b.records.accept(recordBy(bob, { name: `new-${nth}` }).bytes)
    expect(await sync(a, b)).toMatchObject({ received: 1 })
  }
  expect(listed.mock.calls.length).toBeLessThan(20)
})

it('stops fetching strangers’ records that it refuses, and reaches the others in later syncs', async () => {
  using a = makeStore({ key: alice })
  using b = makeStore({ key: bob })
  const honest = recordBy(ephemeralNodeKey())
  b.records.accept(honest.bytes)
  for (let nth = 0; nth < 200; nth++) b.records.accept(recordBy(ephemeralNodeKey(), { body: 'x'.repeat(50_000) }).bytes)
  const acceptAll = a.records.acceptAll.bind(a.records)
  const judge = vi
    .spyOn(a.records, 'acceptAll')
    .mockImplementation((list) =>
      list.flatMap((bytes) => (bytes.byteLength > 1_000 ? 'refused:bounds' : acceptAll([bytes]))),
    )
  const refused = new RefusedIds()
  await sync(a, b, { refused })
  expect(judge.mock.calls.flatMap(([list]) => list).length).toBeLessThan(50)
  for (let nth = 0; nth < 40; nth++) await sync(a, b, { refused })
  expect(a.records.has(honest.id)).toBe(true)
})

it('reports an offer that fails after new records were stored, so that they are passed on', async () => {
  using store = makeStore()
  const [offer, onCutShort] = [[recordBy(alice).bytes, Uint8Array.of(0)], vi.fn()]
  for (const _ of [1, 2])
    await expect(acceptInTurns(store.records, offer, { turn: nextTurn, onCutShort })).rejects.toThrow('malformed')
  expect(onCutShort).toHaveBeenCalledOnce()
})

it('exchanges what the two nodes publish during a long sync before the rest of strangers’ records', async () => {
  vi.useFakeTimers({ toFake: ['performance'] })
  onTestFinished(() => void vi.useRealTimers())
  using ours = makeStore()
  using theirs = makeStore()
  const flood = Array.from({ length: 200 }, (_, nth) => recordBy(alice, { name: `n${nth}` }))
  for (const { bytes } of flood) theirs.records.accept(bytes)
  const arrived: string[] = []
  ours.records.onChange((changes) => arrived.push(...changes.map(({ name }) => name)))
  const turn = async () => {
    await nextTurn()
    if (arrived.length === 0 || arrived.includes('ours')) return
    ours.records.put({ kind: 'note', name: 'ours', body: {}, leaseMs: DAY_MS })
    theirs.records.put({ kind: 'note', name: 'theirs', body: {}, leaseMs: DAY_MS })
    vi.advanceTimersByTime(5_000)
  }
  await sync(ours, theirs, { turn })
  expect(arrived.slice(0, 100)).toContain('theirs')
  expect(stateOf(ours)).toEqual(stateOf(theirs))
})
