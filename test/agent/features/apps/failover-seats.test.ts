/** Which records and askers can make a voter give up its seat. This node is pi, and the app runs on nas. */
import { expect, test, vi } from 'vitest'
import { openDatabase } from '../../../../agent/engine/state/database.ts'
import { epochFor } from '../../../../agent/features/apps/deploy.ts'
import type { Placed } from '../../../../agent/features/apps/directory.ts'
import { Guard, type GuardDeps } from '../../../../agent/features/apps/failover/guard.ts'
import { Keeper, type KeeperDeps } from '../../../../agent/features/apps/failover/keeper.ts'
import { Seats } from '../../../../agent/features/apps/failover/seats.ts'
import type { Work } from '../../../../agent/features/apps/host/supply.ts'
import type { Term } from '../../../../protocols/run/failover.ts'

const WEB = { name: 'web', slot: 0 }
const GROUP = { id: 'real', voters: ['nas', 'pi', 'desk'], hosts: ['nas', 'pi'] }
const OWN = { ...WEB, peerId: 'nas', epoch: 5, failover: { group: GROUP.id } } as Placed
const other = (epoch: number) => ({ ...WEB, peerId: 'desk', epoch }) as Placed

type Scene = { records: Placed[]; mayStopAt?: string[]; askedBy?: string; self?: string; epoch?: number }

function seated({ records, mayStopAt = [], askedBy = 'desk', self = 'pi', epoch = OWN.epoch }: Scene) {
  const db = openDatabase(':memory:')
  Seats.open(db)
  const memberOf = (peerId: string) => (GROUP.voters.includes(peerId) ? { hasLeft: false } : undefined)
  const grants = { lapseOf: () => (memberOf(askedBy) ? undefined : 'revoked'), memberOf } as never
  const seats = new Seats(db, { id: 'home', name: 'home', self, nameOf: String }, grants)
  const term = { revision: 0, epoch: OWN.epoch, holder: 'nas', app: 'cid', wanted: 'running' } as const
  const ballot = { term, backs: 'nas' }
  const seat = seats.add(
    { ...WEB, epoch, group: GROUP, ballot, askedBy, project: undefined, hasInstance: self === 'nas' },
    [],
  )
  const deps = {
    seats,
    grants,
    network: {
      self,
      members: { get: memberOf, nameOf: String },
      membership: { allows: () => true },
      nameOf: String,
      allows: () => true,
    },
    directory: { of: () => records, mayReplace: (_one: Placed, at: string) => mayStopAt.includes(at) },
    host: { announce: vi.fn(), remove: vi.fn(), stop: vi.fn(), find: () => ({ asked: vi.fn() }) },
  }
  return { seat, deps, keeper: new Keeper(deps as unknown as KeeperDeps) }
}

test.each<[string, Scene, boolean]>([
  ['a later copy whose asker may stop it only here', { records: [other(9), OWN], mayStopAt: ['pi'] }, true],
  [
    'a later copy whose asker may stop it at the holder too',
    { records: [other(9), OWN], mayStopAt: ['pi', 'nas'] },
    false,
  ],
  ['any other copy, if its asker is revoked and nobody runs it', { records: [other(1)], askedBy: 'eve' }, false],
  ['any other copy, if its asker is revoked but it runs', { records: [other(9), OWN], askedBy: 'eve' }, true],
  [
    'a later copy, whatever epoch the holder claims',
    { records: [other(3)], mayStopAt: ['pi', 'nas'], epoch: 2 },
    false,
  ],
  [
    'the holder’s record from before an update that lowered the epoch',
    { records: [{ ...other(9), peerId: 'nas' }], mayStopAt: ['pi', 'nas'] },
    true,
  ],
  ['the revocation of its asker alone', { records: [], askedBy: 'eve' }, true],
])('a seat and %s', (_what, scene, stays) => {
  const { seat, keeper } = seated(scene)
  using _keeper = keeper
  keeper.open({ ask: () => Promise.reject(new Error('silence')) })
  expect(seat.isForgotten).toBe(!stays)
})

test('an app whose voters never answer can be removed once its asker is revoked', async () => {
  const { seat, deps, keeper } = seated({ records: [other(9)], askedBy: 'eve', self: 'nas' })
  vi.spyOn(seat, 'until').mockRejectedValue(new Error('no majority'))
  const guard = new Guard({ ...deps, keeper } as unknown as GuardDeps)
  const work = { signal: new AbortController().signal, admit: () => {} } as Work
  await guard.remove({ op: 'remove', ...WEB, withVolumes: false }, work)
  expect(seat.isForgotten).toBe(true)
  expect(deps.host.stop).toHaveBeenCalledBefore(deps.host.announce)
  using _keeper = keeper
  keeper.open({ ask: () => Promise.reject(new Error('silence')) })
  const vote = deps.seats.get(GROUP.id)?.election.answer('pi', { kind: 'claim', term: seat.election.term as Term }, 0)
  expect(vote).toMatchObject({ isFor: false, term: { wanted: 'ended' } })
})

test('a takeover publishes no epoch that a voter has made up', () => {
  const { seat } = seated({ records: [] })
  const term = { ...(seat.election.term as Term), epoch: Date.now(), holder: 'pi' }
  seat.election.answer('desk', { kind: 'ask', term }, 0)
  expect([seat.election.isHolder, seat.epoch]).toEqual([true, OWN.epoch + 1_000])
})

test.each([
  ['is new', [], 100],
  ['stays', [['nas', 50]], 50],
  ['stays, although its host has dated it ahead', [['nas', 900]], 100],
  [
    'stays, and has outranked a copy that was dated ahead',
    [
      ['nas', 901],
      ['pi', 900],
    ],
    901,
  ],
  ['moves', [['pi', 900]], 901],
] as const)('the epoch of a replica that %s', (_what, records, expected) => {
  expect(
    epochFor(
      'nas',
      records.map(([peerId, epoch]) => ({ peerId, epoch })),
      100,
    ),
  ).toBe(expected)
})
