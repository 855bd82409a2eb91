/** Volumes that many invented members write about. */
import { expect, it, onTestFinished, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { ENTRIES_MAX } from '../../../../agent/features/volumes/catalog.ts'
import { Inventory } from '../../../../agent/features/volumes/inventory.ts'
import type { Store } from '../../../../agent/features/volumes/store.ts'
import { Stores } from '../../../../agent/features/volumes/stores.ts'
import { Volumes } from '../../../../agent/features/volumes/volumes.ts'
import type { Disks } from '../../../../agent/system/helpers/volumes/disks.ts'
import { bodyOf, type Entry, emptyEntry } from '../../../../protocols/volume/volume.ts'

const [self, lost] = [ephemeralNodeKey(), ephemeralNodeKey()]
const idOf = (number: number) => number.toString(16).padStart(16, '0')
const KEY = `db.${idOf(0)}`
const EMPTY: Entry = { ...emptyEntry({ sizeBytes: 2 ** 30, copies: 1 }), store: 'image' }
const COPY: Entry = {
  ...EMPTY,
  writers: [{ id: idOf(1), epoch: 1, node: lost.peerId, from: undefined }],
  holds: [{ name: `${idOf(1)}-1`, takenMs: 1 }],
}

type Made = { verb?: 'use' | 'hold' }

function site() {
  const members = new Map<string, Made>()
  const onChange = () => () => undefined
  const network = {
    id: 'home',
    name: 'home',
    self: self.peerId,
    records: {
      own: () => [],
      list: () => [],
      guard: (read: unknown) => read,
      put: () => ({ seq: 1 }),
      remove: () => undefined,
      onChange,
    },
    membership: {
      allows: ({ verb = 'use' }: Made, word: string) => word.startsWith(`volume:${verb}`),
      decide: () => ({ allowed: true }),
      onChange,
    },
    members: { get: (peerId: string) => members.get(peerId), list: () => [], nameOf: String, onChange },
    memberOf: () => undefined,
    stateOf: (peerId: string) => (peerId === lost.peerId ? 'away' : 'here'),
    scope: { onPeer: onChange, onPeerGone: onChange },
    db: openDatabase(':memory:'),
    renew: () => new DisposableStack(),
  } as unknown as ClosedNetwork
  const [inventory, stores] = [new Inventory(openDatabase(':memory:')), new Stores({} as Disks, '', 0)]
  const volumes = new Volumes(network, {
    inventory,
    stores,
    key: self,
    db: openDatabase(':memory:'),
    graceMs: () => 0,
    facesInternet: () => false,
  })
  const say = (peerId: string, made: Made, entry: Entry, key = KEY) => {
    members.set(peerId, made)
    volumes.catalog.hear(peerId, key, { seq: 1, body: bodyOf(entry) })
  }
  const crowd = (made: Made) => {
    for (let at = 0; at < 200; at++) say(`invented${at}`, made, EMPTY)
  }
  const read = () => volumes.catalog.expect(KEY).entries.map(({ peerId }) => peerId)
  return { volumes, say, crowd, read, [Symbol.asyncDispose]: () => volumes[Symbol.asyncDispose]() }
}

it('reads few records of one volume, and among them its own and the writer’s, although those came last', async () => {
  await using at = site()
  at.crowd({})
  at.say(lost.peerId, {}, { ...COPY, writing: idOf(1) })
  at.volumes.catalog.put(KEY, COPY)
  expect(at.read()).toHaveLength(ENTRIES_MAX)
  expect(at.read()).toEqual(expect.arrayContaining([self.peerId, lost.peerId]))
  expect(at.volumes.catalog.expect(KEY).writer?.peerId).toBe(lost.peerId)
})

it('lets no number of holders displace a user', async () => {
  await using at = site()
  at.crowd({ verb: 'hold' })
  at.say('user', {}, COPY)
  expect(at.read()).toHaveLength(ENTRIES_MAX + 1)
  expect(at.read()).toContain('user')
})

it('takes no volume for an orphan because its user was left out', async () => {
  await using at = site()
  at.crowd({})
  at.say('user', {}, COPY)
  at.say('holder', { verb: 'hold' }, COPY)
  expect(at.read()).not.toContain('user')
  expect(at.volumes.catalog.expect(KEY).isOrphan).toBe(false)
})

it('checks an honest volume in a status, and says that it has skipped some of many large ones', async () => {
  await using at = site()
  const holds = Array.from({ length: 112 }, (_, count) => ({ name: `${idOf(1)}-${count + 1}`, takenMs: 1 }))
  for (let id = 1; id <= 32; id++) {
    const key = `large.${idOf(id)}`
    at.say(lost.peerId, {}, { ...COPY, writing: idOf(1) }, key)
    for (let one = 1; one < ENTRIES_MAX; one++) at.say(`invented${one}`, {}, { ...COPY, holds }, key)
  }
  at.say(lost.peerId, {}, { ...COPY, writing: idOf(1) })
  at.say('holder', {}, COPY)
  const messages = at.volumes.warnings().map(({ message }) => message)
  expect(messages).toContainEqual(expect.stringContaining('volumes went unchecked'))
  expect(messages).toContainEqual(expect.stringContaining('the volume db is attached on'))
})

it('keeps the writer that it knows, and notes that others are hidden', async () => {
  await using at = site()
  at.say(lost.peerId, {}, { ...COPY, writing: idOf(1) })
  at.volumes.catalog.put(KEY, COPY)
  expect(at.volumes.catalog.expect(KEY).hides).toEqual({ users: false, any: false })
  at.crowd({ verb: 'hold' })
  expect(at.volumes.catalog.expect(KEY).hides).toEqual({ users: false, any: true })
  for (let nth = 0; nth < ENTRIES_MAX; nth++) at.say(`user${nth}`, {}, EMPTY)
  expect(at.volumes.catalog.expect(KEY)).toMatchObject({ writer: { peerId: lost.peerId }, hides: { users: true } })
})

it('keeps its deletion while a crowd hides the member that has yet to hear of it', async () => {
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'performance'] })
  onTestFinished(() => void vi.useRealTimers())
  await using at = site()
  for (let nth = 0; nth < ENTRIES_MAX; nth++) at.say(`invented${nth}`, {}, { ...EMPTY, store: undefined })
  at.say('offline', {}, COPY)
  at.volumes.catalog.put(KEY, { ...EMPTY, store: undefined, removed: true })
  expect(at.volumes.catalog.get(KEY)?.entries.map(({ peerId }) => peerId)).not.toContain('offline')
  using ownKeys = vi.spyOn(at.volumes.catalog, 'ownKeys')
  await vi.advanceTimersByTimeAsync(60_000)
  expect(ownKeys).toHaveBeenCalled()
  expect(at.volumes.catalog.own(KEY)?.removed).toBe(true)
})

it('says that a copy is gone, and does not make it again, while a crowd hides records', async () => {
  vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout', 'performance'] })
  onTestFinished(() => void vi.useRealTimers())
  await using at = site()
  const { catalog, replicas } = at.volumes
  using _store = vi
    .spyOn(Stores.prototype, 'storeOf')
    .mockReturnValue({ open: async () => [], destroy: async () => undefined } as unknown as Store)
  at.crowd({})
  catalog.put(KEY, EMPTY)
  await vi.advanceTimersByTimeAsync(30_000)
  expect(replicas.get(KEY)).toBeDefined()
  await replicas.drop(KEY, {})
  expect(catalog.own(KEY)).toBeUndefined()
  await vi.advanceTimersByTimeAsync(30_000)
  expect(replicas.get(KEY)).toBeUndefined()
})

it('deletes a branch only while no record is hidden, since one might continue it', async () => {
  await using at = site()
  // Three writers went on from the same snapshot. The last has the main line.
  for (const nth of [2, 3, 4]) {
    const { peerId } = ephemeralNodeKey()
    const writers = [...COPY.writers, { id: idOf(nth), epoch: nth, node: peerId, from: `${idOf(1)}-1` }]
    at.say(peerId, {}, { ...EMPTY, writers, holds: [{ name: `${idOf(nth)}-1`, takenMs: nth }] })
  }
  const dropped = () => at.volumes.catalog.own(KEY)?.dropped.map(({ writer }) => writer)
  at.volumes.removeSnapshot('db', `${idOf(2)}-1`)
  expect(dropped()).toEqual([idOf(2)])
  at.crowd({ verb: 'hold' })
  expect(() => at.volumes.removeSnapshot('db', `${idOf(3)}-1`)).toThrow('too many members have written about db')
  expect(dropped()).toEqual([idOf(2)])
})
