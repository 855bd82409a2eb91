/** Pinned artifacts and the notes on blobs: what they say, and that they survive what happens to the agent. */
import { hash } from 'node:crypto'
import { setImmediate as nextTurn } from 'node:timers/promises'
import { describe, expect, test, vi } from 'vitest'
import { OPEN_NETWORK_ID } from '../../../../../agent/engine/content/publication-key.ts'
import { BlobNotes } from '../../../../../agent/engine/content/store/blob-notes.ts'
import { PinTotals } from '../../../../../agent/engine/content/store/pin-totals.ts'
import { Pins } from '../../../../../agent/engine/content/store/pins.ts'
import { migrate } from '../../../../../agent/engine/state/database.ts'
import { SCHEMA_VERSIONS } from '../../../../../agent/engine/state/schema.ts'
import { pattern } from '../../../../protocols/pieces/pattern.ts'
import { digestOf, never, Store } from '../peers.ts'

const HOME = 'ab'.repeat(32)
const hello = { network: OPEN_NETWORK_ID, cid: 'c1', name: 'hello', type: 'file', sizeBytes: 1_000 } as const
const root = '/nix/store/0c0n4bqrmk2bmnmzsl2rg7a2hx3vc1dd-hello-2.12'

const pinsOf = (store: Store) => new Pins({ db: store.db, index: store.index, blobs: store.blobs, now: () => 5 })

describe('pinned artifacts', () => {
  test('keep their blobs whatever the quota, across restarts, until they are unpinned', async () => {
    using store = new Store({ quotaBytes: 2_000 })
    const { digest } = await store.blobs.write(undefined, [pattern(1_500)], never)
    await pinsOf(store).add(hello, [digest])
    using after = store.reopened({ quotaBytes: 2_000 })
    const pins = pinsOf(after)
    expect(pins.list()).toEqual([{ ...hello, pinnedMs: 5 }])
    expect(pins.blobsOf(hello)).toEqual([digest])
    await expect(after.blobs.write(undefined, [pattern(1_000, 2)], never)).rejects.toMatchObject({ code: 'limit' })
    expect(await pins.remove('hello')).toMatchObject(hello)
    expect(after.blobs.has(digest)).toBe(true)
    await after.blobs.write(undefined, [pattern(1_000, 2)], never)
    expect(after.blobs.has(digest)).toBe(false)
    expect(pins.list()).toEqual([])
  })

  test('share blobs, each with its own reason', async () => {
    using store = new Store()
    const { digest } = await store.blobs.write(undefined, [pattern(10)], never)
    const pins = pinsOf(store)
    await pins.add(hello, [digest])
    await pins.add({ ...hello, cid: 'c2', name: 'other' }, [digest])
    await pins.remove('hello')
    expect(store.index.pins(digest)).toEqual([`pin:${OPEN_NETWORK_ID}/c2`])
    expect(pins.pinnedFor(`pin:${OPEN_NETWORK_ID}/c2`)?.name).toBe('other')
    expect(pins.pinnedFor('published')).toBeUndefined()
  })

  test('pinned again are one, with the blobs of the second time', async () => {
    using store = new Store()
    const pins = pinsOf(store)
    await pins.add(hello, ['a', 'b'])
    await pins.add({ ...hello, version: 1 }, ['b'])
    expect(pins.list()).toMatchObject([{ version: 1 }])
    expect(pins.blobsOf(hello)).toEqual(['b'])
    expect(pins.absentOf(hello)).toEqual(['b'])
  })

  test('that share names, versions or content are removed one at a time', async () => {
    using store = new Store()
    const pins = pinsOf(store)
    await pins.add({ ...hello, version: 1 }, ['a', 'signatures'])
    await pins.add({ ...hello, version: 3 }, ['a', 'signatures'])
    await pins.add({ ...hello, version: 1, name: 'other' }, ['a'])
    await pins.add({ ...hello, version: 1, cid: 'c2' }, ['b'])
    await expect(pins.remove('c1')).rejects.toMatchObject({ next: 'Choose one: hello@1:c1 or hello@3 or other.' })
    for (const ref of ['other', 'hello@1:c1', 'hello@3']) {
      expect(pins.blobsOf(hello)).toEqual(['a', 'signatures'])
      await pins.remove(ref)
    }
    expect([pins.blobsOf(hello), pins.list()]).toMatchObject([[], [{ cid: 'c2' }]])
  })

  test('survive the upgrade that added versions', () => {
    using store = new Store()
    const versions = SCHEMA_VERSIONS as Record<string, number>
    {
      using _older = vi.spyOn(versions, 'artifact-pins', 'get').mockReturnValue(1)
      migrate(store.db, 'artifact-pins', [
        `CREATE TABLE artifact_pins (network, cid, name, type, size_bytes, root, path_count, pinned_ms);
         INSERT INTO artifact_pins VALUES ('${OPEN_NETWORK_ID}', 'c1', 'hello', 'file', 1000, NULL, NULL, 5)`,
      ])
    }
    store.index.pin('a', `pin:${OPEN_NETWORK_ID}/c1`)
    const pins = pinsOf(store)
    expect([pins.list(), pins.blobsOf(hello)]).toEqual([[{ ...hello, pinnedMs: 5 }], ['a']])
  })

  test('are named by CID, name, publisher and name, or store path; several are asked back', async () => {
    using store = new Store()
    const pins = pinsOf(store)
    await pins.add({ ...hello, type: 'nix', root, pathCount: 2, publisher: 'apple' }, [])
    const publishers = { isPublisher: (typed: string, peerId: string) => typed === peerId }
    for (const ref of ['hello', 'apple/hello', 'c1', root])
      expect(pins.find(ref, undefined, publishers)).toHaveLength(1)
    await expect(pins.remove('nope')).rejects.toThrow(expect.objectContaining({ code: 'not-found' }) as Error)
    await pins.add({ ...hello, cid: 'c2' }, [])
    expect(pins.find('pear/hello', undefined, publishers)).toEqual([])
    await expect(pins.remove('hello')).rejects.toThrow(
      expect.objectContaining({ code: 'usage', next: 'Choose one: c1 or c2.' }) as Error,
    )
    await pins.add({ ...hello, network: HOME }, [])
    await expect(pins.remove('c1')).rejects.toThrow(
      expect.objectContaining({ next: expect.stringContaining('--network') }) as Error,
    )
    expect(await pins.remove('c1', HOME)).toMatchObject({ network: HOME })
    // Whoever publishes something under the name of a CID does not keep that from being unpinned.
    await pins.add({ ...hello, cid: 'c3', name: 'c1' }, [])
    expect(await pins.remove('c1')).toMatchObject({ cid: 'c1' })
  })

  test('of a network that was left go, and what is here for them only', async () => {
    using store = new Store()
    const pins = pinsOf(store)
    const [{ digest }, both] = [
      await store.blobs.write(undefined, [pattern(10)], never),
      await store.blobs.write(undefined, [pattern(11)], never),
    ]
    await pins.add({ ...hello, network: HOME }, [digest, both.digest])
    await pins.add(hello, [both.digest])
    expect(pins.networks()).toEqual(new Set([HOME, OPEN_NETWORK_ID]))
    pins.forgetNetwork(HOME)
    expect([digest, both.digest].map((one) => store.blobs.has(one))).toEqual([false, true])
    expect(pins.networks()).toEqual(new Set([OPEN_NETWORK_ID]))
  })

  test('give nobody a right to be given their blobs', async () => {
    using store = new Store()
    const { digest } = await store.blobs.write(undefined, [pattern(10)], never)
    await pinsOf(store).add({ ...hello, network: HOME }, [digest])
    expect([...store.blobs.networksOf(digest)]).toEqual([])
  })
})

describe('a large pinned artifact', () => {
  const many = Array.from({ length: 2_000 }, (_, nth) => hash('sha256', String(nth)))
  /** Makes each step seem to take a millisecond. */
  const slowSteps = (nowMs = performance.now()) => vi.spyOn(performance, 'now').mockImplementation(() => nowMs++)

  test('is pinned and unpinned over several turns, and listed only while it is complete', async () => {
    using store = new Store()
    using _clock = slowSteps()
    const pins = pinsOf(store)
    for (const [change, end] of [
      [() => pins.add(hello, many), many.length],
      [() => pins.remove('hello'), 0],
    ] as const) {
      const done = change()
      const listed = new Set<number>()
      for (; pins.countsOf(hello).blobs !== end; await nextTurn())
        if (pins.countsOf(hello).blobs % many.length !== 0) listed.add(pins.list().length)
      await done
      expect([...listed]).toEqual([0])
    }
  })

  test('is complete if it is pinned again while it is being unpinned', async () => {
    using store = new Store()
    const pins = pinsOf(store)
    await pins.add(hello, many)
    using _clock = slowSteps()
    const last = many.toSorted().slice(-1)
    await Promise.all([pins.remove('hello'), pins.add(hello, last)])
    expect([pins.list().length, pins.blobsOf(hello)]).toEqual([1, last])
  })

  test('leaves no pins behind if its network is left half-way', async () => {
    using store = new Store()
    using _clock = slowSteps()
    const pins = pinsOf(store)
    const adding = pins.add(hello, many)
    while (pins.countsOf(hello).blobs === 0) await nextTurn()
    pins.forgetNetwork(hello.network)
    await expect(adding).rejects.toMatchObject({ code: 'cancelled' })
    expect([pins.list(), store.index.pinReasons('')]).toEqual([[], []])
  })

  test('leaves no pins behind after a crash half-way', async () => {
    using store = new Store()
    await pinsOf(store).add(hello, ['a'])
    store.index.pin('a', `pin:${HOME}/unfinished`)
    using after = store.reopened()
    pinsOf(after)
    expect(after.index.pins('a')).toEqual([`pin:${OPEN_NETWORK_ID}/c1`])
  })
})

test('the totals of pins follow every change, and start from what an older agent left', () => {
  using store = new Store()
  const { index, db } = store
  for (let step = 0; step < 500; step++) {
    const [what = 0, blob = 0, why = 0] = hash('sha256', String(step), 'buffer')
    const [digest, reason] = [`d${blob % 4}`, ['a', 'b', 'temporary:c'][why % 3] ?? '']
    const changes = [
      () => index.put({ digest, sizeBytes: 2 ** (blob % 4), usedMs: step }),
      () => index.drop(digest),
      () => index.pin(digest, reason),
      () => index.unpin(digest, reason),
      () => index.setPins(reason, [digest, 'd0']),
    ]
    changes[what % changes.length]?.()
    if (step % 100 === 50) {
      for (const name of ['pin', 'reason', 'unpin', 'put', 'drop']) db.exec(`DROP TRIGGER content_totals_${name}`)
      db.exec(
        "DROP TABLE content_pinned; DROP TABLE content_reasons; DELETE FROM schema_versions WHERE part = 'content-totals'",
      )
      new PinTotals(db)
    }
    const kept = [...index.digests()].filter((one) => index.pins(one).length > 0)
    expect(index.pinnedBytes()).toBe(kept.reduce((sum, one) => sum + (index.get(one)?.sizeBytes ?? 0), 0))
    expect(index.pinTotals.counts('a')).toEqual({ blobs: index.pinned('a').length, absent: index.absent('a').length })
    expect(index.incomplete('')).toEqual(['a', 'b'].filter((one) => index.absent(one).length > 0))
  }
})

test('the last use of a blob in the open network is recorded only so often, unlike that of others', async () => {
  // The budget refills with time, and would then allow one of the last uses.
  using _stopped = vi.spyOn(Date, 'now').mockReturnValue(Date.now())
  using store = new Store()
  const open = (await store.blobs.write(undefined, [pattern(10)], never)).digest
  const closed = (await store.blobs.write(undefined, [pattern(20)], never)).digest
  store.index.addFetched(open, OPEN_NETWORK_ID)
  store.index.addFetched(closed, HOME)
  for (let usedMs = 1; usedMs <= 20_000; usedMs++) store.index.touch(open, usedMs)
  store.index.touch(closed, 10_000)
  expect(store.index.get(open)?.usedMs).toBeLessThan(19_000)
  expect(store.index.get(closed)?.usedMs).toBe(10_000)
})

describe('notes', () => {
  test('say since when a blob is here, and what it is; they go with it', async () => {
    let now = 1_000
    using store = new Store({ now: () => now })
    const { digest } = digestOf(pattern(10))
    store.index.notes.name(digest, 'hello')
    await store.blobs.write(undefined, [pattern(10)], never)
    now = 2_000_000
    await store.blobs.write(undefined, [pattern(10)], never)
    const { notes } = store.index
    expect(notes.get(digest)).toMatchObject({ sinceMs: 1_000, what: 'hello' })
    expect(notes.named('hello')).toEqual([digest])
    store.index.drop(digest)
    expect(notes.get(digest)).toMatchObject({ sinceMs: undefined, what: undefined })
  })

  test('count servings in memory, and write them down once a minute and at the end', async () => {
    let now = 0
    using store = new Store()
    const { digest } = await store.blobs.write(undefined, [pattern(10)], never)
    const changes = () => (store.db.prepare('SELECT total_changes() AS n').get() as { n: number }).n
    const before = changes()
    {
      using notes = new BlobNotes(store.db, () => now)
      for (let piece = 0; piece < 500; piece++) notes.served(digest, 100, piece % 100 === 0)
      expect(changes()).toBe(before)
      expect(notes.get(digest).served).toEqual({ times: 5, bytes: 50_000, lastMs: 0 })
      now = 61_000
      notes.served(digest, 1, false)
      expect(changes()).toBe(before + 1)
      notes.served(digest, 1, false)
      expect(changes()).toBe(before + 1)
    }
    using after = store.reopened()
    expect(after.index.notes.get(digest).served).toEqual({ times: 5, bytes: 50_002, lastMs: 61_000 })
  })

  test('stop writing counts down when strangers have caused too many writes', () => {
    using store = new Store()
    store.db.exec('PRAGMA synchronous = OFF')
    let now = 0
    using notes = new BlobNotes(store.db, () => now)
    const written = () => store.db.prepare("SELECT times FROM content_notes WHERE digest = 'a'").get()?.times
    // Each fills a page, so a round writes over 8 MB.
    const digests = ['a', ...Array.from({ length: 1_000 }, (_, nth) => `${nth}`.padEnd(3_000))]
    for (let round = 0; round < 20; round++) for (const digest of digests) notes.served(digest, 1, true)
    expect(written()).toBeLessThan(20)
    now += 24 * 3_600_000
    notes.served('a', 1, true)
    expect(written()).toBe(21)
  })

  test('of what is not in the blob directory stay as long as it is somewhere', async () => {
    using store = new Store()
    const { notes } = store.index
    const { digest } = await store.blobs.write(undefined, [pattern(10)], never)
    for (const one of [digest, 'aa', 'bb']) notes.name(one, 'what')
    notes.served('cc', 1, true)
    notes.sweep((one) => one === 'aa')
    notes.flush()
    expect(notes.named('what').sort()).toEqual([digest, 'aa'].sort())
    expect(notes.get('cc').served.bytes).toBe(0)
  })

  test('are there for what was here before there were notes', async () => {
    using store = new Store()
    const { digest } = await store.blobs.write(undefined, [pattern(10)], never)
    store.db.exec(`DROP TABLE content_notes; DROP TRIGGER content_notes_new; DROP TRIGGER content_notes_gone;
      DELETE FROM schema_versions WHERE part = 'content-notes'`)
    using after = store.reopened()
    expect(after.index.notes.get(digest).sinceMs).toBeGreaterThan(0)
  })

  test('of many blobs are listed by size, use and servings', async () => {
    let now = 0
    using store = new Store({ now: () => now })
    const digests: string[] = []
    for (const size of [30, 10, 20]) {
      now += 1_000
      digests.push((await store.blobs.write(undefined, [pattern(size)], never)).digest)
    }
    const [large, small, middle] = digests as [string, string, string]
    store.index.notes.served(small, 5, true)
    store.index.notes.flush()
    store.index.putPartial({ digest: 'ff', sizeBytes: 25, network: HOME }, 500)
    const order = (by: 'size' | 'used' | 'served', limit = 10) =>
      store.index.rows(by, limit).map(({ digest }) => digest)
    expect(order('size')).toEqual([large, 'ff', middle, small])
    expect(order('used')).toEqual([middle, small, large, 'ff'])
    expect(order('served', 1)).toEqual([small])
    expect(store.index.rows('size', 2)[1]).toMatchObject({ partialOf: HOME })
  })
})
