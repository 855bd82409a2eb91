/** What a node offers, and what others know of it: records, leases, members, policy, restarts. */
import { afterEach, describe, expect, it, vi } from 'vitest'
import { ephemeralNodeKey } from '../../../../../agent/engine/credentials/keys/node-key.ts'
import { peerIdOf } from '../../../../../agent/engine/credentials/keys/peer-id.ts'
import { Instances } from '../../../../../agent/features/services/offers/instances.ts'
import { type Offering, Offers } from '../../../../../agent/features/services/offers/offers.ts'
import { AWAY_MS_MAX, Services } from '../../../../../agent/features/services/services.ts'
import { decide, type Grant, grantsFor } from '../../../../../protocols/membership/policy.ts'
import { makeServiceBody, OFFERS_PER_NODE_MAX, SERVICE_KIND } from '../../../../../protocols/service/service.ts'
import { makeStore, recordBy } from '../../../engine/catalog/catalog.ts'

const LEASE_MS = 15_000
const SWEEP_MS = 1_000
const alice = ephemeralNodeKey()
const ALL: Grant[] = [{ from: '*', to: '*', allow: ['service:offer *'] }]

afterEach(() => void vi.useRealTimers())

function offering(more: Partial<Offering> = {}): Offering {
  const fields = { host: '127.0.0.1', port: 8_080, proto: 'tcp' as const, labels: {}, weight: 1, proxyProtocol: false }
  return { name: 'web', check: { kind: 'none' }, ...fields, ...more }
}

/** A node's store with the view of it, in a network whose members and policy are what they are said to be. */
function makeNode() {
  if (!vi.isFakeTimers()) vi.useFakeTimers({ toFake: ['setTimeout', 'clearTimeout'] })
  const store = makeStore()
  const state = {
    grants: ALL,
    gone: new Set<string>(),
    steadyMs: 0,
    told: 0,
    lookups: 0,
    aliceName: 'alice',
    stated: undefined as Record<string, string> | undefined,
  }
  const listeners = { members: new Set<() => void>(), policy: new Set<() => void>() }
  const nameOf = (publisher: Uint8Array) => (Buffer.compare(publisher, alice.publicKey) === 0 ? 'alice' : 'me')
  const on = (all: Set<() => void>) => (listener: () => void) => {
    all.add(listener)
    return () => void all.delete(listener)
  }
  using subscribing = vi.spyOn(store.records, 'onChange')
  const instances = new Instances({
    records: store.records,
    members: {
      of: (publisher) =>
        state.gone.has(peerIdOf(publisher))
          ? undefined
          : ({ key: publisher, name: nameOf(publisher), labels: { zone: 'a' } } as never),
      nameOf: (peerId) => {
        state.lookups++
        return peerId === alice.peerId ? state.aliceName : 'me'
      },
      announcing: (name) => (name === 'alice' ? [{ peerId: alice.peerId, hasName: true } as never] : []).values(),
      onChange: on(listeners.members) as never,
    },
    membership: {
      name: 'home',
      self: { name: 'me', labels: {} },
      decide: (...asked) => decide({ grants: state.grants }, ...asked),
      subjectOf: ({ labels }) => ({ labels: state.stated ?? labels }),
      onChange: on(listeners.policy),
    },
    takesName: () => false,
    hasGrant: (member, service) => grantsFor(state.grants, member, undefined, `service:offer ${service}`).length > 0,
    rttMs: () => undefined,
    steadyMs: () => state.steadyMs,
  })
  instances.onChange(() => void state.told++)
  /** Bypasses the store and its signatures. */
  const apply = subscribing.mock.lastCall?.[0]
  const start = () =>
    new Offers({
      db: store.db,
      records: store.records,
      instanceCount: () => instances.count(),
      refusalOf: () => undefined,
      log: store.log,
    })
  const change = (which: keyof typeof listeners) => {
    for (const listener of listeners[which]) listener()
  }
  const hear = (more: object = {}, seq = 1, leaseMs = LEASE_MS, by = alice) => {
    const offer = {
      node: by.publicKey,
      service: 'web',
      proto: 'tcp' as const,
      port: 80,
      weight: 1,
      labels: {},
      since: 1,
    }
    const body = makeServiceBody({ ...offer, ...more }, 'healthy')
    const fields = { kind: SERVICE_KIND, name: 'web', seq, body, issued: store.clock.at, leaseMs }
    return store.records.accept(recordBy(by, fields).bytes)
  }
  const nodes = () => instances.of('web').map(({ node, state: health }) => `${node} ${health}`)
  return { ...store, state, instances, start, change, hear, apply, nodes }
}

describe('an offer', () => {
  it('lasts until the next renewal, although the network has shrunk since the last', () => {
    vi.useFakeTimers()
    const node = makeNode()
    const count = vi.spyOn(node.instances, 'count').mockReturnValue(1_000)
    const offers = node.start()
    count.mockRestore()
    offers.add(offering())
    node.clock.at += 2 * LEASE_MS
    node.state.steadyMs += 2 * LEASE_MS
    vi.advanceTimersByTime(2 * LEASE_MS)
    expect(node.nodes()).toEqual(['me healthy'])
  })

  it('is said at once and again, with each change of its state, and taken back at the end', () => {
    vi.useFakeTimers()
    const node = makeNode()
    const offers = node.start()
    offers.add(offering())
    expect(node.nodes()).toEqual(['me healthy'])
    const [{ id } = { id: '' }] = node.instances.of('web')
    for (let nth = 0; nth < 10; nth++) {
      node.clock.at += LEASE_MS / 3
      node.state.steadyMs += LEASE_MS / 3
      vi.advanceTimersByTime(LEASE_MS / 3)
      expect(node.nodes()).toEqual(['me healthy'])
    }
    offers.drain('web', true)
    expect(node.nodes()).toEqual(['me draining'])
    expect(node.instances.of('web')[0]?.id).toBe(id)
    offers.drain('web', false)
    offers[Symbol.dispose]()
    expect(node.nodes()).toEqual([])
  })

  it('is away after its agent stops, unless it was removed or drained, or its node left', () => {
    const node = makeNode()
    const names = ['web', 'removed', 'drained']
    const away = () => names.filter((name) => node.instances.away(name).length > 0)
    const before = node.start()
    for (const name of names) before.add(offering({ name }))
    before.remove('removed')
    before.drain('drained', true)
    before[Symbol.dispose]()
    expect(away()).toEqual(['web'])
    const after = node.start()
    expect([away(), node.nodes()]).toEqual([[], ['me healthy']])
    after.withdrawAll()
    after[Symbol.dispose]()
    expect([away(), node.nodes()]).toEqual([[], []])
  })

  it('outlives the process, drained or not, and is gone when it was removed', () => {
    const node = makeNode()
    const before = node.start()
    const full = { check: { kind: 'http' as const, path: '/x' }, labels: { a: 'b' }, weight: 0, proxyProtocol: true }
    before.add(offering({ ...full, name: 'full' }))
    before.add(offering())
    before.drain('full', true)
    const { why: _why, ...kept } = before.get('full') ?? { why: '' }
    before[Symbol.dispose]()
    const after = node.start()
    expect(after.get('full')).toMatchObject(kept)
    after.remove('full')
    expect(() => after.remove('full')).toThrow(expect.objectContaining({ code: 'not-found' }))
    after[Symbol.dispose]()
    using last = node.start()
    expect(last.list().map(({ name }) => name)).toEqual(['web'])
  })

  it('of the configuration is there while that says so, and never in place of one that was added', () => {
    const node = makeNode()
    using offers = node.start()
    offers.add(offering({ port: 1 }))
    offers.declare([offering({ port: 2 }), offering({ name: 'db' })])
    expect(offers.list().map(({ name, port, isDeclared }) => [name, port, isDeclared])).toEqual([
      ['web', 1, false],
      ['db', 8_080, true],
    ])
    expect(() => offers.remove('db')).toThrow(expect.objectContaining({ code: 'usage' }))
    offers.declare([])
    expect(offers.list().map(({ name }) => name)).toEqual(['web'])
  })

  it('is one of so many', () => {
    using offers = makeNode().start()
    for (let nth = 0; nth < OFFERS_PER_NODE_MAX; nth++) offers.add(offering({ name: `s${nth}` }))
    expect(() => offers.add(offering())).toThrow(expect.objectContaining({ code: 'limit' }))
    offers.add(offering({ name: 's0', port: 9 }))
  })
})

describe('an instance', () => {
  it('is found by its member without looking at the others, for as long as that name holds', () => {
    const node = makeNode()
    const services = new Services({ byDefault: () => undefined })
    services.add({ name: 'home', instances: node.instances })
    const found = (label: string) => services.resolve(`web.${label}.home`)?.instances.map(({ peerId }) => peerId)
    for (let nth = 0; nth < 20; nth++) node.hear({}, 1, LEASE_MS, ephemeralNodeKey())
    node.hear()
    expect(node.nodes()).toHaveLength(21)
    node.state.lookups = 0
    expect([found('alice'), node.state.lookups]).toEqual([[alice.peerId], 1])
    node.state.aliceName = alice.peerId
    expect([found('alice'), found(alice.peerId)]).toEqual([undefined, [alice.peerId]])
    node.state.steadyMs += LEASE_MS + 1
    expect(node.instances.away('web', alice.peerId)).toHaveLength(1)
    vi.advanceTimersByTime(SWEEP_MS)
    expect(node.instances.away('web', alice.peerId), 'after a sweep').toHaveLength(1)
    node.hear({}, 2)
    expect(found(alice.peerId)).toHaveLength(1)
    node.state.gone.add(alice.peerId)
    expect(found(alice.peerId)).toBeUndefined()
  })

  it('has no zone once that label is removed, whatever the certificate says', () => {
    const node = makeNode()
    node.hear()
    node.state.stated = {}
    expect(node.instances.of('web').map(({ zone }) => zone)).toEqual([undefined])
  })

  it('of another member is there until its lease ends, by its clock or by ours', () => {
    const node = makeNode()
    expect(node.hear()).toBe('new')
    expect(node.instances.of('web')).toMatchObject([{ network: 'home', node: 'alice', zone: 'a', port: 80 }])
    node.clock.at += LEASE_MS
    expect(node.nodes()).toEqual([])
    node.hear({}, 2, 10 * LEASE_MS)
    node.state.steadyMs += 10 * LEASE_MS + 1
    expect(node.nodes()).toEqual([])
  })

  it('is away for a while after its lease, if its node may still offer it', () => {
    const node = makeNode()
    const away = () => node.instances.away('web').map(({ node: on }) => on)
    node.hear()
    expect(away()).toEqual([])
    node.clock.at += LEASE_MS
    node.state.steadyMs += LEASE_MS
    expect(away()).toEqual(['alice'])
    node.records.sweep()
    expect(away()).toEqual(['alice'])
    node.state.gone.add(alice.peerId)
    expect(away()).toEqual([])
    node.state.gone.clear()
    node.state.steadyMs = AWAY_MS_MAX
    expect(away()).toEqual([])
  })

  it('is none of a stranger, of a member who may not offer it, or of another name', () => {
    const node = makeNode()
    node.hear()
    node.state.gone.add(alice.peerId)
    node.change('members')
    expect(node.nodes()).toEqual([])
    node.state.gone.clear()
    node.change('members')
    expect(node.nodes()).toEqual(['alice healthy'])
    node.state.grants = [{ from: '*', to: '*', allow: ['service:offer db'] }]
    node.change('policy')
    expect(node.nodes()).toEqual([])
    node.state.grants = ALL
    node.change('policy')
    node.hear({ service: 'db' }, 2)
    expect([node.nodes(), node.instances.count()]).toEqual([[], 0])
  })

  it('is told of when it comes, changes and goes, and not when it is renewed', async () => {
    const node = makeNode()
    const told = async () => {
      await Promise.resolve()
      const { told: count } = node.state
      node.state.told = 0
      return count
    }
    node.hear()
    expect(await told()).toBe(1)
    node.hear({}, 2)
    expect(await told()).toBe(0)
    node.hear({ port: 81 }, 3)
    expect(await told()).toBe(1)
  })
})

it('ignores the offers of a member beyond the limit', () => {
  using node = makeNode()
  using instances = node.instances
  const offer = { node: alice.publicKey, proto: 'tcp' as const, port: 80, weight: 1, labels: {}, since: 1 }
  for (let seq = 1; seq <= 2 * OFFERS_PER_NODE_MAX; seq++) {
    const body = makeServiceBody({ ...offer, service: `s${seq}` }, 'healthy')
    node.records.accept(recordBy(alice, { kind: SERVICE_KIND, name: `s${seq}`, seq, body, leaseMs: LEASE_MS }).bytes)
  }
  expect(instances.count()).toBe(OFFERS_PER_NODE_MAX)
})

it('lets only offers that someone may see lengthen the leases', () => {
  using node = makeNode()
  using instances = node.instances
  node.hear()
  node.state.grants = [{ from: '*', to: 'name:another', allow: ['service:offer web'] }]
  expect(instances.count()).toBe(1)
  node.state.grants = [{ from: '*', to: '*', allow: ['service:offer db'] }]
  expect(instances.count()).toBe(0)
  node.state.grants = ALL
  node.hear({}, 2)
  expect(instances.count()).toBe(1)
})

it('lets all offers lengthen the lease of a node that offers what the policy forbids', () => {
  using node = makeNode()
  using instances = node.instances
  using offers = node.start()
  node.state.grants = []
  node.hear()
  expect(instances.count()).toBe(0)
  offers.add(offering())
  expect(instances.count()).toBe(2)
})

it('expects offers for a while after the agent was frozen', () => {
  using node = makeNode()
  using instances = node.instances
  const expects = [instances.hasJustWoken]
  node.clock.at += 60_000
  expects.push(instances.hasJustWoken)
  vi.advanceTimersByTime(SWEEP_MS)
  expects.push(instances.hasJustWoken)
  node.state.steadyMs += LEASE_MS
  expect([...expects, instances.hasJustWoken]).toEqual([false, true, true, false])
})

it('tells nobody when an offer that the policy hides comes, changes or goes', async () => {
  using node = makeNode()
  using instances = node.instances
  using _watching = instances.watch('web', () => void node.state.told++)
  node.state.grants = []
  node.hear()
  node.hear({ port: 81 }, 2)
  node.state.steadyMs += 2 * LEASE_MS
  vi.advanceTimersByTime(SWEEP_MS)
  await Promise.resolve()
  expect(node.state.told).toBe(0)
})

it('waits for a service however many offers another member lets expire', () => {
  using node = makeNode()
  using instances = node.instances
  const flooder = ephemeralNodeKey()
  const offer = { proto: 'tcp' as const, port: 80, weight: 1, labels: {}, since: 1 }
  const expire = (publisher: Uint8Array, service: string) => {
    const body = makeServiceBody({ ...offer, node: publisher, service }, 'healthy')
    const fields = { kind: SERVICE_KIND, name: service, publisher }
    node.apply?.([
      { ...fields, record: { ...fields, body, issued: 0, expires: 1 } as never, cause: 'accepted' },
      { ...fields, record: undefined, cause: 'expired' },
    ])
  }
  expire(alice.publicKey, 'web')
  for (let nth = 1; nth <= 1_000; nth++) expire(flooder.publicKey, `s${nth}`)
  expire(alice.publicKey, 'db')
  expect(['web', 's1', 'db'].map((service) => instances.away(service).length)).toEqual([1, 0, 1])
})
