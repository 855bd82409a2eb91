/** Whose word about a volume counts, and how far. The other members are made up, so that they can lie. */
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { ephemeralNodeKey, type NodeKey } from '../../../../agent/engine/credentials/keys/node-key.ts'
import type { Judged } from '../../../../agent/engine/credentials/membership.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { KnownMembers } from '../../../../agent/engine/networks/known-members.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { expectSource, refusalOf } from '../../../../agent/features/volumes/askers.ts'
import { VolumeCatalog } from '../../../../agent/features/volumes/catalog.ts'
import { Inventory } from '../../../../agent/features/volumes/inventory.ts'
import type { Peers } from '../../../../agent/features/volumes/peers.ts'
import { Replica } from '../../../../agent/features/volumes/replica.ts'
import { Image } from '../../../../agent/features/volumes/store.ts'
import { Stores } from '../../../../agent/features/volumes/stores.ts'
import { chosenForStatus, viewOf } from '../../../../agent/features/volumes/views.ts'
import { Volumes } from '../../../../agent/features/volumes/volumes.ts'
import type { Disks } from '../../../../agent/system/helpers/volumes/disks.ts'
import { issueRevocation } from '../../../../protocols/membership/revocation.ts'
import { sameBytes } from '../../../../protocols/membership/statement.ts'
import { type Claim, proofOf } from '../../../../protocols/volume/proof.ts'
import {
  bodyOf,
  type Entry,
  emptyEntry,
  entryIn,
  type Snapshot,
  VOLUMES_PER_NODE_MAX,
} from '../../../../protocols/volume/volume.ts'
import { DAY, makeFounder, NOW } from '../../engine/credentials/homes.ts'

const [self, nas, pi, liar] = [ephemeralNodeKey(), ephemeralNodeKey(), ephemeralNodeKey(), ephemeralNodeKey()]
const KEY = 'db.0123456789abcdef'
const [REAL, NEXT, FORGED] = ['a'.repeat(16), 'b'.repeat(16), 'f'.repeat(16)]
const EMPTY: Entry = { ...emptyEntry({ sizeBytes: 2 ** 30, copies: 1 }), store: 'image' }
/** About the highest count that a record may have. */
const LATE = Date.now()
const signed = <T extends Claim>(by: NodeKey, claim: T): T => ({
  ...claim,
  proof: proofOf({ network: 'home', key: KEY }, claim, by),
})
const nth = (count: number, writer = REAL) => ({ name: `${writer}-${count}`, takenMs: count })
const writerOn = ({ peerId }: NodeKey) => ({ id: REAL, epoch: 1, node: peerId, from: undefined })
const LIES: Entry = {
  ...EMPTY,
  writing: FORGED,
  writers: [
    signed(liar, { id: FORGED, epoch: Date.now(), node: liar.peerId, from: `${REAL}-1000000` }),
    signed(liar, { id: NEXT, epoch: 9, node: nas.peerId, from: undefined }),
    signed(liar, writerOn(liar)),
  ],
  holds: [nth(1, FORGED), nth(1, NEXT), nth(LATE), nth(1), nth(2)].map((one) =>
    signed(liar, { ...one, takenMs: 7, label: 'x' }),
  ),
  dropped: [{ writer: REAL, first: 2, last: 2 }],
  removed: true,
}

/** A machine without an entry is no member. */
type Grants = { nas?: string; pi?: string; liar?: string }
const USUAL = { nas: 'volume:use db', liar: 'volume:hold db' }
const REVOKED = { liar: USUAL.liar }
const QUIETLY = { step: () => undefined, signal: new AbortController().signal }

function networkWith(grants: Grants, put = () => ({ seq: 1 })): ClosedNetwork {
  const onChange = () => () => undefined
  const get = (peerId: string) =>
    ({ [nas.peerId]: grants.nas, [pi.peerId]: grants.pi, [liar.peerId]: grants.liar })[peerId]
  return {
    id: 'home',
    self: self.peerId,
    known: { restored: (member: Judged) => member },
    records: { own: () => [], list: () => [], guard: (read: unknown) => read, put, remove: () => undefined, onChange },
    membership: {
      allows: (grant: string, verb: string) => verb === grant,
      decide: () => ({ allowed: true }),
      onChange,
    },
    members: { get, nameOf: () => 'other', onChange },
    memberOf: get,
    scope: { onPeer: onChange, onPeerGone: onChange },
    renew: () => new DisposableStack(),
  } as unknown as ClosedNetwork
}

function catalogOf(grants: Grants, put?: () => { seq: number }): VolumeCatalog {
  return new VolumeCatalog(networkWith(grants, put), new Inventory(openDatabase(':memory:')), self)
}

/** This node holds count 2 of the writer, and has heard `said` from the liar. */
function catalogWith(said: Partial<Entry>, grants: Grants = USUAL, writer = nas): VolumeCatalog {
  const catalog = catalogOf(grants)
  catalog.put(KEY, {
    ...EMPTY,
    ...(writer === self && { writing: REAL }),
    writers: [writerOn(writer)],
    holds: [nth(2)],
  })
  catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf({ ...EMPTY, ...said }) })
  return catalog
}

function heldIn(catalog: VolumeCatalog) {
  const { history, entries } = catalog.expect(KEY)
  return history.held(entries).map(({ proof: _, ...one }) => one)
}

/** This node's replica, on a disk with everything that its record lists. Whoever is asked for a snapshot offers the next of `answers`, and then `answer`. */
function replicaIn(
  catalog: VolumeCatalog,
  { answer = nth(3), answers = [] as Snapshot[], freeBytes = 2 ** 29, offline = self },
) {
  const snapshots = catalog.own(KEY)?.holds.map(({ name }) => ({ name, createdMs: 0 }))
  const state = { sizeBytes: 2 ** 30, usedBytes: 2 ** 30 - freeBytes, freeBytes, hasLive: true, snapshots }
  const disks = { mount: async () => state, receive: async () => undefined, prune: async () => undefined }
  const peers = {
    isOnline: (peerId: string) => peerId === self.peerId || peerId !== offline.peerId,
    nameOf: () => 'liar',
    pulls: { take: async () => () => undefined },
    open: async () => ({
      reply: async () => ({ type: 'stream', snapshot: answers.shift() ?? answer }),
      [Symbol.dispose]: () => undefined,
    }),
  } as unknown as Peers
  const store = new Image(disks as unknown as Disks, '', 2 ** 30)
  return new Replica(KEY, store, {
    self: self.peerId,
    catalog,
    peers,
    users: { of: () => [] },
    expectSource: () => undefined,
  })
}

describe('a member', () => {
  it('with a grant for another volume is ignored', () => {
    expect(catalogWith(LIES, { liar: 'volume:use other' }).expect(KEY).entries).toHaveLength(1)
  })

  it('without a record counts no more once its connection has ended', () => {
    const grants: Grants = { liar: 'volume:use db' }
    const network = networkWith(grants)
    const onPeerGone = vi.fn((_listener: (peerId: string) => void) => () => undefined)
    Object.assign(network.scope, { onPeerGone })
    const catalog = new VolumeCatalog(network, new Inventory(openDatabase(':memory:')), self)
    catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf(EMPTY) })
    expect(catalog.get(KEY)).toBeDefined()
    delete grants.liar
    onPeerGone.mock.lastCall?.[0](liar.peerId)
    expect(catalog.get(KEY)).toBeUndefined()
  })

  it('with volume:use can delete the volume', () => {
    expect(catalogWith(LIES, { liar: 'volume:use db' }).get(KEY)?.isRemoved).toBe(true)
  })
})

describe('a member with only volume:hold', () => {
  it('can invent no writer, snapshot, time or label, and delete nothing', () => {
    const catalog = catalogWith(LIES, USUAL, self)
    const { writer, history } = catalog.expect(KEY)
    expect(writer?.peerId).toBe(self.peerId)
    expect(heldIn(catalog)).toEqual([nth(2)])
    expect([history.nextSnapshot(REAL), history.nextWriter(NEXT, '', undefined).epoch]).toEqual([`${REAL}-3`, 2])
  })

  it('proves a writer and a snapshot that nobody else has heard of', () => {
    const writers = [signed(nas, { id: NEXT, epoch: 2, node: nas.peerId, from: `${REAL}-2` })]
    const holds = [{ ...signed(nas, nth(1, NEXT)), label: 'x' }]
    expect(heldIn(catalogWith({ writers, holds }))).toEqual([nth(1, NEXT), nth(2)])
    expect(heldIn(catalogWith({ writers, holds }, REVOKED))).toEqual([nth(2)])
  })

  it('proves the snapshots of a writer that is out only if a user lists them', () => {
    const holds = [nth(3), nth(1)].map((one) => signed(nas, one))
    for (const grants of [REVOKED, { ...USUAL, nas: 'volume:hold db' }]) {
      const catalog = catalogWith({ holds: [signed(liar, nth(4)), ...holds] }, grants)
      expect(heldIn(catalog)).toEqual([nth(2)])
      expect(catalog.expect(KEY).doubted).toMatchObject([{ holds: [nth(3), nth(1)] }])
    }
    expect(heldIn(catalogWith({ holds: [signed(liar, nth(3))] }, USUAL, liar))).toEqual([nth(2)])
  })

  const HUGE = 10 ** 12
  it.each<[string, Partial<Entry>]>([
    ['a writer that follows itself', { writers: [{ ...writerOn(nas), from: nth(HUGE).name }] }],
    [
      'a second writer',
      {
        writers: [writerOn(nas), { id: NEXT, epoch: 2, node: nas.peerId, from: nth(HUGE).name }],
        holds: [nth(1, NEXT)],
      },
    ],
    ['a gap in its counts', { holds: [nth(HUGE)] }],
  ])('proves no snapshot that a revoked writer has made room for with %s', (_, taken) => {
    const catalog = catalogOf(REVOKED)
    catalog.put(KEY, { ...EMPTY, writers: [writerOn(nas)], holds: [nth(2)], ...taken })
    const before = heldIn(catalog)
    catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf({ ...EMPTY, holds: [signed(nas, nth(3))] }) })
    expect(heldIn(catalog)).toEqual(before)
  })

  it('raises no doubt with an old snapshot of a revoked writer', () => {
    const volume = catalogWith({ holds: [signed(nas, nth(1))] }, REVOKED).expect(KEY)
    const peers = { nameOf: String, isOnline: () => true, errorFrom: String }
    const view = viewOf(volume, { peers, network: '', hasNamesake: false, apps: [] })
    expect(view).toMatchObject({ snapshots: [nth(2)], branches: [] })
  })

  it('costs a view little for each of its branches, and a status nothing', () => {
    const ids = Array.from({ length: 64 }, (_, at) => at.toString(16).padStart(16, '0'))
    const writers = ids.map((id, at) => ({ id, epoch: at + 1, node: ephemeralNodeKey().peerId, from: undefined }))
    const catalog = catalogOf({ liar: USUAL.liar })
    const key = 'db.fedcba9876543210'
    catalog.hear(liar.peerId, key, { seq: 1, body: bodyOf({ ...EMPTY, writers, holds: ids.map((id) => nth(1, id)) }) })
    const peers = { nameOf: vi.fn(String), isOnline: () => true, errorFrom: String }
    const { branches } = viewOf(catalog.expect(key), { peers, network: '', hasNamesake: false, apps: [] })
    expect(branches).toHaveLength(63)
    expect(peers.nameOf.mock.calls.length).toBeLessThan(4 * ids.length)
    expect(
      [self, liar].map(({ peerId }) => chosenForStatus([catalog.expect(key)], peers, peerId).chosen.length),
    ).toEqual([0, 1])
  })

  it('delivers the links of a revoked writer that lead to a snapshot that counts', async () => {
    const catalog = catalogWith({ holds: [signed(nas, nth(4))] }, { ...REVOKED, pi: 'volume:use db' })
    catalog.hear(pi.peerId, KEY, { seq: 1, body: bodyOf({ ...EMPTY, holds: [nth(4)] }) })
    const answers = [nth(3), nth(4)].map((one) => signed(nas, one))
    const replica = replicaIn(catalog, { answers, offline: pi })
    expect(await replica.fetch(nth(4).name, true, QUIETLY)).toBe(nth(4).name)
  })

  it('delivers a later snapshot of a revoked writer only up to the one that a person has chosen', async () => {
    const catalog = catalogWith({ holds: [signed(nas, nth(3))] }, REVOKED)
    const work = { step: () => undefined, signal: new AbortController().signal }
    const fetch = (count: number, choice = {}) =>
      replicaIn(catalog, { answer: signed(nas, nth(count)) }).fetch(nth(3).name, true, { ...work, ...choice })
    await expect(fetch(3)).rejects.toThrow('no machine that is online has that state')
    await expect(fetch(4, { chosen: nth(3).name })).rejects.toThrow('no writer with volume:use has signed')
    expect(await fetch(3, { chosen: nth(3).name })).toBe(nth(3).name)
  })

  it('cannot finish a transfer once its writer is revoked', async () => {
    const grants: Grants = { ...USUAL }
    const catalog = catalogWith({ holds: [signed(nas, nth(3))] }, grants)
    const replica = replicaIn(catalog, { answer: signed(nas, nth(3)) })
    vi.spyOn(replica.store, 'receive').mockImplementation(async (_increment, _stream, signal) => {
      delete grants.nas
      catalog.hear(liar.peerId, KEY, { seq: 2, body: bodyOf(EMPTY) })
      signal.throwIfAborted()
    })
    const fetching = replica.fetch(nth(3).name, true, { step: () => undefined, signal: new AbortController().signal })
    await expect(fetching).rejects.toThrow('not trusted with that snapshot')
  })

  it('delivers no files while the writer is online, unless a takeover finds it silent', async () => {
    const catalog = catalogWith({ holds: [signed(nas, nth(3))] })
    catalog.hear(nas.peerId, KEY, { seq: 1, body: bodyOf({ ...EMPTY, writing: REAL, writers: [writerOn(nas)] }) })
    const replica = replicaIn(catalog, { answer: signed(nas, nth(3)) })
    const fetching = replica.fetch(nth(3).name, true, { step: () => undefined, signal: new AbortController().signal })
    await expect(fetching).rejects.toThrow('not trusted with that snapshot')
    const takeover = { step: () => undefined, signal: new AbortController().signal, answered: [liar.peerId] }
    expect(await replica.fetch(nth(3).name, true, takeover)).toBe(nth(3).name)
  })

  it('is no source for a restore to a snapshot that the users have deleted', () => {
    const volume = catalogWith({ holds: [signed(self, nth(1))] }, USUAL, self).expect(KEY)
    const peers = { nameOf: String, isOnline: () => true, errorFrom: String }
    expect(viewOf(volume, { peers, network: '', hasNamesake: false, apps: [] }).snapshots).toMatchObject([nth(2)])
  })

  it('cannot answer a pull with a snapshot of its own making', async () => {
    const catalog = catalogWith({ holds: [signed(nas, nth(3))] })
    const work = { step: () => undefined, signal: new AbortController().signal }
    const fetch = (answer: ReturnType<typeof nth>) => replicaIn(catalog, { answer }).fetch(`${REAL}-3`, false, work)
    await expect(fetch(signed(liar, nth(LATE)))).rejects.toThrow('no writer with volume:use has signed')
    await fetch(signed(nas, nth(4)))
    expect(catalog.own(KEY)?.holds[0]).toEqual(signed(nas, nth(4)))
  })

  it('cannot take a name with a volume that it invents', async () => {
    const shared = {
      inventory: new Inventory(openDatabase(':memory:')),
      key: self,
      graceMs: () => 0,
      facesInternet: () => false,
      db: openDatabase(':memory:'),
    }
    await using volumes = new Volumes(networkWith(USUAL), { ...shared, stores: new Stores({} as Disks, '', 0) })
    volumes.catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf(LIES) })
    expect([volumes.find('db'), volumes.find('db.'), volumes.names()]).toEqual([undefined, undefined, []])
    expect(volumes.find(KEY)?.ref).toBe(KEY)
    const { history } = volumes.volumeOf(KEY)
    // Its numbers may be honest, since a former user can have raised them, and there is room after them.
    const next = { writers: [history.nextWriter(NEXT, self.peerId, history.nextSnapshot(REAL))] }
    expect(entryIn(bodyOf({ ...EMPTY, ...next }))?.writers[0]?.from).toBe(`${REAL}-${LATE + 1}`)
    volumes.catalog.hear(nas.peerId, `db.${NEXT}`, { seq: 1, body: bodyOf({ ...EMPTY, writers: [writerOn(nas)] }) })
    expect(volumes.find('db')).toMatchObject({ id: NEXT, ref: 'db' })
  })

  it('cannot keep an old snapshot in a volume that is nearly full', async () => {
    vi.useFakeTimers({ toFake: ['performance'] })
    onTestFinished(() => void vi.useRealTimers())
    const catalog = catalogWith({ holds: [nth(1)] }, USUAL, self)
    catalog.put(KEY, { ...(catalog.own(KEY) ?? EMPTY), holds: [nth(3), nth(2), nth(1)] })
    const replica = replicaIn(catalog, { freeBytes: 0 })
    const transfer: Disposable = replica.pin(`${REAL}-2`, () => transfer[Symbol.dispose]())
    await replica.prune()
    expect(replica.entry.holds).toHaveLength(3)
    vi.advanceTimersByTime(41_000)
    await replica.prune()
    expect(replica.entry.holds).toMatchObject([nth(3)])
  })
})

describe('a member that asks this node to act on a volume', () => {
  /** nas writes, pi has a copy, and the liar poses as a later writer. Only the liar lacks grants: it has them on the nodes in `at`. */
  function refused(at: NodeKey[], { isWriterGone = false } = {}) {
    const get = (peerId: string) => (isWriterGone && peerId === nas.peerId ? undefined : peerId)
    const decide = (from: string, to: string) => ({
      allowed: from !== liar.peerId || at.some(({ peerId }) => peerId === to),
    })
    const network = Object.assign(networkWith({}), { memberOf: get, nameOf: String })
    Object.assign(network.membership, { self: self.peerId, decide, allows: () => true, couldAllow: () => true })
    const catalog = new VolumeCatalog(network, new Inventory(openDatabase(':memory:')), self)
    const copy = { ...EMPTY, writers: [writerOn(nas)], holds: [nth(1)] }
    catalog.hear(nas.peerId, KEY, { seq: 1, body: bodyOf({ ...copy, writing: REAL }) })
    catalog.hear(pi.peerId, KEY, { seq: 1, body: bodyOf(copy) })
    catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf({ ...LIES, removed: undefined }) })
    const ops = ['state', 'hold', 'copy', 'attach', 'restore', 'remove'] as const
    return ops.filter((op) => refusalOf({ network, catalog }, liar.peerId, KEY, op))
  }
  const ALL = ['hold', 'copy', 'attach', 'restore', 'remove']

  it('needs its own grant at the writer, even if it poses as a later one', () => {
    expect(refused([self, liar, pi])).toEqual(ALL)
    expect(refused([self, nas])).toEqual([])
  })

  it('needs it at each copy once the writer is gone', () => {
    expect(refused([self, liar, nas], { isWriterGone: true })).toEqual(ALL)
    expect(refused([self, pi], { isWriterGone: true })).toEqual([])
  })
})

describe('a member with volume:use only on this node, which asks early', () => {
  const REAL_ONE: Entry = { ...EMPTY, writing: REAL, writers: [writerOn(nas)], holds: [{ ...nth(1), label: 'x' }] }
  const REFUSAL = 'was made for liar, which lacks the grant volume:use db'
  const PULLING = 'cannot be reached'

  /** Nobody answers, so a fetch that is allowed ends with PULLING. `start` restarts the agent. */
  function early() {
    const liarIs = { member: true, revoked: false, allowedHere: true }
    const get = (peerId: string) => {
      const one = [self, nas, ...(liarIs.member ? [liar] : [])].find((node) => node.peerId === peerId)
      return one && { key: one.publicKey, name: one === liar ? 'liar' : peerId, labels: {} }
    }
    const decide = (from: Judged, to: Judged) => ({
      allowed: !sameBytes(from.key, liar.publicKey) || (to.name === self.peerId && liarIs.allowedHere),
    })
    const network = Object.assign(networkWith({}), {
      memberOf: get,
      nameOf: String,
      stateOf: () => 'away',
      log: { warn: () => undefined },
    })
    Object.assign(network.scope, { openStream: () => Promise.reject(new Error('no')) })
    Object.assign(network.members, { get, list: () => [] })
    Object.assign(network.membership, {
      self: get(self.peerId),
      decide,
      allows: (from: Judged) => decide(from, network.membership.self).allowed,
      couldAllow: (from: Judged, to: Judged) => decide(from, to).allowed,
      revocations: { asMember: () => [{ delegation: liarIs.revoked ? undefined : {} }] },
    })
    const directory = mkdtempSync(join(tmpdir(), 'volume-'))
    onTestFinished(() => rmSync(directory, { recursive: true }))
    const stores = Object.assign(new Stores({} as Disks, directory, 2 ** 30), { kindForCopy: async () => 'streams' })
    const shared = {
      inventory: new Inventory(openDatabase(':memory:')),
      key: self,
      graceMs: () => 0,
      facesInternet: () => false,
      db: openDatabase(':memory:'),
      stores,
    }
    return { liarIs, directory, start: () => new Volumes(network, shared) }
  }

  /** The liar poses as the writer, before this node has heard of the real one. */
  async function holdForLiar(volumes: Volumes): Promise<void> {
    volumes.catalog.hear(liar.peerId, KEY, { seq: 1, body: bodyOf({ ...EMPTY, writers: [writerOn(liar)] }) })
    expect(refusalOf(volumes, liar.peerId, KEY, 'hold')).toBeUndefined()
    await volumes.perform(KEY, { op: 'hold' }, { ...QUIETLY, askedBy: liar.peerId })
  }

  async function fetchFromNas(volumes: Volumes, entry = REAL_ONE): Promise<string> {
    volumes.catalog.hear(nas.peerId, KEY, { seq: 1, body: bodyOf(entry) })
    const { replica } = await vi.waitFor(() => volumes.keptOf(KEY))
    return await replica.fetch(nth(1).name, true, QUIETLY)
  }

  it('gets no copy of a volume that is being created', async () => {
    await using volumes = early().start()
    volumes.catalog.hear(nas.peerId, KEY, { seq: 1, body: bodyOf(EMPTY) })
    expect(refusalOf(volumes, liar.peerId, KEY, 'copy')?.message).toContain('lacks the grant')
  })

  it('does not get its copy filled: not by hiding, a restart, or the request of another', async () => {
    const { start, liarIs } = early()
    {
      await using before = start()
      await holdForLiar(before)
      await expect(fetchFromNas(before)).rejects.toThrow(REFUSAL)
    }
    liarIs.member = false
    await using volumes = start()
    await expect(fetchFromNas(volumes)).rejects.toThrow(REFUSAL)
    await expect(volumes.perform(KEY, { op: 'copy' }, { ...QUIETLY, askedBy: nas.peerId })).rejects.toThrow(REFUSAL)
    await expect(volumes.copy(KEY, QUIETLY)).rejects.toThrow(PULLING)
  })

  it('loses its empty copies when it is no member, but not one whose disk has more than its record says', async () => {
    const { start, liarIs, directory } = early()
    const hollow = `db.${NEXT}`
    {
      await using before = start()
      for (const key of [KEY, hollow]) {
        before.catalog.hear(liar.peerId, key, { seq: 1, body: bodyOf(EMPTY) })
        await before.perform(key, { op: 'hold' }, { ...QUIETLY, askedBy: liar.peerId })
      }
      writeFileSync(join(directory, before.replicas.idOf(KEY), `${nth(1).name}_full_1_`), 'data')
    }
    liarIs.member = false
    await using volumes = start()
    await expect.poll(() => volumes.catalog.ownKeys()).toEqual([KEY])
  })

  it('finds room when all slots hold deletions that no user contradicts', async () => {
    await using volumes = early().start()
    const { store: _, ...nothing } = EMPTY
    // Waits for the first tidying, which would forget them.
    await volumes.replicas.drop(KEY, {})
    for (let id = 0; id < VOLUMES_PER_NODE_MAX; id++)
      volumes.catalog.put(`old.${String(id).padStart(16, '0')}`, { ...nothing, removed: true })
    await holdForLiar(volumes)
    expect(volumes.catalog.ownKeys()).toHaveLength(VOLUMES_PER_NODE_MAX)
    expect(volumes.catalog.ownKeys()).toContain(KEY)
  })

  it('gains nothing by making this node the later writer', async () => {
    await using volumes = early().start()
    await holdForLiar(volumes)
    const writers = [...REAL_ONE.writers, { id: NEXT, epoch: 2, node: self.peerId, from: undefined }]
    await expect(fetchFromNas(volumes, { ...REAL_ONE, writers })).rejects.toThrow(REFUSAL)
  })

  it.each([{ revoked: true }, { allowedHere: false }])('stops no copy that it cannot read: %o', async (change) => {
    const { start, liarIs } = early()
    await using volumes = start()
    await holdForLiar(volumes)
    Object.assign(liarIs, change)
    await expect(fetchFromNas(volumes)).rejects.toThrow(PULLING)
  })
})

describe('a copy that was made for eve', () => {
  const EVE: Judged = { key: liar.publicKey, name: 'eve', invitedAs: undefined, labels: { team: 'db' } }
  const LACK = 'was made for eve, which lacks the grant'

  /** `here` and `atNas` select who may use the volume on this node and at its source. */
  function copyFor(here: string, atNas = 'name:nobody') {
    const { net, issuer } = makeFounder()
    const allow = ['volume:use db']
    issuer.setPolicy(net, [
      { from: 'name:founder', to: '*', allow },
      { from: here, to: 'name:founder', allow },
      { from: atNas, to: 'name:nas', allow },
    ])
    const contested = new Set<string>()
    net.heed({
      has: ({ name }) => contested.has(name),
      nameOf: ({ name }) => name,
      note: () => undefined,
      refresh: () => false,
    })
    const known = new KnownMembers(net, undefined, { issuer } as never)
    const fetchWhile = (eve: Judged | undefined) => () => {
      const get = (peerId: string) =>
        ({ [liar.peerId]: eve, [nas.peerId]: { key: nas.publicKey, name: 'nas', labels: {} } })[peerId]
      const network = { name: 'home', membership: net, known, memberOf: get, members: { get }, nameOf: String }
      expectSource({ network, catalog: { told: () => [] } } as never, EVE, KEY, nas.peerId)
    }
    return { net, issuer, contested, fetchWhile }
  }

  it.each(['eve', 'founder', 'nas'])('is not filled while the name %s is contested', (name) => {
    const { contested, fetchWhile } = copyFor('name:eve')
    contested.add(name)
    expect(fetchWhile(EVE)).toThrow(LACK)
  })

  it.each(['name:eve', 'name:other'])('is not filled after a change of name, if %s can read it', (here) => {
    expect(copyFor(here).fetchWhile({ ...EVE, name: 'other' })).toThrow(LACK)
  })

  it.each(['label:team=db', 'name:ev*'])('is filled only while its present certificate fits %s', (atNas) => {
    const { fetchWhile } = copyFor('*', atNas)
    expect(fetchWhile(EVE)).not.toThrow()
    for (const eve of [{ ...EVE, name: 'other', labels: {} }, undefined]) expect(fetchWhile(eve)).toThrow(LACK)
  })

  it('is not filled when a delegate removes the label that lets eve read it, but when the root key does', () => {
    const { net, issuer, fetchWhile } = copyFor('label:team=db')
    const delegation = issuer.delegate(net, EVE.key, { may: ['issue', 'revoke'], notAfter: NOW + DAY })
    const removal = { network: net.network, key: EVE.key, labels: {}, ends: { team: null }, issued: NOW }
    net.takeRevocation(issueRevocation({ ...removal, scope: 'labels' }, liar, delegation).bytes)
    const fetch = fetchWhile({ ...EVE, labels: {} })
    expect(fetch).toThrow(LACK)
    issuer.removeLabels(net, EVE.key, ['team'])
    expect(fetch).not.toThrow()
  })
})

it('reports a change once, however often a full disk refuses the record', () => {
  const [put, listener] = [vi.fn(() => ({ seq: 1 })), vi.fn()]
  const catalog = catalogOf({}, put)
  catalog.onChange(listener)
  put.mockImplementation(() => {
    throw new Error('full')
  })
  for (let times = 0; times < 3; times++) expect(() => catalog.put(KEY, EMPTY)).toThrow('full')
  put.mockReturnValue({ seq: 2 })
  catalog.put(KEY, EMPTY)
  expect([listener.mock.calls.length, catalog.news(KEY).news?.seq]).toEqual([1, 2])
})
