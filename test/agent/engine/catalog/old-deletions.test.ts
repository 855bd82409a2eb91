/** Names that come and go, such as those of jobs, never use up a member's room. */
import { expect, it } from 'vitest'
import { roomWarnings } from '../../../../agent/features/network-admin/warnings.ts'
import { LEASE_MS_MAX } from '../../../../protocols/records/record.ts'
import { TestNetwork } from '../../../protocols/membership/people.ts'
import { MINUTE_MS, START_MS, stateOf } from './catalog.ts'
import { type ClosedStore, makeClosedStore } from './closed.ts'

const network = new TestNetwork(START_MS)
const app = (name: string, body: unknown = 'running', leaseMs = LEASE_MS_MAX) => ({ kind: 'note', name, body, leaseMs })
const namesAt = ({ records }: ClosedStore) => Array.from(records.list('note'), ({ name }) => name).sort()
const warningsAt = ({ records }: ClosedStore) => roomWarnings([{ name: 'home', records }])

function runJobs({ records }: ClosedStore, count: number, leaseMs = LEASE_MS_MAX): void {
  for (let nth = 0; nth < count; nth++) {
    records.put(app(`job-${leaseMs}-${nth}`, 'running', leaseMs))
    records.remove('note', `job-${leaseMs}-${nth}`)
  }
}

/** Ends catching up, if it has heard from a peer. */
function settle({ clock, records }: ClosedStore): void {
  clock.at += MINUTE_MS
  records.sweep()
}

/** Offers all that one store has of a publisher to the other, oldest first. */
function offer(from: ClosedStore, to: ClosedStore, publisher = from.records.publisher): void {
  const ids = from.records.positions(publisher).map(({ id }) => id)
  const member = from.records.get(publisher, 'member', 'self')?.id ?? expect.unreachable()
  to.records.acceptAll([member, ...ids.toReversed()].flatMap((id) => from.records.fetch(id) ?? []))
}

it('any number of jobs leaves room, and older apps stay listed at a reader that gets gossip late', () => {
  using host = makeClosedStore(network)
  using reader = makeClosedStore(network, { clock: host.clock })
  const old = Array.from({ length: 100 }, (_, nth) => `old-${nth}`).sort()
  for (const name of old) host.records.put(app(name))
  offer(host, reader)
  offer(reader, host)
  settle(host)
  const late: Uint8Array[] = []
  host.records.onChange((changes) => {
    for (const { name, record } of changes) {
      if (record && old.includes(name)) late.push(record.bytes)
      else if (record) reader.records.accept(record.bytes)
    }
    reader.records.acceptAll(late.splice(0, 4))
  })
  const lost: string[] = []
  reader.records.onChange((changes) => lost.push(...changes.flatMap(({ name, record }) => (record ? [] : name))))
  runJobs(host, 1_200)
  host.records.put(app('new', new Uint8Array(20_000)))
  reader.records.acceptAll(late)
  expect(lost.filter((name) => old.includes(name))).toEqual([])
  expect(namesAt(reader)).toEqual(['new', ...old])
  expect(stateOf(reader)).toBe(stateOf(host))
  expect(host.records.ownNames('note').sort()).toEqual(['new', ...old])
  expect(warningsAt(host)).toEqual([])
})

it('an app whose deletion was forgotten is deleted again when a peer brings it back', () => {
  using host = makeClosedStore(network)
  using away = makeClosedStore(network, { clock: host.clock })
  for (const name of ['kept', 'removed']) host.records.put(app(name))
  offer(host, away)
  offer(away, host)
  settle(host)
  host.records.remove('note', 'removed')
  // These deletions expire soon, which leaves room for the old record.
  runJobs(host, 1_100, MINUTE_MS)
  host.clock.at += 20 * MINUTE_MS
  // The counts include expired rows until the sweep has finished.
  while (host.records.counts().records > 3) host.records.sweep()
  offer(away, host, host.records.publisher)
  expect(namesAt(host)).toEqual(['kept'])
  offer(host, away)
  expect(namesAt(away)).toEqual(['kept'])
})

it('large records displace deletions, and only live ones fill the room, which removing one frees', () => {
  using host = makeClosedStore(network)
  using reader = makeClosedStore(network, { clock: host.clock })
  host.records.put(app('old'))
  runJobs(host, 1_000)
  const large = (nth: number) => host.records.put(app(`large-${nth}`, new Uint8Array(60_000)))
  for (let nth = 0; nth < 60; nth++) large(nth)
  const next = expect.stringContaining('`agent rm`')
  expect(() => large(60)).toThrow(expect.objectContaining({ code: 'limit', next }))
  expect(warningsAt(host)).toMatchObject([{ message: expect.stringContaining('of 3584 KiB'), next }])
  host.records.remove('note', 'large-0')
  large(60)
  offer(host, reader)
  expect(namesAt(reader)).toHaveLength(61)
  expect(namesAt(reader)).toEqual(namesAt(host))
})

it('a restored node does not reissue what it has changed or removed since the backup', () => {
  using host = makeClosedStore(network)
  using restored = makeClosedStore(network, { key: host.key, clock: host.clock, chain: host.membership.chain })
  for (const name of ['changed', 'removed']) host.records.put(app(name))
  runJobs(host, 1_000)
  offer(host, restored, host.records.publisher)
  host.records.put(app('changed', 'stopped'))
  host.records.remove('note', 'removed')
  runJobs(host, 100, MINUTE_MS)
  host.clock.at += 10_000
  restored.records.put(app('first'))
  offer(host, restored)
  expect(namesAt(restored)).toEqual(['changed', 'first'])
  expect(restored.records.get(host.records.publisher, 'note', 'changed')?.body).toBe('stopped')
})

it('a restored node keeps its oldest statements although its new names and the missed ones exceed the room', () => {
  using host = makeClosedStore(network)
  using restored = makeClosedStore(network, { key: host.key, clock: host.clock, chain: host.membership.chain })
  using reader = makeClosedStore(network, { clock: host.clock })
  host.records.put(app('kept'))
  offer(host, restored)
  runJobs(host, 1_000)
  offer(host, reader)
  host.clock.at += 10_000
  runJobs(restored, 100, MINUTE_MS)
  offer(reader, restored, host.records.publisher)
  settle(restored)
  offer(restored, reader)
  expect([namesAt(restored), namesAt(reader)]).toEqual([['kept'], ['kept']])
})

it('replayed records cannot make a node with a full shelf sign anything', () => {
  using host = makeClosedStore(network)
  using peer = makeClosedStore(network, { clock: host.clock })
  offer(peer, host)
  settle(host)
  const { bytes } = host.records.put(app('removed'))
  host.records.remove('note', 'removed')
  runJobs(host, 1_100)
  expect(host.records.accept(bytes)).toBe('refused:bounds')
})

it('takes back no removed name while it catches up, although a statement is then its lowest record', () => {
  using host = makeClosedStore(network)
  host.records.put(app('kept'))
  const { bytes } = host.records.put(app('removed'))
  host.records.remove('note', 'removed')
  runJobs(host, 1_100)
  expect(host.records.accept(bytes)).toBe('older')
  expect(namesAt(host)).toEqual(['kept'])
})

it('announces services although its lasting records have used up their room, as after an upgrade', () => {
  using host = makeClosedStore(network)
  // The member record is the 896th.
  for (let nth = 0; nth < 895; nth++) host.records.put(app(`app-${nth}`))
  expect(() => host.records.put(app('another'))).toThrow('no room left')
  expect(() => host.records.put(app('service', 'offered', MINUTE_MS))).not.toThrow()
})
