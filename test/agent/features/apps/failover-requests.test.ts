/** Failover when requests meet in an order that real agents produce only now and then. */
import { expect, test, vi } from 'vitest'
import { AgentError } from '../../../../agent/base/error.ts'
import { peerIdOf } from '../../../../agent/engine/credentials/keys/peer-id.ts'
import type { ClosedNetwork } from '../../../../agent/engine/networks/closed-network.ts'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { Directory, type Placed } from '../../../../agent/features/apps/directory.ts'
import { formGroup } from '../../../../agent/features/apps/failover/groups.ts'
import { Guard, type GuardDeps } from '../../../../agent/features/apps/failover/guard.ts'
import { nowMs, Seats } from '../../../../agent/features/apps/failover/seats.ts'
import type { Work } from '../../../../agent/features/apps/host/supply.ts'
import type { Candidate } from '../../../../agent/features/apps/placement.ts'
import { manifestCid } from '../../../../protocols/artifact/artifact.ts'
import { encodeApp } from '../../../../protocols/run/app.ts'
import { groupIdOf } from '../../../../protocols/run/failover.ts'

const WEB = { name: 'web', slot: 0 }
const VOTERS = ['nas', 'pi', 'desk']
const { signal } = new AbortController()
const KEY = new Uint8Array(32)
const MEMBERS = { voters: VOTERS, hosts: ['nas', 'pi'] }
const NEW_GROUP = { ...MEMBERS, id: groupIdOf({ ...WEB, ...MEMBERS, asker: peerIdOf(KEY) }) }
const nothing = () => undefined
const manifestOf = (tag: string) => encodeApp({ image: { repository: 'app', tag }, restart: 'always' })
const workOf = (may: boolean) =>
  ({ asker: { member: { key: KEY }, expect: nothing, may: () => may }, admit: nothing, signal }) as unknown as Work

test('ends the group of a moved app whose instance has yielded before the request to remove it', async () => {
  using db = openDatabase(':memory:')
  Seats.open(db)
  const grants = { lapseOf: () => undefined, memberOf: () => undefined }
  const seats = new Seats(db, { id: 'home', name: 'home', self: 'nas', nameOf: String }, grants)
  const term = { revision: 1, epoch: 1, holder: 'nas', app: 'cid', wanted: 'stopped' } as const
  const group = { id: 'old', voters: VOTERS, hosts: ['nas', 'pi'] }
  const fields = {
    ...WEB,
    group,
    ballot: { term, backs: 'nas' },
    askedBy: 'desk',
    project: undefined,
    hasInstance: true,
  }
  const seat = seats.add(fields, [])
  const { election } = seat
  // Everybody agrees.
  const tick = () => {
    const round = election.tick(nowMs())
    if (round !== undefined)
      for (const voter of VOTERS)
        election.count(voter, round, { isFor: true, term: round.term, isReady: true }, nowMs())
    seat.wake()
  }
  using ticking = new DisposableStack()
  ticking.adopt(setInterval(tick, 1), clearInterval)
  const get = () => {
    throw new AgentError('not-found', 'web is no longer there')
  }
  const keeper = { busy: new Set(), isDeserted: () => false, hasLapsed: () => false, tick }
  const guard = new Guard({ seats, keeper, host: { get, remove: async () => undefined } } as unknown as GuardDeps)

  await guard.remove({ op: 'remove', ...WEB, withVolumes: false }, { signal, admit: () => {} } as Work)
  expect([election.term?.wanted, seats.list()]).toEqual(['ended', []])
})

test.each([
  ['may not enter it', false],
  ['may enter it, and then answers for it too', true],
])('a new group gets the app of another only if its asker %s', async (_what, mayEnter) => {
  using db = openDatabase(':memory:')
  Seats.open(db)
  const seats = new Seats(
    db,
    { id: 'home', name: 'home', self: 'pi', nameOf: String },
    { lapseOf: () => undefined, memberOf: () => undefined },
  )
  const [owners, own] = [manifestOf('1'), manifestOf('2')]
  const cid = manifestCid(owners).toString()
  const ballot = { term: { revision: 1, epoch: 1, holder: 'nas', app: cid, wanted: 'running' }, backs: 'nas' } as const
  seats.add(
    { ...WEB, group: { ...MEMBERS, id: 'old' }, ballot, askedBy: 'desk', project: undefined, hasInstance: false },
    [owners],
  )
  const guard = new Guard({
    seats,
    network: { self: 'pi' },
    keeper: { tick: nothing, makeRoom: nothing },
    host: { fit: nothing },
    fetchers: [],
    replicated: { idsOf: () => [], copy: nothing },
    grants: { membersAmong: () => [], mayEnter: (asker) => asker.may('run:privileged web') },
  } as unknown as GuardDeps)

  await guard.standBy({ op: 'standby', ...WEB, epoch: 1, group: NEW_GROUP, app: own }, workOf(mayEnter))
  const inherited = seats.get(NEW_GROUP.id)?.asked(cid)
  expect(inherited && [inherited.askedBy, inherited.authors]).toEqual(mayEnter ? ['desk', [peerIdOf(KEY)]] : undefined)
})

test.each([false, true])(
  'a first holder gives its group the earlier app if the asker may enter that: %s',
  async (mayEnter) => {
    const [earlier, manifest] = [manifestOf('1'), manifestOf('2')]
    const asked = () => ({ askedBy: 'desk' })
    const stop = new Error('seated')
    const add = vi.fn((..._seat: Parameters<Seats['add']>) => {
      throw stop
    })
    const guard = new Guard({
      seats: { guarding: nothing, expectRoom: nothing, add },
      network: { self: 'nas' },
      keeper: { busy: new Set(), makeRoom: nothing },
      host: {
        run: nothing,
        get: () => ({ assignment: { manifest, earlier }, asked, replicated: new Map([['db', { id: '1f' }]]) }),
      },
      grants: { mayEnter: (asker) => asker.may('run:privileged web') },
    } as unknown as GuardDeps)
    const request = { op: 'run', ...WEB, epoch: 1, app: manifest, until: 'started', failover: NEW_GROUP } as const

    await expect(guard.run(request, workOf(mayEnter))).rejects.toBe(stop)
    const [fields, manifests] = add.mock.calls[0] ?? []
    expect([manifests?.length, fields?.earlierAuthors]).toEqual(mayEnter ? [2, [peerIdOf(KEY)]] : [1, undefined])
    expect(fields?.volumeIds).toEqual([['db', '1f']])
  },
)

test.each([
  ['desk', true],
  [undefined, true],
  ['eve', false],
  ['gone', false],
])('an instance that %s has deployed on another machine replaces this one’s: %s', (placedBy, replaces) => {
  const records = { list: () => [], guard: () => nothing, onChange: () => nothing }
  const members = { get: (key: string) => (key === 'gone' ? undefined : { key }) }
  const network = {
    self: 'nas',
    records,
    members,
    membership: { self: {}, decide: ({ key }: { key: string }) => ({ allowed: key !== 'eve' }) },
  }
  using directory = new Directory(network as unknown as ClosedNetwork)
  const on = (peerId: string, standbys: string[]) =>
    ({ ...WEB, peerId, placedBy, failover: { group: 'g', standbys } }) as Placed
  expect(directory.mayReplace(on('pi', []))).toBe(replaces)
  expect(directory.isRival(on('nas', []), on('pi', ['nas']))).toBe(!replaces)
  expect(directory.isRival(on('nas', ['pi']), on('pi', []))).toBe(false)
})

test('a standby refuses its seat if it knows another volume by that name', async () => {
  const guard = new Guard({
    network: { self: 'pi' },
    host: { fit: nothing },
    fetchers: [],
    replicated: { idsOf: () => [['db', '1f']], copy: nothing },
    grants: { membersAmong: () => [] },
  } as unknown as GuardDeps)
  const request = { op: 'standby', ...WEB, epoch: 1, group: NEW_GROUP, app: manifestOf('1') } as const
  await expect(guard.standBy({ ...request, volumeIds: ['2e'] }, workOf(true))).rejects.toThrow(
    'another volume called db',
  )
})

test('gives the reason and the advice of the last standby that refuses its seat', async () => {
  const ask = async (peerId: string) => {
    if (peerId === 'pi') throw new AgentError('failed', 'pi: cannot pull it', { next: 'Check the name.' })
  }
  const network = { self: 'desk', members: { list: () => VOTERS.map((peerId) => ({ peerId })) }, allows: () => true }
  const site = { network, hosts: { ask, isOnline: () => true, nameOf: String } }
  const job = {
    site,
    wanted: { ...WEB, manifest: manifestOf('1') },
    emit: () => undefined,
    signal,
  } as unknown as Parameters<typeof formGroup>[0]
  await expect(
    formGroup(job, { slot: 0, epoch: 1 }, 'nas', [{ peerId: 'pi', room: {} } as Candidate]),
  ).rejects.toMatchObject({
    message: 'web cannot fail over: pi: cannot pull it',
    next: 'Check the name.',
  })
})
